//! Rotation of one endpoint's CAs, including which of them the guest has installed.
//!
//! ```text
//! first request -> created, may sign immediately (the guest asks before it starts the app)
//! half of lifetime elapsed, or rules add names -> next CA created -> sent -> confirmed -> may sign
//! ```
//!
//! The oldest eligible CA signs, because programs that loaded their trust store earlier know only that one. Its
//! successor takes over shortly before it expires, and immediately for names that it does not cover.
//!
//! Under a root that the guest already trusts, a new CA replaces its predecessor in place and signs immediately, since
//! both have the same trust anchor.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use arc_swap::ArcSwap;
use nova_proto::trust;

use super::{PodCa, PodCaIssuer};
use crate::IdentityError;

/// Maximum CAs per endpoint. Beyond that, a new CA replaces the newest one, which the fewest programs have loaded.
/// Their connections then fail, so the limit is generous.
const MAX_CAS: usize = 64;

/// The CAs of one endpoint, oldest first. Empty until the guest first requests them.
#[derive(Default)]
pub struct PodCaCell {
    entries: ArcSwap<Vec<CaEntry>>,
    /// Serializes updates to `entries`.
    update_lock: Mutex<()>,
}

#[derive(Clone)]
struct CaEntry {
    ca: Arc<PodCa>,
    installed: bool,
}

/// An actual or imminent expiry of an endpoint's CAs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaExpiry {
    /// All CAs that the guest confirmed have expired.
    Expired,
    /// The CA expires soon, and the guest has no successor installed.
    NoSuccessor { expires_at: SystemTime },
    /// The CA expires soon, and its successor is installed. Programs started since then trust both.
    HasSuccessor { expires_at: SystemTime, successor_created_at: SystemTime },
}

/// A snapshot of the CAs that a guest should trust.
pub struct TrustSnapshot {
    pem: String,
    cas: Vec<Arc<PodCa>>,
}

impl TrustSnapshot {
    /// Returns the trust anchors as PEM, or an empty string if nothing is intercepted.
    pub fn pem(&self) -> &str {
        &self.pem
    }
}

impl PodCaCell {
    /// Returns the oldest installed CA that covers `host`, preferring one that is not about to expire.
    pub fn signer(&self, host: &str, now: SystemTime) -> Option<Arc<PodCa>> {
        let entries = self.entries.load();
        let is_eligible = |entry: &&CaEntry| entry.installed && entry.ca.covers(host) && !entry.ca.is_invalid_at(now);
        let fresh = entries.iter().filter(is_eligible).find(|entry| !entry.ca.should_hand_over(now));
        fresh.or_else(|| entries.iter().rfind(is_eligible)).map(|entry| Arc::clone(&entry.ca))
    }

    /// Returns whether any valid CA covers `host`, including unconfirmed ones.
    pub fn may_cover(&self, host: &str, now: SystemTime) -> bool {
        self.entries.load().iter().any(|entry| entry.ca.covers(host) && !entry.ca.is_invalid_at(now))
    }

    /// Returns whether the newest CA was signed by the current intermediate.
    pub fn uses_current_intermediate(&self, issuer: &PodCaIssuer) -> bool {
        newest(&self.entries.load()).is_some_and(|entry| entry.ca.version == issuer.version())
    }

    /// Removes expired CAs and creates a new one if it is due.
    ///
    /// A CA is due if there is none, or if the newest does not cover `names`, is past half of its lifetime, or was
    /// signed by a previous intermediate.
    ///
    /// # Errors
    /// Same as [`PodCaIssuer::create_ca`]. The cell is then left unchanged.
    pub fn renew(
        &self,
        issuer: &PodCaIssuer,
        workload: &str,
        names: &BTreeSet<String>,
        now: SystemTime,
    ) -> Result<(), IdentityError> {
        let _guard = self.update_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = self.entries.load_full();
        let mut retained: Vec<CaEntry> =
            previous.iter().filter(|retained| !retained.ca.is_invalid_at(now)).cloned().collect();

        let is_current = |entry: &CaEntry| {
            entry.ca.covers_all(names) && now < entry.ca.renew_after() && entry.ca.version == issuer.version()
        };
        let is_due = !names.is_empty() && !newest(&retained).is_some_and(is_current);
        if is_due {
            insert(&mut retained, issuer.create_ca(workload, names, now)?);
        }
        if is_due || retained.len() < previous.len() {
            self.entries.store(Arc::new(retained));
        }

        Ok(())
    }

