//! Validated descriptions of endpoints and their workloads.
//!
//! ```text
//!   endpoints.yaml, placements.yaml --\
//!   controller assignments ------------+--> spec::PodSpec --Validator--> Placement
//!   the agent's stored state ---------/
//! ```
//!
//! The parsers of individual values live with their types, so that the supervisor can apply them to control messages
//! too. Errors carry a line and column for a file, and a field name otherwise.
//!
//! `endpoints.yaml` configures a node without a node agent, and `placements.yaml` configures `nova-agent`. The compiler
//! accepts either.

#![warn(missing_docs)]

mod endpoint;
mod env;
mod error;
mod health;
pub mod host;
mod launch;
mod limits;
mod listed;
mod loopback;
mod port;
mod probe;
pub mod protocol;
mod proxies;
mod read;
pub mod service_account;
mod settings;
pub mod spec;
pub mod ssrf_guard;
mod tenant;
mod workload;
pub mod yaml;

use std::collections::BTreeMap;

use nova_daemon::report::Report;
use nova_proto::ids::BootToken;
use nova_proto::uds::Volume;

pub use self::endpoint::{
    Backend, DEFAULT_DRAIN_TIMEOUT, DRAIN_TIMEOUT_RANGE_MS, Dependency, Endpoint, Guest, MAX_CREDENTIALS,
    MAX_DEPENDENCIES, State, parse_boot_token, parse_credential_name, parse_dependency_ip, parse_other_pod_ip,
    parse_pod_ip,
};
pub use self::env::{PLACEHOLDER, classify_secret, is_placeholder_for};
pub use self::error::ValueError;
pub use self::health::{HealthCheck, HealthPlan};
pub use self::launch::{
    ImageLaunch, Launch, MIN_CONTAINER_MEMORY_MIB, Mount, MountSource, RestartPolicy, parse_capability, parse_signal,
    parse_volume_name,
};
pub use self::limits::{
    Limits, MaxConnectionsError, RESERVED_RELAY_CONNECTIONS, check_max_connections, parse_max_connections,
};
pub use self::listed::{ListedPods, PodAddresses};
pub use self::loopback::LoopbackMap;
pub use self::port::{
    MAX_PORTS, Port, PortTarget, PortTls, parse_certificate_name, parse_listen_addr, parse_socket_file,
};
pub use self::probe::{MAX_PROBE_SECONDS, MAX_PROBES, PROBE_PORT, Probe, ProbeKind};
pub use self::proxies::{MAX_TRUSTED_PROXIES, ProxyPeer, TrustedProxy, TrustedProxyError, ingress_controller_headers};
pub use self::read::read_labels;
pub use self::tenant::{Ceiling, CeilingEntry, CeilingTarget, TenantSettings};
pub use self::workload::{
    DedicatedWorkload, Workload, WorkloadRef, parse_trust_domain, parse_workload_id, spiffe_id, spiffe_id_prefix,
    tenant_of,
};
pub use crate::protocol::{Mode, Protocol};

use crate::spec::PodSpec;
use crate::yaml::{Position, Reader};

/// Trust domain of the development identity source, and the default when a file names none.
///
/// In a bundle it stands for the node's own trust domain, since no other party can own an `.invalid` name.
pub const DEV_TRUST_DOMAIN: &str = "dev.invalid";
/// Maximum number of endpoints in one file.
pub const MAX_ENDPOINTS: usize = 100_000;

/// A validated endpoints or placements file.
#[derive(Debug, Clone, PartialEq)]
pub struct Table {
    /// Trust domain of the workloads' SPIFFE IDs.
    pub trust_domain: String,
    /// Endpoints in file order.
    pub endpoints: Vec<Placement>,
    /// The tenants that have settings, by name. Only the policy compiler uses them.
    pub tenants: BTreeMap<String, TenantSettings>,
    /// Whether each running pod has its own entry, so that label selectors match no other pod. Otherwise a pod without
    /// one has the labels that the workload's entries for its node share.
    pub lists_every_pod: bool,
}

impl Table {
    /// Creates a table without tenant settings.
    pub fn new(trust_domain: impl Into<String>, endpoints: Vec<Placement>) -> Self {
        Self { trust_domain: trust_domain.into(), endpoints, tenants: BTreeMap::new(), lists_every_pod: false }
    }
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
    /// Position in the file. Line 0 means that the source is not a file.
    pub position: Position,
    /// The spec that this entry was validated from.
    pub spec: PodSpec,
}

/// The inputs that determine which socket a pod's app serves on. `nova_proto::uds` resolves them to a path.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SocketSelection {
    /// The socket that the pod itself requests, as `<volume>/<file>`.
    pub requested: Option<String>,
    /// The pod's volumes. Empty if unknown.
    pub volumes: Vec<Volume>,
    /// The name and the requested socket of the policy that applies to the workload.
    pub policy: Option<(String, String)>,
}

/// Parses an endpoints or placements file. On failure, returns every diagnostic with its position and remedy.
pub fn parse(file: &str, text: &str) -> Result<Table, Report> {
    parse_with_trust_domain(file, text, DEV_TRUST_DOMAIN)
}

/// Like [`parse`], but uses `trust_domain` if the file names none.
pub fn parse_with_trust_domain(file: &str, text: &str, trust_domain: &str) -> Result<Table, Report> {
    let (table, report) = parse_all(file, text, trust_domain);
    report.into_result().map(|()| table)
}

/// Parses the valid rows of a file and reports diagnostics for the rest. If the file as a whole is invalid, the table is
/// empty and the report is not.
///
/// Whether a row is kept depends on that row alone, so no row can displace another. Rows that share a pod UID, an
/// address or a CID are reported and all kept. To run pods, use [`parse`].
pub fn parse_all(file: &str, text: &str, trust_domain: &str) -> (Table, Report) {
    let mut report = Report::default();
    let mut table = Table::new(trust_domain, Vec::new());
    if let Some(root) = yaml::parse(file, text, &mut report) {
        let mut reader = Reader { file, subject: String::new(), report: &mut report };
        read::table(&mut reader, &root, &mut table);
    }

    report.sort();
    (table, report)
}

/// Parses the YAML of a table. Returns `None` if an error in its structure makes all rows unusable.
pub fn parse_document(text: &str) -> Option<yaml::Node> {
    let mut report = Report::default();
    let root = yaml::parse("", text, &mut report)?;

    read::top_level(&mut Reader { file: "", subject: String::new(), report: &mut report }, &root)?;
    Some(root)
}

/// Returns the valid rows of a document, as [`parse_all`] does for its text.
pub fn read_valid_rows(root: &yaml::Node, trust_domain: &str) -> Table {
    let mut table = Table::new(trust_domain, Vec::new());
    let mut reader = Reader { file: "", subject: String::new(), report: &mut Report::default() };
    read::table(&mut reader, root, &mut table);
    table
}

/// Returns whether `text` is a valid name for a credential, owner, external CA or proxy: 1 to 63 of `a-z`, `0-9` and
/// `-`.
pub fn is_plain_name(text: &str) -> bool {
    let is_valid_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=63).contains(&text.len()) && text.bytes().all(is_valid_byte)
}
