//! Per-pod CAs for TLS interception.
//!
//! Their keys exist only in memory and are dropped with the endpoint. Name constraints limit each CA to the names in
//! the pod's interception rules.
//!
//! ```text
//! self-signed  pod CA (trusted by the guest) --> leaf for one name
//! two-tier     offline root (trusted by the guest) --> intermediate, from files --> pod CA --> leaf for one name
//! ```
//!
//! Most programs read their trust store only once. A pod therefore gets its next CA halfway through the current one's
//! lifetime, while the old CA keeps signing until it expires (see [`cell`]). Only the leaves are short-lived.

mod cell;
mod intermediate;
mod params;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwapOption;
use nova_daemon::component::Component;
use nova_daemon::error_chain::BoxError;
use nova_daemon::file_watch::{FileVersions, versions};
use nova_proto::admin::{Problem, ProblemCode};
use nova_proto::trust::MAX_EXTRA_ROOTS_LEN;
use rcgen::Issuer;
use rustls::crypto::aws_lc_rs::sign::any_ecdsa_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;

pub use self::cell::{CaExpiry, PodCaCell, TrustSnapshot};
use self::intermediate::Intermediate;
use self::params::{ca_params, is_in_any_subtree, leaf_params, minimal_subtrees};
use crate::disk::{self, FileAccess};
use crate::signing::{EcKey, sign_error};
use crate::{IdentityError, pem};

/// Clock skew allowance, so that a guest with a slow clock accepts a new certificate.
const BACKDATE: Duration = Duration::from_secs(3600);
/// Leaves are renewed halfway through this lifetime.
const LEAF_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// How long before a CA expires to warn the operator.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);
/// How long before expiry a CA hands signing over to an installed successor, in case the guest's clock is ahead.
const HANDOVER_MARGIN: Duration = Duration::from_secs(3600);

/// Creates pod CAs, either self-signed or under the operator's intermediate.
pub struct PodCaIssuer {
    lifetime: Duration,
    /// The intermediate's chain and key files, or `None` for self-signed CAs.
    files: Option<[PathBuf; 2]>,
    intermediate: ArcSwapOption<Intermediate>,
    /// Incremented whenever the intermediate changes.
    version: watch::Sender<u64>,
    /// The certificates that guests receive besides their CAs, as PEM.
    extra_roots: String,
}

/// A name-constrained CA for one pod.
pub struct PodCa {
    issuer: Issuer<'static, EcKey>,
    /// The certificates sent after the leaf in a handshake, up to but excluding the guest's trust anchor.
    chain: Vec<CertificateDer<'static>>,
    trust_anchor: CertificateDer<'static>,
    names: BTreeSet<String>,
    created_at: SystemTime,
    not_after: SystemTime,
    /// The version of the intermediate that signed this CA.
    version: u64,
}

/// A leaf certificate issued by a pod CA.
pub struct PodLeaf {
    pub certified_key: Arc<CertifiedKey>,
    /// The time after which the leaf should be replaced.
    pub renew_after: SystemTime,
}

impl PodCaIssuer {
    /// Creates an issuer of self-signed CAs that are valid for `lifetime`.
    pub fn self_signed(lifetime: Duration) -> Self {
        Self {
            lifetime,
            files: None,
            intermediate: ArcSwapOption::empty(),
            version: watch::Sender::new(0),
            extra_roots: String::new(),
        }
    }

    /// Also sends guests the certificates in a PEM file.
    ///
    /// # Errors
    /// Fails if the file is unreadable, has no certificate, or has more than [`MAX_EXTRA_ROOTS_LEN`] bytes of them.
    pub fn with_extra_roots(mut self, path: &Path) -> Result<Self, IdentityError> {
        let text = disk::read(path, FileAccess::Public)?;
        for certificate in pem::certificates(&disk::display_path(path), &text)? {
            self.extra_roots += &pem::encode("CERTIFICATE", &certificate);
        }

        if self.extra_roots.len() > MAX_EXTRA_ROOTS_LEN {
            return Err(IdentityError::NotAFile { path: path.to_owned(), max: MAX_EXTRA_ROOTS_LEN as u64 });
        }
        Ok(self)
    }

    /// Returns all certificates for a guest, as PEM. The extra roots may include the anchor of its CAs.
    pub fn guest_pem(&self, cas: &TrustSnapshot) -> String {
        let anchors = if self.extra_roots.contains(cas.pem()) { "" } else { cas.pem() };
        [anchors, &self.extra_roots].concat()
    }

    /// Creates an issuer that signs CAs with an intermediate. `chain` lists the intermediate first and a self-signed
    /// root last, and `key` is the intermediate's key.
    ///
    /// # Errors
    /// Fails if a file is unreadable, the key file is readable by others, or a test certificate fails verification.
    pub fn signed_by(chain: &Path, key: &Path, lifetime: Duration) -> Result<Self, IdentityError> {
        let intermediate = ArcSwapOption::from_pointee(Intermediate::read(chain, key)?);
        Ok(Self { intermediate, files: Some([chain, key].map(Path::to_owned)), ..Self::self_signed(lifetime) })
    }

    /// Returns a receiver that is notified when the intermediate changes.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    fn version(&self) -> u64 {
        *self.version.borrow()
    }

    /// Returns whether guests trust an operator root, and therefore any pod CA below it.
    pub fn has_operator_root(&self) -> bool {
        self.files.is_some()
    }

    /// Creates a CA for `workload`, valid from `now` and constrained to `names`. Each name is a host or a `*.suffix`
    /// pattern. Fails if a name is invalid, or if key generation or signing fails.
    pub fn create_ca(&self, workload: &str, names: &BTreeSet<String>, now: SystemTime) -> Result<PodCa, IdentityError> {
        // Read the version first, so that a CA signed by the old intermediate is never tagged with the new version.
        let version = self.version();
        let intermediate = self.intermediate.load();
        Ok(PodCa { version, ..PodCa::generate(intermediate.as_deref(), self.lifetime, workload, names, now)? })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("keeping the previous intermediate: {0}; provide a valid chain and its matching key")]
