//! The compiled rules of one node, read by Rego as `data.nova` and directly by the supervisor.
//!
//! All maps are ordered so that serialization is deterministic. A rule is the same object wherever it appears, and its
//! rank is unique within the bundle, so overlapping lists resolve to one winner instead of a conflict.

mod credential;
mod pairs;
mod target;

use std::collections::{BTreeMap, BTreeSet};

use nova_proto::ids::SpiffeId;
use serde::{Deserialize, Serialize};

pub use credential::{BodyKind, CredentialEntry, CredentialForm, InjectionPoints};
pub use pairs::{
    DnsSuffix, Egress, EgressCidr, ExternalPeers, IcmpRange, IngressCidr, IngressPort, PrefixEntry, SuffixEntry,
};
pub use target::{EgressTarget, UpstreamTls};

pub use crate::condition::{IcmpEntry, RuleEntry, StringSet, TokenEntry};
use nova_model::protocol::{Mode, Protocol};

/// The data schema version that this build reads and writes.
pub const SCHEMA: u32 = 1;

/// The `data.nova` document.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeData {
    /// Schema version. Must equal [`SCHEMA`].
    pub schema: u32,
    /// ID of the node that the data was compiled for.
    pub node: String,
    /// The node's local SPIFFE trust domain.
    pub trust_domain: String,
    /// Egress rules by source workload.
    pub egress: BTreeMap<String, Egress>,
    /// Ingress rules by target workload, then port name.
    pub ingress: BTreeMap<String, BTreeMap<String, IngressPort>>,
    /// Dial targets by source workload, then rule ID.
    pub targets: BTreeMap<String, BTreeMap<String, Vec<EgressTarget>>>,
    /// The node's workloads by ID.
    pub workloads: BTreeMap<String, WorkloadEntry>,
    /// Base64-encoded DER certificates by CA name.
    pub external_cas: BTreeMap<String, Vec<String>>,
    /// Credentials referenced by this node's rules, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub credentials: BTreeMap<String, CredentialEntry>,
    /// Hex SHA-256 digests of revoked syscall profiles.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub revoked_profiles: BTreeSet<String>,
    /// The workload that this data is restricted to, for a dedicated supervisor, or `None` for the whole node.
    ///
    /// Stored in the bundle manifest, because older releases reject unknown fields in the data.
    #[serde(skip)]
    pub only: Option<String>,
}

impl NodeData {
    /// Restricts the data to one workload's rules and the credentials they reference, for a dedicated supervisor.
    #[must_use]
    pub fn restrict_to(mut self, workload: &str) -> Self {
        self.egress.retain(|source, _| source == workload);
        self.ingress.retain(|target, _| target == workload);
        self.targets.retain(|source, _| source == workload);
        self.workloads.retain(|id, _| id == workload);
        let rules = self.egress.values().flat_map(Egress::rules);
        let used: BTreeSet<&str> = rules.map(|rule| rule.credential.as_str()).collect();
        self.credentials.retain(|name, _| used.contains(name.as_str()));
        self.only = Some(workload.to_owned());
        self
    }
}

/// Workload attributes that do not depend on an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkloadEntry {
    /// Name of the owning tenant.
    pub tenant: String,
    /// SPIFFE ID of the workload's SVID.
    pub spiffe_id: SpiffeId,
    /// Labels at compile time. Used only to review changes, never for decisions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Ports by name at compile time. Used only to review changes, never for decisions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, PortEntry>,
}

/// A workload port as seen by the compiler.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortEntry {
    /// TCP port number on the workload's IP address.
    pub port: u16,
    /// TLS termination mode.
    pub mode: Mode,
    /// Application protocol.
    pub protocol: Protocol,
}
