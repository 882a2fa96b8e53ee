//! The only place that makes a policy out of bytes. Keys are read again for each bundle, so that a corrected or rotated
//! key file needs no restart.

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_bundle::{VerifiedBundle, VerifyKeys, VerifyOptions};
use nova_daemon::file_watch;
use nova_engine::engine::Policy;
use nova_model::DEV_TRUST_DOMAIN;
use nova_proto::ids::WorkloadId;

use super::MAX_BYTES;
use super::refusal::Refusal;

/// What a bundle is checked against.
pub(super) struct Verifier {
    keys: PathBuf,
    key_id: Option<String>,
    scope: String,
    trust_domain: String,
    dedicated: Option<WorkloadId>,
}

impl Verifier {
    pub(super) fn new(keys: PathBuf, key_id: Option<String>, scope: String) -> Self {
        Self { keys, key_id, scope, trust_domain: DEV_TRUST_DOMAIN.to_owned(), dedicated: None }
    }

    /// The same for a node of this trust domain.
    pub(super) fn of(self, trust_domain: &str) -> Self {
        Self { trust_domain: trust_domain.to_owned(), ..self }
    }

    /// The same for an instance that serves one workload alone, if any.
    pub(super) fn dedicated_to(self, dedicated: Option<WorkloadId>) -> Self {
        Self { dedicated, ..self }
    }

    pub(super) fn load(&self, bundle: VerifiedBundle) -> Result<Policy, Refusal> {
        Policy::load_in(bundle, &self.trust_domain).map_err(Refusal::Load)
    }

    /// Makes the policy and has it decide the vectors that came with it.
    pub(super) fn load_tested(&self, bundle: VerifiedBundle) -> Result<Policy, Refusal> {
        let policy = self.load(bundle)?;
        policy.self_test().map_err(Refusal::Load)?;
        // Every data-plane thread decides with a virtual machine of its own. None is made while a request waits.
        let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        policy.warm(threads).map_err(Refusal::Load)?;
        Ok(policy)
    }

    /// Verifies a bundle that may be past its expiry by `grace`.
    pub(super) fn check(&self, bytes: &[u8], now: SystemTime, grace: Duration) -> Result<VerifiedBundle, Refusal> {
        let keys = file_watch::read(&self.keys, MAX_BYTES).map_err(Refusal::Keys)?;
        let keys = VerifyKeys::from_json(&String::from_utf8_lossy(&keys)).map_err(Refusal::KeyForm)?;
        let options = VerifyOptions {
            keys: &keys,
            key_id: self.key_id.as_deref(),
            scope: &self.scope,
            now: now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
            stale_grace: grace.as_secs(),
            newer_than: None,
        };
        let bundle = nova_engine::verify(bytes, &options).map_err(Refusal::Bundle)?;
        let own = self.dedicated.as_ref().map(WorkloadId::as_str);
        match bundle.manifest().only() {
            Some(only) if own != Some(only) => Err(Refusal::ForOneWorkload(only.to_owned())),
            _ => Ok(bundle),
        }
    }
}

/// The serial of a bundle; a policy cannot be made without one.
pub(super) fn serial(bundle: &VerifiedBundle) -> Result<u64, Refusal> {
    bundle.manifest().serial().ok_or(Refusal::NoSerial)
}
