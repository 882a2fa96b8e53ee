//! The CAs of one pod whose rules let the supervisor look into the TLS of its app. Their keys are in memory only and die with the
//! endpoint; their certificates vouch for the names of those rules and for nothing else.
//!
//! ```text
//! by itself    pod CA (the guest trusts it) --> leaf for one name
//! two tiers    root, offline (the guest trusts it) --> intermediate, from files --> pod CA --> leaf for one name
//! ```
//! Most programs in the guest read their trust store once, so they know only the CAs that were in it then. So a pod
//! gets its next CA when half of the last one's life is over, and the old one goes on signing until it ends; see
//! [`cell`]. Only the leaves are short-lived.

mod cell;
mod intermediate;
mod params;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwapOption;
use nova_daemon::file_watch::{FileVersions, versions};
use nova_daemon::part::Component;
use rcgen::Issuer;
use rustls::crypto::aws_lc_rs::sign::any_ecdsa_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;

pub use self::cell::{CaExpiry, PodCaCell, TrustSnapshot};
use self::intermediate::Intermediate;
use self::params::{minimal_subtrees, ca_params, is_in_any_subtree, leaf_params};
use super::signing::EcKey;
use super::{IdentityError, pem};

/// The clock of a guest may be behind: it must not refuse what was just made.
const BACKDATE: Duration = Duration::from_secs(3600);
/// A leaf is made anew when half of it is over.
const LEAF_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// How long before the end of a CA the operator is warned.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);
/// How long before its end a CA leaves signing to the next one, if the guest has that: its clock may be ahead.
const HANDOVER_MARGIN: Duration = Duration::from_secs(3600);

/// Makes the CAs of pods.
pub struct PodCaIssuer {
    lifetime: Duration,
    /// Files with chain and key of the intermediate that signs the CAs; none: they sign themselves.
    files: Option<[PathBuf; 2]>,
    intermediate: ArcSwapOption<Intermediate>,
    /// Grows with every change of the files.
    version: watch::Sender<u64>,
}

/// A CA of one pod.
pub struct PodCa {
    issuer: Issuer<'static, EcKey>,
    /// Certificates that a handshake sends behind the leaf. The guest has what is above them.
    chain: Vec<CertificateDer<'static>>,
    trust_anchor: CertificateDer<'static>,
    names: BTreeSet<String>,
    created_at: SystemTime,
    not_after: SystemTime,
    /// Version of the intermediate that signed it.
    version: u64,
}

/// A leaf, ready for the TLS library.
pub struct PodLeaf {
    /// Chain and key.
    pub certified_key: Arc<CertifiedKey>,
    /// When to make another.
    pub renew_after: SystemTime,
}

impl PodCaIssuer {
    /// Each CA signs itself and is good for `life`.
    #[must_use]
    pub fn self_signed(lifetime: Duration) -> Self {
        Self { lifetime, files: None, intermediate: ArcSwapOption::empty(), version: watch::Sender::new(0) }
    }

    /// An intermediate signs each: `chain` holds it first and a self-signed root last, `key` is the intermediate's.
    ///
    /// # Errors
    /// When the files cannot be read or others may read the key, or when what they make does not verify.
    pub fn signed_by(chain: &Path, key: &Path, lifetime: Duration) -> Result<Self, IdentityError> {
        let intermediate = ArcSwapOption::from_pointee(Intermediate::read(chain, key)?);
        Ok(Self { intermediate, files: Some([chain, key].map(Path::to_owned)), ..Self::self_signed(lifetime) })
    }

    /// Changes whenever another intermediate signs.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    fn version(&self) -> u64 {
        *self.version.borrow()
    }

    /// Whether there is a root that guests trust whichever CA is below it.
    #[must_use]
    pub fn has_operator_root(&self) -> bool {
        self.files.is_some()
    }

    /// Makes a CA of `workload` for `names`, each a host, or `*.` and a suffix; its life begins at `now`.
    ///
    /// # Errors
    /// When the crypto library fails, or a name is none.
    pub fn create_ca(&self, workload: &str, names: &BTreeSet<String>, now: SystemTime) -> Result<PodCa, IdentityError> {
        // In this order, so that a CA of the old intermediate never counts as one of the new.
        let version = self.version();
        let intermediate = self.intermediate.load();
        Ok(PodCa { version, ..PodCa::generate(intermediate.as_deref(), self.lifetime, workload, names, now)? })
    }
}

impl Component for PodCaIssuer {
    fn name(&self) -> String {
        "[interception]".to_owned()
    }

    fn warnings(&self, now: SystemTime) -> Vec<String> {
        let intermediate = self.intermediate.load();
        let warning = intermediate.as_deref().map(Intermediate::not_after).filter(|expiry| *expiry < now + EXPIRY_WARNING_PERIOD).map(|expiry| {
            let expiry = humantime::format_rfc3339_seconds(expiry);
            format!(
                "[interception] the intermediate or a CA above it ends at {expiry}: put the next pair in its place, no restart \
                 is needed"
            )
        });
        warning.into_iter().collect()
    }

