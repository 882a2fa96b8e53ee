//! Merges fragments of policy data, and signs the result unless the previous bundle is current.

use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use k8s_openapi::ByteString;
use nova_engine::data::NodeData;
use nova_kube_api::node_config::{NodeConfigSpec, SigningRecord};
use nova_policy::compile::sample_vectors;
use nova_policy::controller::{Signer, build_isolated_bundle};
use nova_policy::publish::{EngineKind, PublishError, PublishOptions, build_bundle_with_vectors};
use nova_policy::renewal::{Renewal, next_serial, plausible_serial};
use sha2::{Digest, Sha256};

use super::context::Context;

/// Validity period of bundles in seconds. They are renewed after a quarter to a half of it.
const LIFETIME: u64 = 24 * 3600;
/// Maximum size of a fragment. It bounds the time that one namespace adds to building and loading a shared bundle,
/// which the size of the NodeConfig does not, because repetitive data compresses well.
const MAX_FRAGMENT_BYTES: usize = 8 << 20;

/// The policy data of one namespace on one node. It is kept as JSON, which takes a fraction of the memory.
pub(super) struct Fragment {
    json: Vec<u8>,
    pub(super) digest: [u8; 32],
    /// The result of [`BundleSigner::measure`].
    bundle_size: OnceLock<usize>,
}

/// A bundle, with the record from which any replica can tell whether it is current.
#[derive(Clone, PartialEq)]
pub(super) struct SignedBundle {
    pub(super) archive: ByteString,
    pub(super) record: SigningRecord,
}

/// Signs the bundles of one node.
pub(super) struct BundleSigner<'a> {
    context: &'a Context,
    node: &'a str,
    signer: Signer<'a>,
    /// A hash of the inputs that all its bundles share.
    common_hash: Sha256,
    now_ms: u64,
}

impl Fragment {
    /// Returns `None` if the data exceeds [`MAX_FRAGMENT_BYTES`].
    pub(super) fn new(data: &NodeData) -> Option<Self> {
        // The data has only string keys, so it always serializes.
        let mut json = serde_json::to_vec(data).unwrap_or_default();
        if json.len() > MAX_FRAGMENT_BYTES {
            return None;
        }

        json.shrink_to_fit();
        Some(Self { digest: Sha256::digest(&json).into(), json, bundle_size: OnceLock::new() })
    }
}

impl PartialEq for Fragment {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

impl SignedBundle {
    pub(super) fn shared(spec: &NodeConfigSpec) -> Option<Self> {
        Some(Self { archive: spec.bundle.clone()?, record: spec.signing.clone() })
    }

    pub(super) fn dedicated(spec: &NodeConfigSpec, workload: &str) -> Option<Self> {
        let archive = spec.dedicated_bundles.get(workload)?.clone();
        let record = spec.dedicated_signing.get(workload).cloned().unwrap_or_default();
        Some(Self { archive, record })
    }

    /// Chooses between the bundle in the cache, which may lag, and the last one that this leader has signed.
    pub(super) fn newest(published: Option<Self>, signed: Option<Self>) -> Option<Self> {
        published.into_iter().chain(signed).max_by_key(|bundle| bundle.record.serial)
    }
}

impl<'a> BundleSigner<'a> {
    pub(super) fn new(context: &'a Context, node: &'a str, now_ms: u64) -> Self {
        let Context { settings, keys, .. } = context;
        let signer = Signer { key: &keys.signing, key_id: &keys.key_id, lifetime: LIFETIME, engine: settings.engine };
        let external_cas = serde_json::to_vec(&settings.external_cas).unwrap_or_default();
        let common_hash = Sha256::new().chain_update(signer.digest()).chain_update(external_cas);
        let common_hash = common_hash.chain_update(format!("{:?}", [settings.trust_domain.as_str(), node]));
        Self { context, node, signer, common_hash, now_ms }
    }

