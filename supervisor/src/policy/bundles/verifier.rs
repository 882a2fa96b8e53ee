//! The only code that turns bytes into a policy. Keys are reloaded for each bundle, so a corrected or rotated key file
//! needs no restart.

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_bundle::{VerifiedBundle, VerifyKeys, VerifyOptions};
use nova_daemon::file_watch;
use nova_engine::engine::{LoadError, Policy, restricted_to_other};
use nova_model::{DEV_TRUST_DOMAIN, WorkloadRef};

use super::MAX_BUNDLE_BYTES;
use super::rejection::BundleLoadError;

/// The keys, scope and trust domain that bundles are verified against.
pub(super) struct Verifier {
    pub(super) keys: PathBuf,
    key_id: Option<String>,
    pub(super) scope: String,
    pub(super) trust_domain: String,
    /// The workload that this instance is dedicated to, if any.
    pub(super) dedicated: Option<WorkloadRef>,
}

impl Verifier {
    pub(super) fn new(keys: PathBuf, key_id: Option<String>, scope: String) -> Self {
        Self { keys, key_id, scope, trust_domain: DEV_TRUST_DOMAIN.to_owned(), dedicated: None }
    }

    pub(super) fn load(&self, bundle: VerifiedBundle) -> Result<Policy, BundleLoadError> {
        Policy::load_for_trust_domain(bundle, &self.trust_domain).map_err(BundleLoadError::Load)
    }

    /// Loads the policy of a new bundle, and runs the test vectors that the bundle contains.
    pub(super) fn load_tested(&self, bundle: VerifiedBundle) -> Result<Policy, BundleLoadError> {
        Policy::load_tested(bundle, &self.trust_domain).and_then(warm).map_err(BundleLoadError::Load)
    }

    /// Loads and tests a bundle from the store. An earlier release may have accepted Rego that this one would not, and
    /// rejecting it now would deny all traffic after an upgrade.
    pub(super) fn load_stored(&self, bundle: VerifiedBundle) -> Result<Policy, BundleLoadError> {
        let policy = self.load(bundle)?;
        policy.self_test().map_err(BundleLoadError::Load)?;

        if let Some(difference) = policy.difference_from_opa() {
            tracing::warn!(
                serial = policy.serial(),
                error = %difference,
                "the stored policy bundle may allow calls that OPA denies; a new bundle with this Rego will be rejected"
            );
        }

        warm(policy).map_err(BundleLoadError::Load)
    }

    /// Verifies a bundle, which may have expired up to `grace` ago.
    pub(super) fn verify(
        &self,
        bytes: &[u8],
        now: SystemTime,
        grace: Duration,
    ) -> Result<VerifiedBundle, BundleLoadError> {
        let keys = file_watch::read(&self.keys, MAX_BUNDLE_BYTES).map_err(BundleLoadError::Keys)?;
        let keys = VerifyKeys::from_json(&String::from_utf8_lossy(&keys)).map_err(BundleLoadError::KeyFormat)?;
        let options = VerifyOptions {
            keys: &keys,
            key_id: self.key_id.as_deref(),
            scope: &self.scope,
            now: now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
            stale_grace: grace.as_secs(),
            newer_than: None,
        };

        let bundle = nova_engine::verify(bytes, &options).map_err(BundleLoadError::Bundle)?;
        match restricted_to_other(&bundle, self.dedicated.as_ref()) {
            Some(only) => Err(BundleLoadError::ForOneWorkload(only.to_owned())),
            None => Ok(bundle),
        }
    }
}

/// Returns the bundle's serial, which is mandatory.
pub(super) fn serial(bundle: &VerifiedBundle) -> Result<u64, BundleLoadError> {
    bundle.manifest().serial().ok_or(BundleLoadError::NoSerial)
}

/// Creates the VM of each data-plane thread now, off the request path.
fn warm(policy: Policy) -> Result<Policy, LoadError> {
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    policy.warm(threads)?;

    // Parsing needs several times the memory that the policy keeps.
    nova_daemon::sys::trim_memory();
    Ok(policy)
}