    /// Returns the CAs that the guest should trust at `now`.
    pub fn snapshot(&self, now: SystemTime) -> TrustSnapshot {
        let cas: Vec<_> =
            self.entries.load().iter().map(|entry| Arc::clone(&entry.ca)).filter(|ca| !ca.is_invalid_at(now)).collect();
        let mut pems: Vec<String> = Vec::new();
        for ca in &cas {
            let pem = ca.trust_pem();
            if !pems.contains(&pem) {
                pems.push(pem);
            }
        }

        TrustSnapshot { pem: pems.concat(), cas }
    }

    /// Records that the guest has installed `snapshot`.
    pub fn confirm(&self, snapshot: &TrustSnapshot) {
        let _guard = self.update_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let mut entries = Vec::clone(&self.entries.load());
        for entry in &mut entries {
            // Compare trust anchors, since the CA may have been replaced under the same root in the meantime.
            entry.installed |= snapshot.cas.iter().any(|ca| ca.trust_anchor == entry.ca.trust_anchor);
        }
        self.entries.store(Arc::new(entries));
    }

    /// Returns the next time at which a CA is due for renewal or expires.
    pub fn next_change(&self) -> Option<SystemTime> {
        let entries = self.entries.load();
        let renew_at = newest(&entries).map(|entry| entry.ca.renew_after());
        entries.iter().map(|entry| entry.ca.not_after()).chain(renew_at).min()
    }

    /// Reports whether the oldest installed CA expires soon or all have expired.
    pub fn expiry(&self, now: SystemTime) -> Option<CaExpiry> {
        let entries = self.entries.load();
        let mut installed =
            entries.iter().filter(|entry| entry.installed && !entry.ca.is_invalid_at(now)).map(|entry| &entry.ca);
        let Some(oldest) = installed.next() else { return (!entries.is_empty()).then_some(CaExpiry::Expired) };
        if !oldest.expires_soon(now) {
            return None;
        }
        let expires_at = oldest.not_after();

        Some(match installed.next() {
            Some(next) => CaExpiry::HasSuccessor { expires_at, successor_created_at: next.created_at() },
            None => CaExpiry::NoSuccessor { expires_at },
        })
    }

    /// Removes all CAs. Their keys are dropped once no handshake uses them.
    pub fn clear(&self) {
        let _guard = self.update_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.entries.store(Arc::default());
    }
}

/// Returns the most recently created CA, which is not the last entry if an earlier root was reinstated.
fn newest(entries: &[CaEntry]) -> Option<&CaEntry> {
    entries.iter().max_by_key(|entry| entry.ca.version)
}

/// Replaces the CA that has the same trust anchor, or else appends `ca`.
fn insert(entries: &mut Vec<CaEntry>, ca: PodCa) {
    if let Some(existing) = entries.iter_mut().find(|entry| entry.ca.trust_anchor == ca.trust_anchor) {
        existing.ca = Arc::new(ca);
        return;
    }

    let pem_len = |stored: &[CaEntry]| stored.iter().map(|stored| stored.ca.trust_pem().len()).sum::<usize>();
    while entries.len() >= MAX_CAS || entries.len() > 1 && pem_len(entries) + ca.trust_pem().len() > trust::MAX_PEM_LEN
    {
        entries.pop();
    }

    let installed = entries.is_empty();
    entries.push(CaEntry { ca: Arc::new(ca), installed });
}

#[cfg(test)]
mod tests;