    /// Returns the bundle of the shared supervisors, which is `last` if that is current.
    pub(super) fn shared(
        &self,
        fragments: &[&Fragment],
        last: Option<SignedBundle>,
    ) -> Result<SignedBundle, PublishError> {
        let mut inputs = self.common_hash.clone();
        for fragment in fragments {
            inputs.update(fragment.digest);
        }

        match last {
            Some(last) if self.is_current(&last, &inputs) => Ok(last),
            _ => self.sign(&self.merge(fragments)?, inputs, last.as_ref()),
        }
    }

    /// Returns the bundle of a dedicated supervisor, which is `last` if that is current.
    pub(super) fn dedicated(&self, data: &NodeData, last: Option<SignedBundle>) -> Result<SignedBundle, PublishError> {
        let inputs = self.common_hash.clone().chain_update(serde_json::to_vec(data)?);
        match last {
            Some(last) if self.is_current(&last, &inputs) => Ok(last),
            _ => self.sign(data, inputs, last.as_ref()),
        }
    }

    /// Returns the size in base64 of a bundle with only this fragment.
    pub(super) fn measure(&self, fragment: &Fragment) -> Result<usize, PublishError> {
        if let Some(size) = fragment.bundle_size.get() {
            return Ok(*size);
        }

        let data = self.merge(&[fragment])?;
        let archive = build_bundle_with_vectors(&data, &sample_vectors(&data), EngineKind::Rego, &self.options(0))?;
        Ok(*fragment.bundle_size.get_or_init(|| archive.len().div_ceil(3) * 4))
    }

    /// Returns whether a bundle is not due for renewal.
    pub(super) fn is_fresh(&self, bundle: &SignedBundle) -> bool {
        let SigningRecord { digest, renew_at, .. } = &bundle.record;
        let renewal = Renewal::restore(*renew_at, LIFETIME, renewal_jitter(digest));
        !renewal.is_due(self.now_ms / 1000)
    }

    fn is_current(&self, bundle: &SignedBundle, inputs: &Sha256) -> bool {
        let digest = inputs.clone().chain_update(&bundle.archive.0).finalize();
        self.is_fresh(bundle) && bundle.record.digest == hex::encode(digest)
    }

    fn sign(&self, data: &NodeData, inputs: Sha256, last: Option<&SignedBundle>) -> Result<SignedBundle, PublishError> {
        // The previous serial covers for a clock that is behind that of the previous leader.
        let previous = last.map_or(0, |last| plausible_serial(last.record.serial));
        let serial = next_serial(previous, self.now_ms);

        let options = self.options(serial);
        let (archive, excluded) = build_isolated_bundle(data, self.signer.engine, &options)?;
        self.context.metrics.signed_bundles.fetch_add(1, Ordering::Relaxed);

        let digest = hex::encode(inputs.chain_update(&archive).finalize());
        let renew_at = Renewal::new(options.now, LIFETIME, renewal_jitter(&digest)).due_at();
        let record = SigningRecord { digest, serial, renew_at, excluded };
        Ok(SignedBundle { archive: ByteString(archive), record })
    }

    fn options(&self, serial: u64) -> PublishOptions<'a> {
        let Signer { key, key_id, lifetime, .. } = self.signer;
        PublishOptions { key, key_id, serial, now: self.now_ms / 1000, expires_in: lifetime }
    }

    /// Every key starts with the name of its tenant, or is the name of a Credential, so no fragment replaces another.
    pub(super) fn merge(&self, fragments: &[&Fragment]) -> serde_json::Result<NodeData> {
        let mut data = NodeData { node: self.node.to_owned(), ..self.context.settings.common_data.clone() };
        for fragment in fragments {
            data.merge(serde_json::from_slice(&fragment.json)?);
        }

        Ok(data)
    }
}

/// Derives the jitter from the hex digest in a bundle's record, so that any replica can restore its schedule.
fn renewal_jitter(digest: &str) -> u64 {
    match hex::decode(digest).as_deref() {
        Ok([low, high, ..]) => u16::from_le_bytes([*low, *high]).into(),
        _ => 0,
    }
}
