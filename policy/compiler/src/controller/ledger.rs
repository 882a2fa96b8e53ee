//! The record of signed bundles, from which the controller finds those to sign again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::str::FromStr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use aws_lc_rs::digest;
use nova_bundle::SigningKey;
use nova_engine::data::NodeData;
use nova_engine::{REGO, WASM};
use nova_proto::ids::WorkloadKey;
use serde::{Deserialize, Serialize};

use super::isolate::Excluded;
use crate::publish::{EngineKind, PublishError, PublishOptions};
use crate::renewal::{Renewal, next_serial, plausible_serial};

/// Seconds for which a bundle without workloads is still renewed, beyond one lifetime. A node that is offline for
/// longer has no usable grants left, unless its `stale_grace` is longer too.
const VACANT_RETENTION: u64 = 7 * 24 * 3600;
/// Maximum number of bundles that are built at once. Each needs as much memory as it does on a node.
const MAX_THREADS: usize = 4;

/// The `node.id` of a supervisor. It is also a safe file name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(String);

/// A string that is not a [`NodeId`] or a [`BundleId`].
#[derive(Debug, thiserror::Error)]
#[error("expected the supervisor's node.id: 1 to 253 characters of a-z 0-9 - ., not starting with a dot")]
pub struct InvalidNodeIdError;

/// The identity of a bundle, written `NODE` or `NODE/TENANT/WORKLOAD`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct BundleId {
    /// The node that the bundle is signed for.
    pub node: NodeId,
    /// The workload, if the bundle is for a dedicated supervisor.
    pub only: Option<WorkloadKey>,
}

/// A summary of a bundle file as it is found in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct StoredBundle {
    /// Hex SHA-256 digest of the file.
    pub sha256: String,
    /// The serial, or 0 if the file is damaged.
    pub serial: u64,
    /// Expiry time in Unix seconds, or 0 if the file is damaged.
    pub expires: u64,
}

/// The contents of a bundle store.
pub type StoredBundles = BTreeMap<BundleId, StoredBundle>;

/// The key and the settings of new bundles. If any of them changes, all bundles are signed again.
pub struct Signer<'a> {
    /// The private key.
    pub key: &'a SigningKey,
    /// ID under which verifiers know the key.
    pub key_id: &'a str,
    /// Validity period in seconds. A bundle is renewed after a quarter to a half of it.
    pub lifetime: u64,
    /// The engine that nodes evaluate the bundles with.
    pub engine: EngineKind,
}

/// The highest serial so far, and the latest version of each bundle.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    serial: u64,
    bundles: BTreeMap<BundleId, Record>,
    /// The time since which each bundle has had no workloads, in Unix seconds.
    vacant: BTreeMap<BundleId, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// Digest of everything that the bundle was built from, except for the time.
    inputs: String,
    sha256: String,
    #[serde(rename = "fresh")]
    renewal: Renewal,
    /// The tenants that were left out. `inputs` covers their rules too, so they are tried again only after a change or
    /// at renewal.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    excluded: Excluded,
    /// Whether `inputs` is known to match the current data and signer.
    #[serde(skip)]
    is_checked: bool,
}

/// The bundles that may have to be signed, and the serial that is reserved for them.
pub(super) struct Batch {
    candidates: Vec<Candidate>,
    serial: u64,
    /// The time of signing, in Unix seconds.
    pub(super) now: u64,
}

struct Candidate {
    id: BundleId,
    /// The digest of the inputs of the stored bundle, if it is intact and not due for renewal.
    stored_inputs: Option<String>,
}

/// A bundle file and the tenants that it leaves out.
pub(super) type BuildResult = Result<(Vec<u8>, Excluded), PublishError>;

impl Ledger {
    /// Notes that the data or the signer of some bundles may have changed.
    pub(super) fn invalidate(&mut self, is_affected: impl Fn(&BundleId) -> bool) {
        for (id, record) in &mut self.bundles {
            record.is_checked &= !is_affected(id);
        }
    }

    /// Reserves a serial for each of `ids` that was invalidated, is not stored as last signed, or is due for renewal.
    /// The ledger must be persisted before the batch is signed.
    pub(super) fn reserve(&mut self, ids: Vec<BundleId>, stored: &StoredBundles, now_ms: u64) -> Batch {
        let now = now_ms / 1000;
        let mut candidates = Vec::new();
        for id in ids {
            let is_stored = |record: &&Record| stored.get(&id).is_some_and(|stored| stored.sha256 == record.sha256);
            let usable = self.bundles.get(&id).filter(is_stored).filter(|record| !record.renewal.is_due(now));
            if !usable.is_some_and(|record| record.is_checked) {
                candidates.push(Candidate { id, stored_inputs: usable.map(|record| record.inputs.clone()) });
            }
        }

        if !candidates.is_empty() {
            // The store covers for a lost ledger, and both cover for a clock that was set back.
            let highest = stored.values().map(|bundle| bundle.serial).fold(self.serial, u64::max);
            self.serial = next_serial(highest, now_ms);
        }

        Batch { candidates, serial: self.serial, now }
    }

