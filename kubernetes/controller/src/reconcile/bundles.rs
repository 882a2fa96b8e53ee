//! Merges the fragments of a node's namespaces, and signs the result if the node's bundles are not current.

use std::collections::BTreeSet;

use k8s_openapi::ByteString;
use nova_engine::data::NodeData;
use nova_kube_api::node_config::{NodeConfigSpec, SigningRecord};
use nova_policy::controller::{Signer, build_isolated_bundle};
use nova_policy::publish::{MAX_SERIAL, PublishError, PublishOptions};
use sha2::{Digest, Sha256};

use super::settings::Settings;
use crate::keys::Keys;

/// Validity period of bundles in seconds. They are renewed after a quarter to a half of it.
const LIFETIME: u64 = 24 * 3600;

/// The policy data of one namespace on one node. It is kept as JSON, which takes a fraction of the memory.
pub(super) struct Fragment {
    json: Vec<u8>,
    pub(super) digest: [u8; 32],
}

/// Signs the bundles of one reconciliation.
pub(super) struct BundleSigner<'a> {
    signer: Signer<'a>,
    common_data: &'a NodeData,
    /// A hash of the inputs that all nodes share.
    common_hash: Sha256,
    now_ms: u64,
}

/// The contents of a node's bundles.
pub(super) struct Contents<'a> {
    pub(super) node: &'a str,
    pub(super) fragments: Vec<&'a Fragment>,
    /// The workloads with a dedicated supervisor, as `TENANT/NAME`.
    pub(super) dedicated: BTreeSet<String>,
}

impl Fragment {
    pub(super) fn new(data: &NodeData) -> Self {
        // The data has only string keys, so it always serializes.
        let mut json = serde_json::to_vec(data).unwrap_or_default();
        json.shrink_to_fit();
        Self { digest: Sha256::digest(&json).into(), json }
    }
}

impl<'a> BundleSigner<'a> {
    pub(super) fn new(settings: &'a Settings, keys: &'a Keys, now_ms: u64) -> Self {
        let signer = Signer { key: &keys.signing, key_id: &keys.key_id, lifetime: LIFETIME, engine: settings.engine };
        let common_hash = Sha256::new().chain_update(signer.digest()).chain_update(&settings.external_cas);
        let common_hash = common_hash.chain_update(&settings.trust_domain);
        Self { signer, common_data: &settings.common_data, common_hash, now_ms }
    }

    /// Sets the bundles of `spec`, to those of `live` if they are current. Returns the number of new bundles.
    pub(super) fn fill(
        &self,
        contents: &Contents<'_>,
        live: &NodeConfigSpec,
        spec: &mut NodeConfigSpec,
    ) -> Result<usize, PublishError> {
        let now = self.now_ms / 1000;
        // A renewal that is too far ahead was planned by a wrong clock.
        let is_fresh = (now + 1..=now + LIFETIME).contains(&live.signing.renew_at);
        if is_fresh && live.signing.digest == hex::encode(self.digest(contents, live)) {
            spec.bundle = live.bundle.clone();
            spec.dedicated_bundles = live.dedicated_bundles.clone();
            spec.signing = live.signing.clone();
            return Ok(0);
        }

        // The previous serial covers for a clock that is behind that of the previous leader.
        let min_serial = if live.signing.serial < MAX_SERIAL / 2 { live.signing.serial + 1 } else { 0 };
        let serial = self.now_ms.max(min_serial);
        let Signer { key, key_id, lifetime, engine } = self.signer;
        let options = PublishOptions { key, key_id, serial, now, expires_in: lifetime };

        let data = self.merge(contents)?;
        let (bundle, mut excluded) = build_isolated_bundle(&data, engine, &options)?;
        spec.bundle = Some(ByteString(bundle));

        for workload in &contents.dedicated {
            let restricted = data.clone().restrict_to(workload);
            let (bundle, omitted) = build_isolated_bundle(&restricted, engine, &options)?;
            spec.dedicated_bundles.insert(workload.clone(), ByteString(bundle));
            excluded.extend(omitted);
        }

        let digest = self.digest(contents, spec);
        // Bundles that are signed together are not renewed together.
        let jitter = u64::from(u16::from_le_bytes([digest[0], digest[1]])) % (LIFETIME / 4);
        spec.signing =
            SigningRecord { digest: hex::encode(digest), serial, renew_at: now + LIFETIME / 4 + jitter, excluded };
        Ok(1 + contents.dedicated.len())
    }

    fn digest(&self, contents: &Contents<'_>, spec: &NodeConfigSpec) -> [u8; 32] {
        let mut hash = self.common_hash.clone().chain_update(format!("{:?}", (contents.node, &contents.dedicated)));
        for fragment in &contents.fragments {
            hash.update(fragment.digest);
        }
        for bundle in spec.bundle.iter().chain(spec.dedicated_bundles.values()) {
            hash.update(&bundle.0);
        }
        hash.finalize().into()
    }

    /// Every key starts with the name of its tenant, or is the name of a Credential, so no fragment replaces another.
    fn merge(&self, contents: &Contents<'_>) -> serde_json::Result<NodeData> {
        let mut data = NodeData { node: contents.node.to_owned(), ..self.common_data.clone() };
        for fragment in &contents.fragments {
            #[rustfmt::skip]
            let NodeData {
                egress, ingress, targets, workloads, peers, credentials,
                schema: _, node: _, trust_domain: _, external_cas: _, revoked_profiles: _, only: _,
            } = serde_json::from_slice(&fragment.json)?;

            data.egress.extend(egress);
            data.ingress.extend(ingress);
            data.targets.extend(targets);
            data.workloads.extend(workloads);
            data.peers.extend(peers);
            data.credentials.extend(credentials);
        }

        Ok(data)
    }
}
