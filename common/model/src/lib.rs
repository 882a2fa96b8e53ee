//! Endpoints and the workloads that they run, as validated values.
//!
//! ```text
//!   endpoints.yaml, placements.yaml --read--\
//!                                            >--> Endpoint { Workload { Port .. }, Guest, Limits .. }
//!   control protocol (the supervisor) ------/               '--- what rules see
//! ```
//!
//! Each rule about a value stands with its type, and whoever reads one calls it there: a file tells line and column of a mistake,
//! a message the field. `endpoints.yaml` is for a node without novalet, `placements.yaml` for the reference novalet, and the compiler
//! reads either.

mod check;
mod endpoint;
mod env;
mod health;
pub mod host;
mod limits;
mod port;
pub mod protocol;
mod proxies;
mod read;
mod settings;
mod socket;
mod workload;
pub mod yaml;

use std::collections::BTreeMap;

use nova_proto::ids::{BootToken, SpiffeId};

pub use self::endpoint::{
    Backend, DEFAULT_DRAIN_TIMEOUT, DRAIN_TIMEOUT_RANGE_MS, Dependency, Endpoint, Guest, MAX_CREDENTIALS, MAX_DEPENDENCIES, State,
    parse_boot_token, parse_credential_name, parse_dependency_ip, parse_other_pod_ip, parse_pod_ip,
};
pub use self::env::PLACEHOLDER;
pub use self::health::{HealthCheck, HealthPlan};
pub use self::limits::Limits;
pub use self::port::{MAX_PORTS, Port, PortTarget, PortTls, parse_certificate_name, parse_socket_file};
pub use self::proxies::{MAX_TRUSTED_PROXIES, ProxyPeer, TrustedProxy};
pub use self::read::labels as read_labels;
pub use self::socket::SocketSelection;
pub use self::workload::{Workload, spiffe_id, tenant_of, parse_workload_id};
pub use crate::protocol::{Mode, Protocol};
use nova_daemon::report::Report;

use crate::yaml::{Position, Reader};

/// Trust domain of the dev identity source. In a bundle it stands for the node's own, since nobody else can have it: it is
/// written there when a file names none.
pub const DEV_TRUST_DOMAIN: &str = "dev.invalid";
/// Most endpoints of a table.
pub const MAX_ENDPOINTS: usize = 20_000;

/// A validated table.
#[derive(Debug, Clone, PartialEq)]
pub struct Table {
    /// Trust domain of the workloads' identities.
    pub trust_domain: String,
    /// Endpoints in the order of the file.
    pub endpoints: Vec<Placement>,
}

/// One row of a table: an endpoint, and what the file says of its guest and its place.
#[derive(Debug, Clone, PartialEq)]
pub struct Placement {
    /// What shall be served.
    pub endpoint: Endpoint<()>,
    /// The node it runs on; absent: the node the file is for.
    pub node: Option<String>,
    /// Where the guest is; absent when the node agent starts it.
    pub backend: Option<Backend>,
    /// What the guest is given at boot; absent when the node agent makes it.
    pub boot_token: Option<BootToken>,
    /// Whether it has a supervisor of its own.
    pub dedicated: bool,
    /// What the reference node agent starts.
    pub launch: Option<Launch>,
    /// Which socket on the node its app serves on, if it is a container.
    pub socket: SocketSelection,
    /// Where it stands in its file.
    pub position: Position,
}

/// What the reference node agent starts for a placement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Launch {
    /// Image name; absent: the lab's own.
    pub image: Option<String>,
    /// Command and arguments.
    pub command: Vec<String>,
    /// Memory of the microVM.
    pub memory_mib: u32,
    /// Extra environment of the app.
    pub env: BTreeMap<String, String>,
    /// Whether it is a container of the node's own kernel, which somebody else runs.
    pub is_container: bool,
}

/// Parses a table.
///
/// # Errors
/// Every mistake of the file with its place and remedy.
pub fn parse(file: &str, text: &str) -> Result<Table, Report> {
    parse_with_trust_domain(file, text, DEV_TRUST_DOMAIN)
}

/// As [`parse`], for a node whose own trust domain is known: it counts where the file names none.
///
/// # Errors
/// Every mistake of the file with its place and remedy.
pub fn parse_with_trust_domain(file: &str, text: &str, trust_domain: &str) -> Result<Table, Report> {
    let (table, report) = parse_all(file, text, trust_domain);
    report.into_result().map(|()| table)
}

/// Parses what can be parsed, and says what is wrong with the rest.
pub fn parse_all(file: &str, text: &str, trust_domain: &str) -> (Table, Report) {
    let mut report = Report::default();
    let mut table = Table { trust_domain: trust_domain.to_owned(), endpoints: Vec::new() };
    if let Some(root) = yaml::parse(file, text, &mut report) {
        let mut reader = Reader { file, subject: String::new(), report: &mut report };
        read_root(&mut reader, &root, &mut table);
        check::table(&mut reader, &table);
    }
    report.sort();
    (table, report)
}

fn read_root(reader: &mut Reader<'_>, root: &yaml::Node, table: &mut Table) {
    let Some(map) = reader.map(root, "the file", &["trust_domain", "endpoints", "socket_policies"]) else { return };
    if let Some(node) = map.get("trust_domain") {
        let parse_domain = |text: &str| SpiffeId::new(format!("spiffe://{text}/x")).map(|id| id.trust_domain().to_owned());
        if let Some(domain) = reader.parse_with(node, "trust_domain", "write a name like prod.example", parse_domain) {
            table.trust_domain = domain;
        }
    }
    let Some(list) = reader.require(&map, "endpoints", "[]") else { return };
    for node in reader.list(list, "endpoints", MAX_ENDPOINTS) {
        reader.subject = String::new();
        table.endpoints.extend(read::placement(reader, node, &table.trust_domain));
    }
    reader.subject = String::new();
    let policies = read::socket_policies(reader, &map);
    for placement in &mut table.endpoints {
        placement.socket.policy = policies.select(&placement.endpoint.workload.id);
    }
}

/// Whether this is a plain name: of a credential, its owner, an external CA or a proxy.
#[must_use]
pub fn is_plain_name(text: &str) -> bool {
    let is_valid_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=63).contains(&text.len()) && text.bytes().all(is_valid_byte)
}
