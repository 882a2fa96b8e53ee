//! Rules as people write them: one row says who may talk to whom, and is compiled into both directions.

mod check;
mod credentials;
mod destination;
mod legal;
mod names;
mod parse;
mod requests;
mod schema;
mod source;

pub(crate) use check::is_foreign_uri;
pub(crate) use legal::incompatibility;
pub use legal::{CallerKind, PORT_SUPPORT, PortSupport};
pub use schema::schema;

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use nova_daemon::report::Report;
use nova_engine::condition::RuleEntry;
use nova_engine::data::{CredentialEntry, UpstreamTls};
use nova_model::host::Host;
use nova_model::yaml::Position;
use nova_proto::ids::{PortName, SpiffeId, TenantId, WorkloadId};

/// Most rules of a file.
pub const MAX_RULES: usize = 100_000;

/// A validated rules file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuleSet {
    /// Name of the file, for messages.
    pub file: String,
    /// Rules in the order of the file, which is their rank.
    pub rules: Vec<Rule>,
    /// CAs of peers and servers outside.
    pub external_cas: Vec<ExternalCa>,
    /// Credentials that rules may name.
    pub credentials: BTreeMap<String, CredentialEntry>,
    /// SHA-256 of profiles of system calls that no node accepts any more, hex.
    pub revoked_profiles: BTreeSet<String>,
}

/// One rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The tenant both sides belong to.
    pub tenant: TenantId,
    /// Who calls.
    pub from: Source,
    /// Who is called.
    pub to: Destination,
    /// Its id, conditions, credential and mode, as they are compiled; but for its rank.
    pub entry: RuleEntry,
    /// The requests are gRPC calls: written as `grpc`, kept as `http`.
    pub grpc: bool,
    /// TLS towards an external host.
    pub tls: UpstreamTls,
    /// The app's own TLS is terminated by the supervisor.
    pub intercept: bool,
    /// A ClientHello without a server name is accepted.
    pub sni_optional: bool,
    /// Where it stands.
    pub position: Position,
}

/// Who calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// One workload.
    Workload(WorkloadId),
    /// Every workload of the tenant with all these labels.
    Labels(BTreeMap<String, String>),
    /// Certificates of an external CA.
    External {
        /// Name of the CA.
        ca: String,
        /// Which of them.
        name: PeerPattern,
    },
    /// Whoever comes from here; on ports without client certificates.
    Range(IpNet),
    /// Whoever brings the token that the rule asks for, of this issuer; on ports without client certificates.
    Token(String),
}

/// Which certificates of an external CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerPattern {
    /// By SPIFFE ID.
    Uri(UriPattern),
    /// By DNS name.
    Dns(HostPattern),
    /// By common name, exactly.
    CommonName(String),
}

/// Who is called.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Destination {
    /// A port of one workload.
    Workload {
        /// The workload.
        workload: WorkloadId,
        /// Its port.
        port: PortName,
    },
    /// A port of every workload of the tenant with all these labels.
    Labels {
        /// The labels.
        labels: BTreeMap<String, String>,
        /// The port.
        port: PortName,
    },
    /// A host outside.
    External {
        /// Exact name or suffix.
        host: HostPattern,
        /// Port.
        port: u16,
        /// External CA that must have signed the server.
        ca: Option<String>,
        /// Private ranges the name may resolve to.
        addresses: Vec<IpNet>,
        /// Parent proxy to go through, by its name in the supervisor's configuration.
        via: Option<String>,
    },
    /// Addresses to ping.
    Icmp {
        /// The range.
        cidr: IpNet,
    },
    /// Address literals.
    Cidr {
        /// The range.
        cidr: IpNet,
        /// Port.
        port: u16,
    },
}

/// An external host or a family of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostPattern {
    /// This name.
    Exact(Host),
    /// Every name that ends in this suffix, which starts with a dot.
    Suffix(String),
}

/// Identities of an external CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UriPattern {
    /// This one.
    Exact(SpiffeId),
    /// Every one below; ends in `/`.
    Prefix(String),
}

/// A CA outside our trust domain. It travels in the bundle, so that a rule and its CA change together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalCa {
    /// Its name.
    pub name: String,
    /// Certificates in DER.
    pub certificates: Vec<Vec<u8>>,
    /// Where it stands.
    pub position: Position,
}

/// Reads the PEM files that a rules file names. Kept out of the parser, which touches no disk.
pub type PemLoader<'a> = &'a dyn Fn(&str) -> std::io::Result<Vec<u8>>;

/// Parses a rules file. What it says about workloads is checked by [`crate::compile`].
///
/// # Errors
/// Every mistake of the file with line, rule id and remedy.
pub fn parse(file: &str, text: &str, lab: bool, load: PemLoader<'_>) -> Result<RuleSet, Report> {
    let (rules, report) = parse_all(file, text, lab, load);
    report.into_result().map(|()| rules)
}

/// Parses what can be parsed, and says what is wrong with the rest.
pub(crate) fn parse_all(file: &str, text: &str, lab: bool, load: PemLoader<'_>) -> (RuleSet, Report) {
    let mut report = Report::default();
    let rules = parse::file(file, text, lab, load, &mut report);
    report.sort();
    (rules, report)
}

#[cfg(test)]
mod schema_tests;
#[cfg(test)]
mod tests;
