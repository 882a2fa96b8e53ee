//! The record of signed bundles, from which the controller finds those to sign again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::str::FromStr;

use aws_lc_rs::digest;
use nova_bundle::SigningKey;
use nova_engine::{REGO, WASM};
use nova_proto::ids::WorkloadKey;
use serde::{Deserialize, Serialize};

use super::isolate::Excluded;
use crate::publish::EngineKind;
use crate::renewal::{Renewal, next_serial, plausible_serial};

/// Seconds for which a bundle without workloads is still renewed, beyond one lifetime. A node that is offline for
/// longer has no usable grants left, unless its `stale_grace` is longer too.
const VACANT_RETENTION: u64 = 7 * 24 * 3600;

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
#[derive(Debug, Default)]
pub(super) struct Ledger {
    durable: DurableLedger,
    records: BTreeMap<BundleId, Record>,
}

/// The part of the [`Ledger`] that must be stored before a bundle is signed. Losing a [`Record`] only causes its bundle
/// to be signed again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DurableLedger {
    serial: u64,
    /// The time since which each bundle has had no workloads, in Unix seconds.
    vacant: BTreeMap<BundleId, u64>,
}

/// The latest version of one bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// Digest of everything that the bundle was built from, except for the time.
    pub(super) inputs: String,
    /// Digest of the inputs that it shares with all other bundles.
    pub(super) common_inputs: String,
    pub(super) sha256: String,
    pub(super) renewal: Renewal,
    /// The tenants that were left out. `inputs` covers their rules too, so they are tried again only after a change or
    /// at renewal.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) excluded: Excluded,
    /// Whether it has passed its self-test.
    pub(super) is_tested: bool,
}

impl Ledger {
    pub(super) fn new(durable: DurableLedger, records: BTreeMap<BundleId, Record>) -> Self {
        Self { durable, records }
    }

    pub(super) fn durable(&self) -> &DurableLedger {
        &self.durable
    }

    /// Returns the serial that was last reserved.
    pub(super) fn serial(&self) -> u64 {
        self.durable.serial
    }

    /// Reserves a serial above that of every bundle so far.
    pub(super) fn reserve(&mut self, stored: &StoredBundles, now_ms: u64) {
        // The store covers for a lost ledger, and both cover for a clock that was set back.
        let highest = stored.values().map(|bundle| bundle.serial).fold(self.durable.serial, u64::max);
        self.durable.serial = next_serial(highest, now_ms);
    }

    pub(super) fn record(&self, id: &BundleId) -> Option<&Record> {
        self.records.get(id)
    }

    /// Returns the record of a bundle that is stored as last signed, and is not due for renewal.
    pub(super) fn intact(&self, id: &BundleId, stored: &StoredBundles, now: u64) -> Option<&Record> {
        let record = self.records.get(id)?;
        let is_intact = stored.get(id)?.sha256 == record.sha256 && !record.renewal.is_due(now);
        is_intact.then_some(record)
    }

    pub(super) fn insert(&mut self, id: BundleId, record: Record) {
        self.records.insert(id, record);
    }

    pub(super) fn remove(&mut self, id: &BundleId) {
        self.records.remove(id);
    }

    pub(super) fn set_tested(&mut self, id: &BundleId) {
        if let Some(record) = self.records.get_mut(id) {
            record.is_tested = true;
        }
    }

    /// Returns the bundles to keep current and those to delete. A bundle that is no longer wanted stays for a while,
    /// because its node keeps the old grants until it has fetched the empty version.
    pub(super) fn retain(
        &mut self,
        mut wanted: BTreeSet<BundleId>,
        stored: &StoredBundles,
        lifetime: u64,
        now: u64,
    ) -> (BTreeSet<BundleId>, Vec<BundleId>) {
        let vacant = &mut self.durable.vacant;
        let unwanted = self.records.keys().chain(stored.keys()).filter(|id| !wanted.contains(id));
        *vacant = unwanted.map(|id| (id.clone(), vacant.get(id).copied().unwrap_or(now))).collect();

        let mut expired = Vec::new();
        for (id, since) in vacant {
            if now.saturating_sub(*since) > VACANT_RETENTION.saturating_add(lifetime) {
                self.records.remove(id);
                expired.push(id.clone());
            } else {
                wanted.insert(id.clone());
            }
        }

        (wanted, expired)
    }

    /// Returns each tenant that the latest version of a bundle leaves out, with the reason.
    pub(super) fn exclusions(&self) -> impl Iterator<Item = (&BundleId, &String, &String)> {
        let records = self.records.iter();
        records.flat_map(|(id, record)| record.excluded.iter().map(move |(tenant, reason)| (id, tenant, reason)))
    }

    /// Returns the bundles that are due for renewal.
    pub(super) fn due(&self, now: u64) -> impl Iterator<Item = &BundleId> {
        self.records.iter().filter(move |(_, record)| record.renewal.is_due(now)).map(|(id, _)| id)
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

impl BundleId {
    /// Returns the schedule of a version that is signed `now`. Its jitter depends only on the ID.
    pub(super) fn renewal(&self, now: u64, lifetime: u64) -> Renewal {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        Renewal::new(now, lifetime, hasher.finish())
    }
}

pub(super) fn sha256(parts: &[&[u8]]) -> String {
    let mut context = digest::Context::new(&digest::SHA256);
    for part in parts {
        context.update(part);
    }

    hex::encode(context.finish())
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