    /// Signs the bundles of `batch` that are not current after all, and passes each to `publish` once it is built.
    pub(super) fn sign(
        &mut self,
        batch: &Batch,
        signer: &Signer<'_>,
        data: impl Fn(&BundleId) -> NodeData + Sync,
        build: impl Fn(&NodeData, &PublishOptions<'_>) -> BuildResult + Sync,
        mut publish: impl FnMut(&BundleId, Result<Vec<u8>, PublishError>),
    ) {
        let Batch { serial, now, .. } = *batch;
        let Signer { key, key_id, lifetime, .. } = *signer;
        let options = PublishOptions { key, key_id, serial, now, expires_in: lifetime };
        let signer_digest = signer.digest();

        let build_if_changed = |Candidate { id, stored_inputs }: &Candidate| {
            let data = data(id);
            // The data has only string keys, so it always serializes.
            let contents = serde_json::to_vec(&(&data, &data.site_modules)).unwrap_or_default();
            let inputs = sha256(&[signer_digest.as_bytes(), &contents]);
            if stored_inputs.as_ref() == Some(&inputs) { None } else { Some((inputs, build(&data, &options))) }
        };

        map_parallel(&batch.candidates, build_if_changed, |Candidate { id, .. }, built| match built {
            None => _ = self.bundles.entry(id.clone()).and_modify(|record| record.is_checked = true),
            Some((inputs, Ok((bundle, excluded)))) => {
                let renewal = Renewal::new(now, lifetime, renewal_jitter(id));
                let record = Record { inputs, sha256: sha256(&[&bundle]), renewal, excluded, is_checked: true };
                self.bundles.insert(id.clone(), record);
                publish(id, Ok(bundle));
            }
            Some((_, Err(error))) => publish(id, Err(error)),
        });
    }

    /// Returns the bundles to keep current and those to delete. A bundle that is no longer wanted stays for a while,
    /// because its node keeps the old grants until it has fetched the empty version.
    pub(super) fn retain(
        &mut self,
        mut wanted: BTreeSet<BundleId>,
        stored: &StoredBundles,
        lifetime: u64,
        now: u64,
    ) -> (Vec<BundleId>, Vec<BundleId>) {
        let unwanted = self.bundles.keys().chain(stored.keys()).filter(|id| !wanted.contains(id));
        self.vacant = unwanted.map(|id| (id.clone(), self.vacant.get(id).copied().unwrap_or(now))).collect();

        let mut expired = Vec::new();
        for (id, since) in &self.vacant {
            if now.saturating_sub(*since) > VACANT_RETENTION.saturating_add(lifetime) {
                self.bundles.remove(id);
                expired.push(id.clone());
            } else {
                wanted.insert(id.clone());
            }
        }

        (wanted.into_iter().collect(), expired)
    }

    /// Returns each tenant that the latest version of a bundle leaves out, with the reason.
    pub(super) fn exclusions(&self) -> impl Iterator<Item = (&BundleId, &String, &String)> {
        let records = self.bundles.iter();
        records.flat_map(|(id, record)| record.excluded.iter().map(move |(tenant, reason)| (id, tenant, reason)))
    }

    /// Returns the first renewal time after `now`.
    pub(super) fn next_renewal(&self, now: u64) -> Option<u64> {
        self.bundles.values().map(|record| record.renewal.due_at()).filter(|time| *time > now).min()
    }
}

impl StoredBundle {
    /// Summarizes the contents of a bundle file, without verifying them.
    pub fn new(file: &[u8]) -> Self {
        let inspection = nova_bundle::inspect(file).ok();
        let serial = inspection.as_ref().and_then(|bundle| bundle.manifest.serial());
        Self {
            sha256: sha256(&[file]),
            serial: serial.map_or(0, plausible_serial),
            expires: inspection.and_then(|bundle| bundle.expires).unwrap_or(0),
        }
    }
}

impl Signer<'_> {
    /// Returns a digest of the key, the settings and the policy module.
    pub fn digest(&self) -> String {
        let Self { key, key_id, lifetime, engine } = self;
        let settings = format!("{} {key_id:?} {lifetime} {engine:?}", key.fingerprint());
        sha256(&[settings.as_bytes(), REGO.as_bytes(), if *engine == EngineKind::Wasm { WASM } else { &[] }])
    }
}

impl NodeId {
    /// Returns the ID as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

fn renewal_jitter(id: &BundleId) -> u64 {
    let mut hasher = DefaultHasher::new();
    id.hash(&mut hasher);
    hasher.finish()
}

pub(super) fn sha256(parts: &[&[u8]]) -> String {
    let mut context = digest::Context::new(&digest::SHA256);
    for part in parts {
        context.update(part);
    }

    hex::encode(context.finish())
}

/// Maps `items` on other threads, and consumes each result on this one as soon as it is ready.
fn map_parallel<T: Sync, U: Send>(items: &[T], map: impl Fn(&T) -> U + Sync, mut consume: impl FnMut(&T, U)) {
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS).min(items.len());
    let next = &AtomicUsize::new(0);
    let map = &map;

    std::thread::scope(|scope| {
        let (sender, results) = mpsc::sync_channel(threads);
        for sender in vec![sender; threads] {
            scope.spawn(move || {
                while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if sender.send((item, map(item))).is_err() {
                        break;
                    }
                }
            });
        }

        for (item, result) in results {
            consume(item, result);
        }
    });
}

impl FromStr for NodeId {
    type Err = InvalidNodeIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_valid_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte);
        let is_valid = (1..=253).contains(&text.len()) && text.bytes().all(is_valid_byte);
        if is_valid && !text.starts_with('.') { Ok(Self(text.to_owned())) } else { Err(InvalidNodeIdError) }
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<NodeId> for BundleId {
    fn from(node: NodeId) -> Self {
        Self { node, only: None }
    }
}

impl fmt::Display for BundleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.node.as_str())?;
        if let Some(workload) = &self.only {
            write!(f, "/{workload}")?;
        }
        Ok(())
    }
}

impl From<BundleId> for String {
    fn from(id: BundleId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for BundleId {
    type Error = InvalidNodeIdError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let Some((node, workload)) = text.split_once('/') else { return text.parse::<NodeId>().map(Self::from) };
        Ok(Self { node: node.parse()?, only: Some(workload.parse().map_err(|_| InvalidNodeIdError)?) })
    }
}
