//! The compiled rules of one node, read by Rego as `data.nova` and directly by the supervisor.
//!
//! Rules are stored under a *subject*: the `tenant/name` of a local workload, or the ID of a group of them. All maps are
//! ordered so that serialization is deterministic. A rule is the same object wherever it appears, and its rank is unique
//! among the rules of a workload, so overlapping lists resolve to one winner instead of a conflict.

mod credential;
mod groups;
mod lookup;
mod pairs;
mod target;
mod tenant;
mod token;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;

use nova_proto::ids::SpiffeId;
use serde::{Deserialize, Serialize};

pub use credential::{BodyKind, CredentialEntry, CredentialForm, InjectionPoints};
pub use groups::{CalleePort, Peers};
pub(crate) use lookup::bare_name;
pub use lookup::{OTHER_PODS, pod_subject};
pub(crate) use pairs::caller_prefix;
pub use pairs::{
    DnsSuffix, Egress, EgressCidr, ExternalPeers, IcmpRange, InactiveTlsRule, IngressCidr, IngressPods, IngressPort,
    PrefixEntry, SuffixEntry,
};
pub use target::{ANY_HOST, AppCredentials, EgressTarget, Specificity, UpstreamTls};
pub use tenant::{AUDIT_RULE, TenantEntry};
pub use token::{GrantType, TokenEndpoint, TokenSource};

pub use crate::condition::{IcmpEntry, RuleEntry, StringSet, TokenEntry};
use nova_model::protocol::{Mode, Protocol};

/// The data schema version that this build reads and writes.
pub const SCHEMA: u32 = 2;

/// The Rego source of each [site module](crate::site), by file name.
pub type SiteSources = BTreeMap<String, String>;

/// The `data.nova` document.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeData {
    /// Schema version. Must be [`SCHEMA`].
    pub schema: u32,
    /// ID of the node that the data was compiled for.
    pub node: String,
    /// The node's local SPIFFE trust domain.
    pub trust_domain: String,
    /// Egress rules by subject.
    pub egress: BTreeMap<String, Egress>,
    /// Ingress rules by subject, then port name.
    pub ingress: BTreeMap<String, BTreeMap<String, IngressPort>>,
    /// Dial targets by subject, then rule ID. Callees selected by labels are in `peers` instead.
    pub targets: BTreeMap<String, BTreeMap<String, Vec<EgressTarget>>>,
    /// The node's workloads by `tenant/name`.
    pub workloads: BTreeMap<String, WorkloadEntry>,
    /// The pods whose labels decide their groups, by [`pod_subject`]. Their workload is one of those groups.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pods: BTreeMap<String, WorkloadEntry>,
    /// The node's tenants that are in audit mode or have ceilings.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tenants: BTreeMap<String, TenantEntry>,
    /// The members of the groups that rules select as peers, by the tenant of those rules.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<String, Peers>,
    /// Base64-encoded DER certificates by CA name.
    pub external_cas: BTreeMap<String, Vec<String>>,
    /// Credentials referenced by this node's rules, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub credentials: BTreeMap<String, CredentialEntry>,
    /// Hex SHA-256 digests of revoked syscall profiles.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub revoked_profiles: BTreeSet<String>,
    /// The number of site modules. A node rejects a bundle that has fewer, and so does a release that predates them,
    /// because it does not know this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site_module_count: Option<NonZeroUsize>,
    /// The site modules, which a bundle stores as files. Change them with [`NodeData::set_site_modules`].
    #[serde(skip)]
    pub site_modules: SiteSources,
    /// The workload that this data is restricted to, for a dedicated supervisor, or `None` for the whole node.
    ///
    /// Stored in the bundle manifest.
    #[serde(skip)]
    pub only: Option<String>,
}

impl NodeData {
    /// Replaces the site modules.
    pub fn set_site_modules(&mut self, modules: SiteSources) {
        self.site_module_count = NonZeroUsize::new(modules.len());
        self.site_modules = modules;
    }