struct IntermediateReloadError(IdentityError);

impl Component for PodCaIssuer {
    fn name(&self) -> String {
        "[interception]".to_owned()
    }

    fn warnings(&self, now: SystemTime) -> Vec<Problem> {
        let intermediate = self.intermediate.load();
        let expiry = intermediate.as_deref().map(|intermediate| intermediate.not_after);
        let Some(expiry) = expiry.filter(|expiry| *expiry < now + EXPIRY_WARNING_PERIOD) else { return Vec::new() };
        let expiry = humantime::format_rfc3339_seconds(expiry);

        vec![Problem::new(
            ProblemCode::CertificateExpiring,
            format!(
                "[interception] the intermediate or a CA above it expires at {expiry}: replace the chain and \
             key; no restart is needed"
            ),
        )]
    }

    fn watched_files(&self) -> FileVersions {
        versions(self.files.iter().flatten().cloned())
    }

    fn reload(&self) -> Result<(), BoxError> {
        let Some([chain, key]) = &self.files else { return Ok(()) };
        let new = Intermediate::read(chain, key).map_err(IntermediateReloadError)?;

        // Notify guests only if the certificates actually changed.
        if self.intermediate.load().as_deref().is_none_or(|old| old.chain != new.chain || old.root != new.root) {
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

        let not_after = created_at + lifetime;
        let not_after = intermediate.map_or(not_after, |intermediate| intermediate.not_after.min(not_after));
        let params = ca_params(workload, &names, created_at - BACKDATE, not_after)?;
        let (trust_anchor, chain) = match intermediate {
            None => (params.self_signed(&key).map_err(sign_error)?.into(), Vec::new()),
            Some(intermediate) => {
                let certificate = params.signed_by(&key, &intermediate.issuer).map_err(sign_error)?.into();
                (intermediate.root.clone(), [&[certificate], intermediate.chain.as_slice()].concat())
            }
        };
        Ok(Self { issuer: Issuer::new(params, key), chain, trust_anchor, names, created_at, not_after, version: 0 })
    }

    /// Returns the trust anchor that the guest must install, as PEM.
    fn trust_pem(&self) -> String {
        pem::encode("CERTIFICATE", &self.trust_anchor).to_string()
    }

    /// Returns whether the name constraints permit `host`, that is, whether it is a listed name or a subdomain of one.
    pub fn covers(&self, host: &str) -> bool {
        is_in_any_subtree(&self.names, host)
    }

    /// Returns whether this CA covers everything that a new CA for `names` would.
    fn covers_all(&self, names: &BTreeSet<String>) -> bool {
        minimal_subtrees(names).iter().all(|name| self.covers(name))
    }

    pub(crate) fn created_at(&self) -> SystemTime {
        self.created_at
    }

    /// Returns the expiry time.
    pub fn not_after(&self) -> SystemTime {
        self.not_after
    }

    /// Returns when the guest should receive the next CA, so that programs started from then on trust both.
    pub fn renew_after(&self) -> SystemTime {
        self.created_at + self.lifetime() / 2
    }

    /// Returns whether the CA expires within a week, or within the last eighth of its lifetime if that is shorter.
    pub fn expires_soon(&self, now: SystemTime) -> bool {
        self.not_after < now + EXPIRY_WARNING_PERIOD.min(self.lifetime() / 8)
    }

    /// Returns whether signing should move to the next CA.
    fn should_hand_over(&self, now: SystemTime) -> bool {
        self.not_after < now + HANDOVER_MARGIN.min(self.lifetime() / 8)
    }

    /// Returns whether the CA has expired, or is not yet valid because it was created while the clock was ahead.
    fn is_invalid_at(&self, now: SystemTime) -> bool {
        self.not_after <= now || now + BACKDATE < self.created_at
    }

    fn lifetime(&self) -> Duration {
        self.not_after.duration_since(self.created_at).unwrap_or_default()
    }

    /// Issues a leaf for exactly `host`, with a fresh key.
    ///
    /// # Errors
    /// Fails if the CA is not valid at `now` or does not cover `host`, or if key generation or signing fails.
    pub fn issue(&self, host: &str, now: SystemTime) -> Result<PodLeaf, IdentityError> {
        if !self.covers(host) || self.is_invalid_at(now) {
            return Err(IdentityError::NotCovered { host: host.to_owned() });
        }

        let key = EcKey::generate()?;
        let not_after = self.not_after.min(now + LEAF_LIFETIME);
        let params = leaf_params(host, now - BACKDATE, not_after)?;
        let leaf = params.signed_by(&key, &self.issuer).map_err(sign_error)?.into();
        let pkcs8 = key.to_pkcs8()?;
        let signing_key = any_ecdsa_type(&PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(pkcs8.as_slice())))
            .map_err(|_| IdentityError::Crypto { operation: "load a signing key" })?;
        let chain = [vec![leaf], self.chain.clone()].concat();
        let renew_after = now + not_after.duration_since(now).unwrap_or_default() / 2;
        Ok(PodLeaf { certified_key: Arc::new(CertifiedKey::new(chain, signing_key)), renew_after })
    }
}

#[cfg(test)]
mod tests;