    fn watched_files(&self) -> FileVersions {
        versions(self.files.iter().flatten().cloned())
    }

    fn reload(&self) -> Result<(), String> {
        let Some([chain, key]) = &self.files else { return Ok(()) };
        let reload_error = |error| format!("the old pair stays in force: {error}; put a chain and its key there that fit");
        let new = Intermediate::read(chain, key).map_err(reload_error)?;
        // Guests are told of another intermediate, but not when the same files were written again.
        if self.intermediate.load().as_deref().is_none_or(|old| old.chain() != new.chain() || old.root() != new.root()) {
            self.intermediate.store(Some(Arc::new(new)));
            self.version.send_modify(|version| *version += 1);
        }
        Ok(())
    }
}

impl PodCa {
    fn generate(
        intermediate: Option<&Intermediate>,
        lifetime: Duration,
        workload: &str,
        names: &BTreeSet<String>,
        created_at: SystemTime,
    ) -> Result<Self, IdentityError> {
        let names = minimal_subtrees(names);
        let key = EcKey::generate()?;
        let not_after = intermediate.map_or(created_at + lifetime, |intermediate| intermediate.not_after().min(created_at + lifetime));
        let params = ca_params(workload, &names, created_at - BACKDATE, not_after)?;
        let sign_error = |_| IdentityError::Crypto { operation: "sign a certificate" };
        let (trust_anchor, chain) = match intermediate {
            None => (params.self_signed(&key).map_err(sign_error)?.into(), Vec::new()),
            Some(intermediate) => {
                let certificate = params.signed_by(&key, intermediate.issuer()).map_err(sign_error)?.into();
                (intermediate.root().clone(), [&[certificate], intermediate.chain()].concat())
            }
        };
        Ok(Self { issuer: Issuer::new(params, key), chain, trust_anchor, names, created_at, not_after, version: 0 })
    }

    /// What the guest shall trust, as PEM. Public material.
    fn trust_pem(&self) -> String {
        pem::encode("CERTIFICATE", &self.trust_anchor).to_string()
    }

    /// Whether clients would accept a leaf for `host`: the name itself, or one below, as name constraints are read.
    #[must_use]
    pub fn covers(&self, host: &str) -> bool {
        is_in_any_subtree(&self.names, host)
    }

    /// Whether it covers what a CA for `names` would.
    fn covers_all(&self, names: &BTreeSet<String>) -> bool {
        minimal_subtrees(names).iter().all(|name| self.covers(name))
    }

    /// When it was made.
    #[must_use]
    pub fn created_at(&self) -> SystemTime {
        self.created_at
    }

    /// When clients stop to accept what it has signed.
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.not_after
    }

    /// When the guest should get the next one: programs that start from then on trust that, too.
    #[must_use]
    pub fn renew_after(&self) -> SystemTime {
        self.created_at + self.lifetime() / 2
    }

    /// Whether its end is near: a week, or the last eighth of a shorter life.
    #[must_use]
    pub fn expires_soon(&self, now: SystemTime) -> bool {
        self.not_after < now + EXPIRY_WARNING_PERIOD.min(self.lifetime() / 8)
    }

    /// Whether it should leave signing to the next one.
    fn should_hand_over(&self, now: SystemTime) -> bool {
        self.not_after < now + HANDOVER_MARGIN.min(self.lifetime() / 8)
    }

    /// Whether clients refuse what it signs: it has ended, or it was made while the clock was ahead, and has not begun.
    fn is_invalid_at(&self, now: SystemTime) -> bool {
        self.not_after <= now || now + BACKDATE < self.created_at
    }

    fn lifetime(&self) -> Duration {
        self.not_after.duration_since(self.created_at).unwrap_or_default()
    }

    /// Makes a leaf for exactly `host`, with a key of its own.
    ///
    /// # Errors
    /// When the CA is over or does not cover the name, or the crypto library fails.
    pub fn issue(&self, host: &str) -> Result<PodLeaf, IdentityError> {
        let now = SystemTime::now();
        if !self.covers(host) || self.is_invalid_at(now) {
            return Err(IdentityError::NotCovered { host: host.to_owned() });
        }
        let key = EcKey::generate()?;
        let not_after = self.not_after.min(now + LEAF_LIFETIME);
        let params = leaf_params(host, now - BACKDATE, not_after)?;
        let sign_error = |_| IdentityError::Crypto { operation: "sign a certificate" };
        let leaf = params.signed_by(&key, &self.issuer).map_err(sign_error)?.into();
        let pkcs8 = key.to_pkcs8()?;
        let signing_key = any_ecdsa_type(&PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(pkcs8.as_slice())))
            .map_err(|_| IdentityError::Crypto { operation: "use a key" })?;
        let chain = [vec![leaf], self.chain.clone()].concat();
        let renew_after = now + not_after.duration_since(now).unwrap_or_default() / 2;
        Ok(PodLeaf { certified_key: Arc::new(CertifiedKey::new(chain, signing_key)), renew_after })
    }
}

#[cfg(test)]
mod tests;
