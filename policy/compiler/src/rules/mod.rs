//! The rules file. Each rule allows a caller to reach a destination, and compiles to both an egress and an ingress
//! entry.

mod cache;
mod check;
mod claims;
mod compatibility;
mod credentials;
mod destination;
mod file;
mod matching;
mod names;
mod parse;
pub(crate) mod pattern;
mod proposal;
mod requests;
mod source;
mod tenants;
mod token;

pub(crate) use cache::RuleCache;
pub(crate) use check::is_foreign_uri;
pub(crate) use claims::CaKeys;
pub use compatibility::{CallerKind, PORT_SUPPORT, PortSupport};
pub(crate) use compatibility::{Incompatibility, caller_kind, incompatibility};
pub(crate) use matching::{match_by_key, match_rules, unmatched};
pub(crate) use parse::MAX_REVOKED_PROFILES;
pub use proposal::{Approved, Declaration, ObjectId, ParseObjectIdError, PartialRuleId, Proposal, SourceText};

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use ipnet::IpNet;
use nova_daemon::report::{Diagnostic, Report};
use nova_engine::condition::{Block, RuleEntry};
use nova_engine::data::{AppCredentials, CredentialEntry, Specificity, UpstreamTls};
use nova_engine::input::OrdinaryPod;
use nova_model::host::{Host, HostKind};
use nova_model::yaml::Position;
use nova_proto::ids::{PortName, SpiffeId, TenantId, WorkloadId, WorkloadKey};

use crate::spec::RulesSpec;

/// The value of `workload`, `port` or `external` that matches any.
pub const ANY: &str = "*";
/// Maximum number of rules in one file.
pub const MAX_RULES: usize = 100_000;
/// Maximum size of the certificates of one external CA in bytes, far above any real CA list.
pub const MAX_PEM_BYTES: usize = 1024 * 1024;

/// A validated rules file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuleSet {
    /// Rules in file order. The gate and the compiler recognize an unchanged rule by its address.
    pub rules: Vec<Arc<Rule>>,
    /// Rules that add TLS, and are written but not in force, such as one whose credential is revoked. They grant
    /// nothing, but no other rule may forward the plaintext that was meant for them.
    pub inactive: Vec<Arc<Rule>>,
    /// CAs that authenticate external clients and servers.
    pub external_cas: Vec<ExternalCa>,
    /// Credential definitions that rules can reference, by name.
    pub credentials: BTreeMap<String, CredentialEntry>,
    /// Hex SHA-256 digests of syscall profiles that nodes must no longer accept.
    pub revoked_profiles: BTreeSet<String>,
}

/// Maximum length of a rule's `aliases`.
pub const MAX_ALIASES: usize = 64;
/// Maximum length of a rule's `port_numbers`.
pub(crate) const MAX_PORT_NUMBERS: usize = 64;

/// A validated rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The tenant that owns the rule. Both sides belong to it, unless `peer_tenant` is set.
    pub tenant: TenantId,
    /// The side that belongs to another tenant, if any.
    pub peer_tenant: Option<PeerTenant>,
    /// The callers that the rule matches.
    pub from: Source,
    /// The destination that they may reach.
    pub to: Destination,
    /// The compiled ID, conditions, credential and mode. The rank is assigned later.
    pub entry: RuleEntry,
    /// Whether the rule was written with a `grpc` block, which compiles to `http` conditions.
    pub grpc: bool,
    /// TLS mode for connections to an external host.
    pub tls: UpstreamTls,
    /// Whether the supervisor terminates the app's own TLS.
    pub intercept: bool,
    /// Whether a ClientHello without SNI is accepted.
    pub sni_optional: bool,
    /// Credentials that requests may use besides `entry.credential`, sorted.
    pub additional_credentials: Vec<String>,
    /// Treatment of the credentials that the app itself sends.
    pub app_credentials: AppCredentials,
    /// The numbers that the workload port in `to` may have. `None` allows any.
    pub port_numbers: Option<BTreeSet<u16>>,
    /// The host names that replace the short name of the workload in `to`.
    pub aliases: Option<BTreeSet<String>>,
    /// Ports that `to` selects but to which the rule must not apply. Set by the change gate.
    pub excluded_ports: BTreeSet<(WorkloadKey, PortName)>,
    /// Name of the rules file.
    pub file: Arc<str>,
    /// Position in the rules file.
    pub position: Position,
}

