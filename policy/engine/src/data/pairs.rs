//! Rule lookup tables: egress by subject, and ingress by subject and port.

use std::collections::BTreeMap;

use ipnet::IpNet;
use nova_model::host::{Host, HostKind};
use serde::{Deserialize, Serialize};

use super::ANY_HOST;
use crate::condition::RuleEntry;
use crate::input::OrdinaryPod;

/// The egress rules of one workload or group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Egress {
    /// Rules by `host:port`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exact: BTreeMap<String, Vec<RuleEntry>>,
    /// Rules by group of callees.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub groups: BTreeMap<String, Vec<RuleEntry>>,
    /// Rules for wildcard hosts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub suffix: Vec<SuffixEntry>,
    /// Rules for any public host, by port.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub public: BTreeMap<u16, Vec<RuleEntry>>,
    /// Rules for address ranges. These match only IP literals.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cidr: Vec<EgressCidr>,
    /// Rules for ICMP destinations.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub icmp: Vec<IcmpRange>,
    /// Rules that add TLS, and are not in force. Rego does not read them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub inactive_tls: Vec<InactiveTlsRule>,
    /// Rules for UDP, in `exact`, `suffix` and `cidr` tables of their own. Releases without UDP reject this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub udp: Option<Box<Egress>>,
}

impl Egress {
    /// Returns the TCP and the UDP tables, each with whether it is for UDP.
    pub fn tables(&self) -> impl Iterator<Item = (&Self, bool)> {
        std::iter::once((self, false)).chain(self.udp.as_deref().map(|udp| (udp, true)))
    }

    /// Returns the TCP and ICMP rules, except those for groups, in unspecified order.
    pub fn rules(&self) -> impl Iterator<Item = &RuleEntry> {
        // Exhaustive, so that a new table cannot be forgotten.
        let Self { exact, suffix, public, cidr, icmp, groups: _, inactive_tls: _, udp: _ } = self;

        let suffix = suffix.iter().map(|entry| &entry.rules);
        let cidr = cidr.iter().map(|entry| &entry.rules);
        let icmp = icmp.iter().map(|entry| &entry.rules);
        exact.values().chain(public.values()).chain(suffix).chain(cidr).chain(icmp).flatten()
    }
}

/// A rule that adds TLS and is not in force, for example because its credential was revoked. It grants nothing, but the
/// app still sends plaintext to its destination, which no other rule may then forward as it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InactiveTlsRule {
    /// Rule ID from the rules file.
    pub id: String,
    /// An exact host name, a wildcard starting with `*.`, or [`ANY_HOST`].
    pub host: String,
    /// Destination port.
    pub port: u16,
}

impl InactiveTlsRule {
    pub(super) fn covers_host(&self, host: &Host) -> bool {
        match self.host.strip_prefix('*') {
            _ if self.host == ANY_HOST => host.kind() == HostKind::Public,
            Some(suffix) => host.as_str().ends_with(suffix),
            None => host.as_str() == self.host,
        }
    }
}

/// The rules for ICMP to one address range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IcmpRange {
    /// Destination address range.
    pub cidr: IpNet,
    /// Rules in rank order.
    pub rules: Vec<RuleEntry>,
}

/// The rules for a wildcard destination such as `*.example.com:443`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SuffixEntry {
    /// Domain suffix, including the leading dot.
    pub suffix: String,
    /// Destination port.
    pub port: u16,
    /// Rules in rank order.
    pub rules: Vec<RuleEntry>,
}

/// The rules for one destination address range and port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EgressCidr {
    /// Destination address range.
    pub cidr: IpNet,
    /// Destination port.
    pub port: u16,
    /// Rules in rank order.
    pub rules: Vec<RuleEntry>,
}

