//! Validated descriptions of endpoints and their workloads.
//!
//! ```text
//!   endpoints.yaml, placements.yaml --read--\
//!                                            >--> Endpoint { Workload { Port .. }, Guest, Limits .. }
//!   control protocol (the supervisor) ------/               '--- visible to rules
//! ```
//!
//! Validation lives with each type, so that files and control messages share it. Diagnostics carry
//! a line and column for a file, and a field name for a message.
//!
//! `endpoints.yaml` configures a node without novalet, and `placements.yaml` configures the
//! reference node agent. The compiler accepts either.

#![warn(missing_docs)]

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
    Backend, DEFAULT_DRAIN_TIMEOUT, DRAIN_TIMEOUT_RANGE_MS, Dependency, Endpoint, Guest, MAX_CREDENTIALS,
    MAX_DEPENDENCIES, State, parse_boot_token, parse_credential_name, parse_dependency_ip, parse_other_pod_ip,
    parse_pod_ip,
};
pub use self::env::PLACEHOLDER;
pub use self::health::{HealthCheck, HealthPlan};
pub use self::limits::Limits;
pub use self::port::{MAX_PORTS, Port, PortTarget, PortTls, parse_certificate_name, parse_socket_file};
pub use self::proxies::{MAX_TRUSTED_PROXIES, ProxyPeer, TrustedProxy};
pub use self::read::labels as read_labels;
pub use self::socket::SocketSelection;
pub use self::workload::{Workload, parse_workload_id, spiffe_id, tenant_of};
pub use crate::protocol::{Mode, Protocol};
use nova_daemon::report::Report;

use crate::yaml::{Position, Reader};

/// Trust domain of the development identity source, and the default when a file names none.
///
/// In a bundle it stands for the node's own trust domain, since no other party can own an
/// `.invalid` name.
pub const DEV_TRUST_DOMAIN: &str = "dev.invalid";
/// Maximum number of endpoints in a table.
pub const MAX_ENDPOINTS: usize = 20_000;

/// A validated endpoints or placements file.
#[derive(Debug, Clone, PartialEq)]
pub struct Table {
    /// Trust domain of the workloads' SPIFFE IDs.
    pub trust_domain: String,
    /// Endpoints in file order.
    pub endpoints: Vec<Placement>,
}

/// One entry of a [`Table`]: an endpoint, its node and its guest.
#[derive(Debug, Clone, PartialEq)]
pub struct Placement {
    /// The endpoint, without a guest.
    pub endpoint: Endpoint<()>,
    /// The node that it runs on. `None` means the node that reads the file.
    pub node: Option<String>,
    /// How the guest is reached. `None` if the node agent starts it.
    pub backend: Option<Backend>,
    /// The token that the guest receives at boot. `None` if the node agent generates it.
    pub boot_token: Option<BootToken>,
    /// Whether the endpoint has a dedicated supervisor.
    pub dedicated: bool,
    /// Launch parameters for the node agent.
    pub launch: Option<Launch>,
    /// The Unix socket settings of an app that runs as a container.
    pub socket: SocketSelection,
    /// Position in the file.
    pub position: Position,
}

/// Parameters with which the node agent starts a placement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Launch {
    /// Image name. `None` selects the lab's built-in image.
    pub image: Option<String>,
    /// Command and arguments.
    pub command: Vec<String>,
    /// Memory size of the microVM, in MiB.
    pub memory_mib: u32,
    /// Additional environment variables for the app.
    pub env: BTreeMap<String, String>,
    /// Whether the app is an externally managed container on the node's kernel rather than a
    /// microVM.
    pub is_container: bool,
}

/// Parses an endpoints or placements file.
///
/// # Errors
/// Returns every diagnostic for the file, each with its position and remedy.
pub fn parse(file: &str, text: &str) -> Result<Table, Report> {
    parse_with_trust_domain(file, text, DEV_TRUST_DOMAIN)
}

/// Like [`parse`], but uses `trust_domain` if the file names none.
///
/// # Errors
/// Returns every diagnostic for the file, each with its position and remedy.
pub fn parse_with_trust_domain(file: &str, text: &str, trust_domain: &str) -> Result<Table, Report> {
    let (table, report) = parse_all(file, text, trust_domain);
    report.into_result().map(|()| table)
}

/// Parses the valid parts of a file and reports diagnostics for the rest.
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
        let parse_domain =
            |text: &str| SpiffeId::new(format!("spiffe://{text}/x")).map(|id| id.trust_domain().to_owned());
        if let Some(domain) = reader.parse_with(node, "trust_domain", "use a name like prod.example", parse_domain) {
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

/// Returns whether `text` is a valid name for a credential, owner, external CA or proxy: 1 to 63 of
/// `a-z`, `0-9` and `-`.
pub fn is_plain_name(text: &str) -> bool {
    let is_valid_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=63).contains(&text.len()) && text.bytes().all(is_valid_byte)
}