impl Rule {
    /// Returns the tenant in which `from` selects workloads.
    pub fn caller_tenant(&self) -> &TenantId {
        if let Some(PeerTenant::Caller(tenant)) = &self.peer_tenant { tenant } else { &self.tenant }
    }

    /// Returns the tenant in which `to` selects workloads.
    pub fn callee_tenant(&self) -> &TenantId {
        if let Some(PeerTenant::Callee(tenant)) = &self.peer_tenant { tenant } else { &self.tenant }
    }

    /// Returns whether the supervisor adds TLS to an app's plaintext for an external host.
    pub fn adds_tls(&self) -> bool {
        self.tls == UpstreamTls::Originate && matches!(self.to, Destination::External { .. })
    }

    /// Returns the key that orders the rules which allow one call. File order breaks ties.
    pub(crate) fn preference(&self) -> Preference {
        let lacks_credential = self.entry.credential.is_empty();
        let is_tcp_certificate_rule = self.entry.is_tcp_certificate_rule();
        let lacks_addresses = self.to.addresses().is_empty();
        Preference { lacks_credential, is_tcp_certificate_rule, lacks_addresses, host: Reverse(self.to.specificity()) }
    }

    /// Returns the host names of the workload in `to`, apart from `NAME.TENANT.nova`.
    pub(crate) fn callee_aliases(&self) -> Vec<&str> {
        match (&self.aliases, &self.to) {
            (Some(aliases), _) => aliases.iter().map(String::as_str).collect(),
            // A short name always refers to the caller's own tenant.
            (None, Destination::Workload { workload, .. }) if self.peer_tenant.is_none() => vec![workload.as_str()],
            (None, _) => Vec::new(),
        }
    }

    /// Returns a diagnostic at this rule's position.
    pub(crate) fn diagnostic(&self, message: String, remedy: String) -> Diagnostic {
        let Position { line, column } = self.position;
        let subject = format!("rule {}", self.entry.id);
        Diagnostic { file: self.file.to_string(), line, column, subject, message, remedy, code: None }
    }
}

/// The order of the rules that allow one call, whose settings come from the lowest. A rule that can reach more comes
/// first, so that adding a plainer one breaks nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Preference {
    lacks_credential: bool,
    /// Such a rule matches every request, and must not take an injected credential from those of another rule.
    is_tcp_certificate_rule: bool,
    lacks_addresses: bool,
    host: Reverse<Specificity>,
}

/// The other tenant of a rule. A rule grants only its owner's half of a call, so the call needs a rule from each.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum PeerTenant {
    /// `from.tenant`: the rule grants only ingress.
    Caller(TenantId),
    /// `to.tenant`: the rule grants only egress.
    Callee(TenantId),
}

/// The `from` side of a rule.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Source {
    /// A single workload.
    Workload(WorkloadId),
    /// Every pod in the tenant that has all of these labels, of which `workload: "*"` has none.
    Labels(BTreeMap<String, String>),
    /// Clients with a certificate from an external CA.
    External {
        /// Name of an entry in `external_cas`.
        ca: String,
        /// The certificate name to match.
        name: PeerPattern,
    },
    /// The pods outside nova that this selector matches.
    OrdinaryPods(OrdinaryPod),
    /// Any client without a certificate in this address range.
    Range(IpNet),
    /// Any client that presents a matching token from this issuer. Only valid on ports without client certificates.
    Token(String),
}

/// A pattern for the name in a certificate from an external CA.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum PeerPattern {
    /// Matches the SPIFFE ID.
    Uri(UriPattern),
    /// Matches a DNS name.
    Dns(HostPattern),
    /// Matches the common name exactly.
    CommonName(String),
}