/// The ingress rules of one workload port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct IngressPort {
    /// Rules by SPIFFE ID in the local trust domain.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub peer: BTreeMap<String, Vec<RuleEntry>>,
    /// Rules by group of callers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub groups: BTreeMap<String, Vec<RuleEntry>>,
    /// Rules for every workload of a tenant, by the prefix of their IDs: `spiffe://DOMAIN/t/TENANT/w/`. Exactly one path
    /// segment must follow it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tenants: BTreeMap<String, Vec<RuleEntry>>,
    /// Rules for external peers, by CA name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub external: BTreeMap<String, ExternalPeers>,
    /// Rules by source address range, for clients without a certificate.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cidr: Vec<IngressCidr>,
    /// Rules for pods outside nova, which have no certificate either.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pods: Vec<IngressPods>,
    /// Rules by token issuer. Only for ports that do not require a client certificate.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub jwt: BTreeMap<String, Vec<RuleEntry>>,
}

impl IngressPort {
    /// Returns whether the port has a rule for workloads of the local trust domain.
    pub fn admits_workloads(&self) -> bool {
        let Self { peer, groups, tenants, external: _, cidr: _, pods: _, jwt: _ } = self;
        !peer.is_empty() || !groups.is_empty() || !tenants.is_empty()
    }

    /// Returns all rules, in unspecified order.
    pub fn rules(&self) -> impl Iterator<Item = &RuleEntry> {
        let Self { peer, groups, tenants, external, cidr, pods, jwt } = self;

        let cidr = cidr.iter().map(|entry| &entry.rules);
        let pods = pods.iter().map(|entry| &entry.rules);
        let workloads = peer.values().chain(groups.values()).chain(tenants.values());
        let lists = workloads.chain(jwt.values()).chain(cidr).chain(pods);
        lists.flatten().chain(external.values().flat_map(ExternalPeers::rules))
    }
}

/// Returns a SPIFFE ID without its last path segment, which is its key in [`IngressPort::tenants`].
pub(crate) fn caller_prefix(id: &str) -> Option<&str> {
    let (_, name) = id.rsplit_once('/')?;
    if name.is_empty() { None } else { id.strip_suffix(name) }
}

/// The rules for peers authenticated by one external CA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ExternalPeers {
    /// Rules by URI SAN.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exact: BTreeMap<String, Vec<RuleEntry>>,
    /// Rules by URI SAN prefix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prefix: Vec<PrefixEntry>,
    /// Rules by DNS SAN.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub dns: BTreeMap<String, Vec<RuleEntry>>,
    /// Rules by DNS SAN suffix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dns_suffix: Vec<DnsSuffix>,
    /// Rules by subject common name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub cn: BTreeMap<String, Vec<RuleEntry>>,
}

impl ExternalPeers {
    fn rules(&self) -> impl Iterator<Item = &RuleEntry> {
        let Self { exact, prefix, dns, dns_suffix, cn } = self;

        let prefix = prefix.iter().map(|entry| &entry.rules);
        let dns_suffix = dns_suffix.iter().map(|entry| &entry.rules);
        exact.values().chain(dns.values()).chain(cn.values()).chain(prefix).chain(dns_suffix).flatten()
    }
}

/// The rules for a wildcard peer name such as `*.partner.example`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DnsSuffix {
    /// Domain suffix, including the leading dot.
    pub suffix: String,
    /// Rules in rank order.
    pub rules: Vec<RuleEntry>,
}

/// The rules for peers whose URI SAN starts with a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PrefixEntry {
    /// URI prefix, ending in `/`.
    pub prefix: String,
    /// Rules in rank order.
    pub rules: Vec<RuleEntry>,
}

/// The rules for one source address range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IngressCidr {
    /// Range that must contain the caller's address.
    pub cidr: IpNet,
    /// Rules in rank order.
    pub rules: Vec<RuleEntry>,
}

/// The rules for one selector of pods outside nova.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IngressPods {
    /// The namespace and the labels that a pod must have.
    pub selector: OrdinaryPod,
    /// Rules in rank order.
    pub rules: Vec<RuleEntry>,
}
