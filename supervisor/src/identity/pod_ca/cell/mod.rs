//! The CAs of one endpoint, oldest first, and which of them the guest has installed.
//!
//! ```text
//! asked for the first time -> made, signs at once: the guest asks before it starts the app
//! half of its life is over, or the rules name more -> the next is made -> told -> confirmed -> may sign
//! ```
//! The oldest CA that may sign does: programs that read their trust store before the next one came know only that. The
//! next one takes over when the old one is about to end, and at once for names that the old one does not cover.
//!
//! Below a root that the guest has already, another CA takes over at once, and is as old as the one before it: nobody in the
//! guest can tell the two apart.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use arc_swap::ArcSwap;
use nova_proto::trust;

use super::{PodCa, PodCaIssuer};
use crate::identity::IdentityError;

/// CAs that an endpoint has at most. One more takes the place of the newest, which the fewest programs have read; their calls fail
/// from then on, so there is room for many.
const MAX_CAS: usize = 64;

/// The CAs of one endpoint; none until the guest asks what to trust.
#[derive(Default)]
pub struct PodCaCell {
    entries: ArcSwap<Vec<CaEntry>>,
    /// Locked while `held` is changed.
    update_lock: Mutex<()>,
}

#[derive(Clone)]
struct CaEntry {
    ca: Arc<PodCa>,
    installed: bool,
}

/// How the CAs that sign for an endpoint end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaExpiry {
    /// All CAs that the guest has confirmed have ended.
    Expired,
    /// The CA ends soon, and the guest has no other.
    NoSuccessor {
        /// Its end.
        expires_at: SystemTime,
    },
    /// The CA ends soon, and the guest has the next one: programs that have started since then trust both.
    HasSuccessor {
        /// Its end.
        expires_at: SystemTime,
        /// When the next one was made.
        successor_created_at: SystemTime,
    },
}

/// What a guest is told to trust.
pub struct TrustSnapshot {
    pem: String,
    cas: Vec<Arc<PodCa>>,
}

impl TrustSnapshot {
    /// The certificates as PEM; empty when nothing is intercepted. Public material.
    #[must_use]
    pub fn pem(&self) -> &str {
        &self.pem
    }
}

impl PodCaCell {
    /// The CA that signs for `host`: the oldest one that covers it and that the guest has.
    #[must_use]
    pub fn signer(&self, host: &str, now: SystemTime) -> Option<Arc<PodCa>> {
        let entries = self.entries.load();
        let is_eligible = |entry: &&CaEntry| entry.installed && entry.ca.covers(host) && !entry.ca.is_invalid_at(now);
        let fresh = entries.iter().filter(is_eligible).find(|entry| !entry.ca.should_hand_over(now));
        fresh.or_else(|| entries.iter().rfind(is_eligible)).map(|entry| Arc::clone(&entry.ca))
    }

    /// Whether any CA that is not over covers `host`, also one that the guest has not confirmed.
    #[must_use]
    pub fn may_cover(&self, host: &str, now: SystemTime) -> bool {
        self.entries.load().iter().any(|entry| entry.ca.covers(host) && !entry.ca.is_invalid_at(now))
    }

    /// Whether the intermediate that is in force has signed the newest CA.
    #[must_use]
    pub fn uses_current_intermediate(&self, issuer: &PodCaIssuer) -> bool {
        newest(&self.entries.load()).is_some_and(|entry| entry.ca.version == issuer.version())
    }

    /// Makes the next CA of `workload` if it is time: there is none, the newest does not cover `names`, half of its
    /// life is over, or another intermediate is in force. Removes CAs that have ended.
    ///
    /// # Errors
    /// As [`PodCas::make`]; nothing changes then.
    pub fn renew(
        &self,
        issuer: &PodCaIssuer,
        workload: &str,
        names: &BTreeSet<String>,
        now: SystemTime,
    ) -> Result<(), IdentityError> {
        let _guard = self.update_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = self.entries.load_full();
        let mut retained: Vec<CaEntry> = previous.iter().filter(|retained| !retained.ca.is_invalid_at(now)).cloned().collect();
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

    /// What the guest shall trust now.
    #[must_use]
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

    /// Notes that the guest has installed what it was told.
    pub fn confirm(&self, snapshot: &TrustSnapshot) {
        let _guard = self.update_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let mut entries = Vec::clone(&self.entries.load());
        for entry in &mut entries {
            // Not the CA itself: another one may have taken its place below the same root meanwhile.
            entry.installed |= snapshot.cas.iter().any(|ca| ca.trust_anchor == entry.ca.trust_anchor);
        }
        self.entries.store(Arc::new(entries));
    }

    /// When something is to be done: the next CA made, or one that is over forgotten.
    #[must_use]
    pub fn next_change(&self) -> Option<SystemTime> {
        let entries = self.entries.load();
        let renew_at = newest(&entries).map(|entry| entry.ca.renew_after());
        entries.iter().map(|entry| entry.ca.not_after()).chain(renew_at).min()
    }

    /// How the CAs end, if one ends soon or all have ended.
    #[must_use]
    pub fn expiry(&self, now: SystemTime) -> Option<CaExpiry> {
        let entries = self.entries.load();
        let mut installed = entries.iter().filter(|entry| entry.installed && !entry.ca.is_invalid_at(now)).map(|entry| &entry.ca);
        let Some(oldest) = installed.next() else { return (!entries.is_empty()).then_some(CaExpiry::Expired) };
        let expires_at = oldest.expires_soon(now).then(|| oldest.not_after())?;
        Some(installed.next().map_or(CaExpiry::NoSuccessor { expires_at }, |next| CaExpiry::HasSuccessor { expires_at, successor_created_at: next.created_at() }))
    }

    /// Takes the CAs away, and their keys with them once no handshake holds them.
    pub fn clear(&self) {
        let _guard = self.update_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.entries.store(Arc::default());
    }
}

/// The CA that was made last: below an older root, if that has come back.
fn newest(entries: &[CaEntry]) -> Option<&CaEntry> {
    entries.iter().max_by_key(|entry| entry.ca.version)
}

/// Puts a CA into the place of the one below the same root, or behind all others.
fn insert(entries: &mut Vec<CaEntry>, ca: PodCa) {
    if let Some(existing) = entries.iter_mut().find(|entry| entry.ca.trust_anchor == ca.trust_anchor) {
        existing.ca = Arc::new(ca);
        return;
    }
    let pem_len = |stored: &[CaEntry]| stored.iter().map(|stored| stored.ca.trust_pem().len()).sum::<usize>();
    while entries.len() >= MAX_CAS || entries.len() > 1 && pem_len(entries) + ca.trust_pem().len() > trust::MAX_PEM_LEN {
        entries.pop();
    }
    let installed = entries.is_empty();
    entries.push(CaEntry { ca: Arc::new(ca), installed });
}

#[cfg(test)]
mod tests;