/// The `to` side of a rule.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Destination {
    /// A port of one workload.
    Workload {
        /// ID of the callee.
        workload: WorkloadId,
        /// Name of a port that the callee declares.
        port: PortPattern,
    },
    /// A port of every pod in the tenant that has all of these labels.
    Labels {
        /// The label selector.
        labels: BTreeMap<String, String>,
        /// Name of the port on each selected workload.
        port: PortPattern,
    },
    /// An external host, or a host service under its name in `.host.internal`.
    External {
        /// Exact name or suffix.
        host: HostPattern,
        /// Destination port.
        port: u16,
        /// Whether the port is a UDP port.
        udp: bool,
        /// External CA that must have issued the server's certificate.
        ca: Option<String>,
        /// The SPIFFE ID that the server must present instead of its DNS name.
        spiffe_id: Option<SpiffeId>,
        /// Private ranges that the name may resolve to.
        addresses: Vec<IpNet>,
        /// Parent proxy to connect through, by its name in the supervisor's configuration.
        via: Option<String>,
    },
    /// ICMP echo requests.
    Icmp {
        /// Addresses that may be pinged.
        cidr: IpNet,
    },
    /// Connections to literal IP addresses.
    Cidr {
        /// Addresses that may be reached.
        cidr: IpNet,
        /// Destination port.
        port: u16,
        /// Whether the port is a UDP port.
        udp: bool,
    },
}

impl Destination {
    /// Returns whether the destination is a UDP port.
    pub fn is_udp(&self) -> bool {
        matches!(self, Self::External { udp: true, .. } | Self::Cidr { udp: true, .. })
    }

    /// Returns the port, if the destination is one or more workloads.
    pub fn workload_port(&self) -> Option<&PortPattern> {
        match self {
            Self::Workload { port, .. } | Self::Labels { port, .. } => Some(port),
            Self::External { .. } | Self::Cidr { .. } | Self::Icmp { .. } => None,
        }
    }

    /// Returns the TCP port, if the destination is an external host or an address range.
    pub(crate) fn tcp_port(&self) -> Option<u16> {
        match self {
            Self::External { port, udp: false, .. } | Self::Cidr { port, udp: false, .. } => Some(*port),
            _ => None,
        }
    }

    /// Returns the private ranges that an external host may resolve to.
    pub(crate) fn addresses(&self) -> &[IpNet] {
        if let Self::External { addresses, .. } = self { addresses } else { &[] }
    }

    /// Returns the SPIFFE ID by which an external host is verified.
    pub(crate) fn spiffe_id(&self) -> Option<&SpiffeId> {
        if let Self::External { spiffe_id, .. } = self { spiffe_id.as_ref() } else { None }
    }

    pub(crate) fn specificity(&self) -> Specificity {
        match self {
            Self::External { host: HostPattern::Suffix(suffix), .. } => Specificity::Wildcard(suffix.len()),
            _ => Specificity::Exact,
        }
    }

    fn is_host_service(&self) -> bool {
        let Self::External { host: HostPattern::Exact(host), .. } = self else { return false };
        matches!(host.kind(), HostKind::HostService(_))
    }
}

/// The ports of a workload that a rule applies to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum PortPattern {
    /// The port with this name, which each callee must declare.
    Name(PortName),
    /// The port with this name, of those callees that declare one that suits the rule.
    IfDeclared(PortName),
    /// Every declared port that suits the rule.
    Any,
}

impl PortPattern {
    /// Returns the name, unless the pattern matches any.
    pub fn name(&self) -> Option<&PortName> {
        match self {
            Self::Name(name) | Self::IfDeclared(name) => Some(name),
            Self::Any => None,
        }
    }

    /// Returns the name, or `*`.
    pub fn as_str(&self) -> &str {
        self.name().map_or(ANY, PortName::as_str)
    }
}

/// An exact host name or a wildcard.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum HostPattern {
    /// Matches this name only.
    Exact(Host),
    /// Matches every name with this suffix, which starts with a dot. An empty one stands for any public host.
    Suffix(String),
}

impl HostPattern {
    /// Returns whether the pattern stands for any public host.
    pub fn is_any(&self) -> bool {
        matches!(self, Self::Suffix(suffix) if suffix.is_empty())
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(host) => host.fmt(f),
            Self::Suffix(suffix) => write!(f, "*{suffix}"),
        }
    }
}

/// A pattern for SPIFFE IDs issued by an external CA.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum UriPattern {
    /// Matches this ID only.
    Exact(SpiffeId),
    /// Matches every ID with this prefix, which ends in `/`.
    Prefix(String),
}