    /// Returns the credentials that a workload's rules reference, by name.
    pub fn credentials_of(&self, workload: &str) -> BTreeMap<&str, &CredentialEntry> {
        let tables = self.subjects(workload).filter_map(|subject| self.egress.get(subject));
        let named = tables.flat_map(Egress::rules).map(|rule| &rule.credential);

        let targets = self.subjects(workload).filter_map(|subject| self.targets.get(subject));
        let additional = targets.flat_map(BTreeMap::values).flatten().flat_map(EgressTarget::additional_credentials);

        let declared = named.chain(additional).filter_map(|name| self.credentials.get_key_value(name));
        declared.map(|(name, entry)| (name.as_str(), entry)).collect()
    }

    /// Returns the IDs of the rules of all tenants.
    pub fn rule_ids(&self) -> BTreeSet<&str> {
        let tables = || self.egress.values().flat_map(Egress::tables).map(|(table, _is_udp)| table);
        let to_hosts = tables().flat_map(Egress::rules);
        let to_groups = tables().flat_map(|table| table.groups.values()).flatten();
        let inbound = self.ingress.values().flat_map(BTreeMap::values).flat_map(IngressPort::rules);

        to_hosts.chain(to_groups).chain(inbound).map(|rule| rule.id.as_str()).collect()
    }

    /// Adds a separately compiled part of the same node's data.
    ///
    /// An entry replaces one with the same key, so parts must not share a subject, or a tenant that has `peers`.
    pub fn merge(&mut self, part: Self) {
        // Exhaustive, so that a new table cannot be forgotten.
        #[rustfmt::skip]
        let Self {
            egress, ingress, targets, workloads, pods, tenants, peers, external_cas, credentials, revoked_profiles,
            schema: _, node: _, trust_domain: _, only: _, site_module_count: _, site_modules: _,
        } = part;

        self.egress.extend(egress);
        self.ingress.extend(ingress);
        self.targets.extend(targets);
        self.workloads.extend(workloads);
        self.pods.extend(pods);
        self.tenants.extend(tenants);
        self.peers.extend(peers);
        self.external_cas.extend(external_cas);
        self.credentials.extend(credentials);
        self.revoked_profiles.extend(revoked_profiles);
    }

    /// Restricts the data to one workload's rules and the credentials they reference, for a dedicated supervisor.
    #[must_use]
    pub fn restrict_to(mut self, workload: &str) -> Self {
        let mut subjects: BTreeSet<String> = self.subjects(workload).map(str::to_owned).collect();
        self.pods.retain(|key, _| subjects.contains(crate::input::without_pod(key)));
        subjects.extend(self.pods.values().flat_map(|pod| &pod.groups).cloned());

        self.only = Some(self.full_name(workload).unwrap_or_else(|| workload.to_owned()));
        self.egress.retain(|subject, _| subjects.contains(subject));
        self.ingress.retain(|subject, _| subjects.contains(subject));
        self.targets.retain(|subject, _| subjects.contains(subject));
        self.workloads.retain(|key, _| subjects.contains(key));
        self.tenants.retain(|tenant, _| self.workloads.values().any(|entry| entry.tenant == *tenant));

        let callers = self.ingress.values().flat_map(BTreeMap::values).flat_map(|port| port.groups.keys());
        let groups = self.egress.values().flat_map(|table| table.groups.keys()).chain(callers).collect();
        self.peers.retain(|tenant, _| self.workloads.values().any(|entry| entry.tenant == *tenant));
        for peers in self.peers.values_mut() {
            peers.retain(&groups);
        }

        let rules = self.egress.values().flat_map(Egress::rules);
        let targets = self.targets.values().flat_map(BTreeMap::values).flatten();
        let mut used: BTreeSet<&String> = rules.map(|rule| &rule.credential).collect();
        used.extend(targets.flat_map(EgressTarget::additional_credentials));

        self.credentials.retain(|name, _| used.contains(name));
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
    /// IDs of the groups whose rules apply to the workload.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// Ports by name at compile time. Used only for queries and warnings, never for decisions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, PortEntry>,
    /// A few of the workload's rules that do not fit their callee. Used only for hints.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mismatches: Vec<RuleMismatch>,
}

/// The compiler's warning about a rule whose callee is not in the workload table, or has no suitable port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RuleMismatch {
    /// Rule ID from the rules file.
    pub rule: String,
    /// The callee, as `tenant/name`.
    pub callee: String,
    /// The text of the warning.
    pub warning: String,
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