/// A CA outside our trust domain. It is shipped in the bundle so that a rule and its CA change atomically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalCa {
    /// The name that rules reference.
    pub name: String,
    /// DER-encoded CA certificates.
    pub certificates: Vec<Vec<u8>>,
    /// Position in the rules file.
    pub position: Position,
}

/// A callback that reads the PEM files referenced by a rules file, so that the parser does no I/O.
pub type PemLoader<'a> = &'a dyn Fn(&str) -> std::io::Result<Vec<u8>>;

/// Parses a rules file. References to workloads are checked later, by [`crate::compile`].
pub fn parse(file: &str, text: &str, lab: bool, load: PemLoader<'_>) -> Result<RuleSet, Report> {
    let (rules, report) = parse_all(file, text, lab, load);
    report.into_result().map(|()| rules)
}

/// Parses the valid parts of a rules file and reports diagnostics for the rest.
pub(crate) fn parse_all(file: &str, text: &str, lab: bool, load: PemLoader<'_>) -> (RuleSet, Report) {
    let Proposal { rules, report, .. } = parse_sources(&[SourceText { file, text }], lab, load);
    (rules, report)
}

/// Parses several rules files, in the order of their names. A rule may refer to the objects of any file. If an ID is
/// declared twice, the first valid declaration counts and the other is reported.
pub fn parse_sources(sources: &[SourceText<'_>], lab: bool, load: PemLoader<'_>) -> Proposal {
    parse_available(sources, Report::default(), lab, load)
}

/// Like [`parse_sources`], with one diagnostic in `unreadable` for each further file that could not be read.
pub fn parse_available(sources: &[SourceText<'_>], unreadable: Report, lab: bool, load: PemLoader<'_>) -> Proposal {
    parse_update(sources, unreadable, &Approved::new(), lab, load)
}

/// Like [`parse_available`], but an object belongs to the file of its form in `approved` for as long as that file
/// declares it or cannot be parsed. See [`Gate::approved`](crate::review::Gate::approved).
pub fn parse_update(
    sources: &[SourceText<'_>],
    unreadable: Report,
    approved: &Approved<'_>,
    lab: bool,
    load: PemLoader<'_>,
) -> Proposal {
    let mut sources = sources.to_vec();
    sources.sort_by_key(|source| source.file);
    let mut collector = file::Collector::new(lab, load);
    for source in sources {
        collector.add(source);
    }

    collector.collected.resolve(unreadable, approved)
}

/// Validates `spec` as [`parse()`] does a rules file named `file`. The line of a diagnostic is the number of its rule.
pub fn validate(file: &str, spec: &RulesSpec) -> Result<RuleSet, Report> {
    let specs = BTreeMap::from([(file, spec)]);
    let Proposal { rules, report, .. } = validate_update(&specs, Report::default(), &Approved::new());
    report.into_result().map(|()| rules)
}

/// Like [`parse_update`], for specs by file name.
pub fn validate_update(specs: &BTreeMap<&str, &RulesSpec>, unreadable: Report, approved: &Approved<'_>) -> Proposal {
    let mut collector = file::Collector::new(false, &|_| Err(std::io::ErrorKind::NotFound.into()));
    for (file, spec) in specs {
        collector.add_document(file, Some(&spec.to_document()), Report::default());
    }

    collector.collected.resolve(unreadable, approved)
}

/// Rebuilds objects that were valid before, in the given order. Their references are not checked.
pub fn restore<'a>(declarations: impl IntoIterator<Item = &'a Declaration>) -> Proposal {
    let mut collector = file::Collector::new(true, &|_| Err(std::io::ErrorKind::NotFound.into()));
    for Declaration { file, source, .. } in declarations {
        collector.add(SourceText { file, text: source });
    }
    collector.collected.finish()
}

/// Returns the JSON Schema of rules files: the skeleton in `schema.json`, with the keys that each condition defines.
pub fn schema() -> serde_json::Result<serde_json::Value> {
    let mut schema: serde_json::Value = serde_json::from_str(include_str!("schema.json"))?;
    for (name, block) in [("rule", Block::Rule), ("from", Block::From), ("http", Block::Http)] {
        for key in block.keys() {
            schema["$defs"][name]["properties"][key.name] = (key.schema)();
        }
    }
    Ok(schema)
}

#[cfg(test)]
mod schema_tests;
#[cfg(test)]
mod tests;
