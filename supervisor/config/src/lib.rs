//! `supervisor.toml`, the contract between the network supervisor and the programs that start it.
//!
//! | Type | Purpose |
//! |---|---|
//! | [`Config`] | The validated settings. Each of the supervisor's components receives only its own section |
//! | [`file::ConfigFile`] | The keys as they are written, which generators serialize |
//! | [`PartialConfig`] | An operator's template or overrides, to which an agent adds a `ConfigFile` |
//!
//! [`Config::load`] reports all errors at once. Generic parsing lives in [`nova_daemon::config`].

mod credentials;
mod egress;
pub mod file;
mod host_services;
mod identity;
mod partial;
mod sections;
mod selector;
mod tables;
mod url;
mod value;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::{IpNet, Ipv6Net};
use nova_daemon::audit::LogLimits;
use nova_daemon::config::{self, SandboxConfig};
use nova_daemon::report::Report;
use nova_model::{LoopbackMap, WorkloadRef};
use serde::{Deserialize, Serialize};

pub use credentials::{CredentialConfig, VaultConfig, VaultLogin};
pub use egress::{EgressConfig, ProxyBypass, ProxyConfig, ProxyUrl};
pub use host_services::HostService;
pub use identity::{IdentityConfig, SpireConfig};
pub use partial::{PartialConfig, PartialConfigError};
pub use selector::SelectorTemplate;
pub use url::{ServiceTransport, ServiceUrl};

/// Whether development-only features are allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Rejects every setting that is unsafe outside a lab.
    Production,
    /// Allows the dev identity source and lab exceptions, each with a warning.
    Dev,
}

/// The front end that runs a node. It changes only the advice in error responses and warnings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Deployment {
    /// The package, with any node agent.
    #[default]
    Platform,
    /// The Helm chart.
    Kubernetes,
    /// `nova run`, whose user owns the policy.
    Local,
}

/// The validated contents of `supervisor.toml`.
#[derive(Debug, Clone)]
pub struct Config {
    pub node: NodeConfig,
    pub endpoints: EndpointSource,
    pub policy: PolicyConfig,
    pub identity: IdentityConfig,
    /// Federated trust domains, CRLs and expiry grace periods.
    pub trust: TrustConfig,
    pub guests: GuestConfig,
    /// Unix sockets of apps on the node. If `None`, such apps are not served.
    pub sockets: Option<SocketConfig>,
    pub routes: RouteConfig,
    pub resolver: ResolverConfig,
    /// `[files] poll_interval`.
    pub file_poll_interval: Option<Duration>,
    pub audit: AuditConfig,
    pub admin_socket: PathBuf,
    /// `None` disables the metrics server.
    pub metrics: Option<nova_daemon::config::MetricsConfig>,
    pub sandbox: SandboxConfig,
    /// The private directory in which the instances of a node coordinate.
    pub run_dir: PathBuf,
    /// Address ranges exempt from the SSRF guard in a lab. Empty in production.
    pub lab_destinations: Vec<IpNet>,
    /// Certificates that ports in `tls` mode can reference.
    pub certificates: Vec<CertificateConfig>,
    pub tokens: Vec<TokenConfig>,
    /// The source of credential values. If `None`, this node injects no credentials.
    pub credentials: Option<CredentialConfig>,
    pub egress: EgressConfig,
    pub host_services: Vec<HostService>,
    /// Signing of the per-pod CAs used for TLS interception.
    pub interception: InterceptionConfig,
    /// Additional headers that only the supervisor may set. A trailing `*` matches any suffix.
    pub identity_headers: Vec<String>,
}

impl Config {
    /// Reads and validates a configuration file. The report has every diagnostic, with its position and remedy.
    pub fn load(path: &Path) -> Result<Self, Report> {
        let text = config::read(path)?;
        Self::parse(&text, path)
    }

    /// Validates `text` as the contents of `file`, which is not read. Relative paths are resolved against its
    /// directory.
    pub fn parse(text: &str, file: &Path) -> Result<Self, Report> {
        sections::parse(text, file)
    }
}

/// The `[node]` section.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// The node's ID, which is also the scope of the bundles that it accepts.
    pub id: String,
    pub mode: Mode,
    pub instance: String,
    /// The instance's slot: 0 (A) or 1 (B).
    pub slot: u8,
    /// The only workload that this instance serves. If `None`, it serves all workloads without a dedicated supervisor.
    pub dedicated: Option<WorkloadRef>,
    /// Number of data-plane threads. Defaults to one per core.
    pub workers: usize,
    /// The UID and GID to switch to. Requires starting as root.
    pub run_as: Option<(u32, u32)>,
    pub deployment: Deployment,
}

/// The `[endpoints]` section, which has exactly one of `control` and `file`.
#[derive(Debug, Clone)]
pub enum EndpointSource {
    /// A stream from novalet's Unix socket.
    Control {
        socket: PathBuf,
        /// The UID that novalet must have, checked with `SO_PEERCRED`.
        novalet_uid: u32,
    },
    /// A watched file.
    File { path: PathBuf },
}

/// The `[policy]` section.
#[derive(Debug, Clone)]
pub struct PolicyConfig {
    pub source: BundleSource,
    /// File of verification keys, in the form `{kid: [alg, PEM]}`.
    pub keys: PathBuf,
    /// The key that bundles must be signed with. Defaults to any of `keys`.
    pub key_id: Option<String>,
    /// Directory of the last good bundles.
    pub store: PathBuf,
    /// How long an expired bundle stays in effect, with a warning.
    pub stale_grace: Duration,
    /// The lowest acceptable bundle serial. Prevents rollback even if the store is empty.
    pub min_serial: u64,
}

/// The source of bundles: exactly one of `bundle` and `url`.
#[derive(Debug, Clone)]
pub enum BundleSource {
    /// A watched file.
    File(PathBuf),
    /// A polled bundle server.
    Http(HttpSource),
}

/// Settings for a bundle server.
#[derive(Debug, Clone)]
pub struct HttpSource {
    pub url: ServiceUrl,
    /// PEM file of the CA that issued the server's certificate. Defaults to the system roots.
    pub ca: Option<PathBuf>,
    /// Chain and key files of the certificate that the supervisor presents to the server.
    pub client: Option<(PathBuf, PathBuf)>,
    /// File with a bearer token for the server, which is read for each request.
    pub token_file: Option<PathBuf>,
    /// How long the server may hold a long poll.
    pub poll_wait: Duration,
}

/// The `[identity]` settings that are common to all sources.
#[derive(Debug, Clone)]
pub struct TrustConfig {
    /// The longest SVID lifetime that causes no warning. `None` means no limit.
    pub max_ttl: Option<Duration>,
    pub federated: Vec<FederatedConfig>,
    /// CRL files, or directories of them.
    pub crls: Vec<PathBuf>,
    /// How long a CRL remains usable after its `nextUpdate` time.
    pub crl_grace: Duration,
    /// How long a connection may stay open after its peer's certificate expires.
    pub peer_grace: Duration,
}

/// A federated trust domain.
#[derive(Debug, Clone)]
pub struct FederatedConfig {
    /// The trust domain name, without `spiffe://`.
    pub trust_domain: String,
    /// PEM file of its CA certificates. If `None`, the identity source provides them.
    pub bundle: Option<PathBuf>,
    /// The name that rules use in `external_ca`.
    pub name: String,
}

impl FederatedConfig {
    /// Returns the name that rules use for a trust domain without a configured one.
    pub fn default_name(trust_domain: &str) -> String {
        trust_domain.replace(['.', '_'], "-")
    }
}

/// The `[interception]` section.
#[derive(Debug, Clone)]
pub struct InterceptionConfig {
    /// Chain and key files of the intermediate CA that signs each pod's CA. If `None`, pod CAs are self-signed.
    pub intermediate: Option<(PathBuf, PathBuf)>,
    /// Validity period of a pod's CA.
    pub lifetime: Duration,
    /// PEM file of further certificates that guests should trust.
    pub extra_roots: Option<PathBuf>,
}

/// A `[[certificates]]` entry.
#[derive(Debug, Clone)]
pub struct CertificateConfig {
    /// The name that ports reference.
    pub name: String,
    /// The certificate chain file, leaf first.
    pub chain: PathBuf,
    pub key: PathBuf,
}

/// A `[[tokens]]` entry: a trusted JWT issuer.
#[derive(Debug, Clone)]
pub struct TokenConfig {
    /// The `iss` claim of its tokens, which rules also reference.
    pub issuer: String,
    /// Accepted `aud` values. A token must match at least one.
    pub audiences: Vec<String>,
    pub keys: KeySource,
    pub algorithms: Vec<jsonwebtoken::Algorithm>,
    /// Tolerated clock skew.
    pub leeway: Duration,
    /// Interval at which keys are fetched from a URL.
    pub refresh: Duration,
    /// How long cached keys are used while the URL is unreachable.
    pub max_age: Duration,
}

/// The source of an issuer's keys.
#[derive(Debug, Clone)]
pub enum KeySource {
    /// A watched file.
    File(PathBuf),
    /// A polled URL.
    Url {
        url: ServiceUrl,
        /// PEM file of the CA that issued the server's certificate. Defaults to the system roots.
        ca: Option<PathBuf>,
    },
}

/// The `[guests]` section.
#[derive(Debug, Clone)]
pub struct GuestConfig {
    /// Parent of the per-pod directories that hold hybrid vsock sockets.
    pub root: PathBuf,
    /// Whether to listen on `AF_VSOCK`.
    pub vsock: bool,
    /// The vsock port that guests connect to. Defaults to 15001 for slot 0 and 15002 for slot 1.
    pub host_port: u32,
    /// The vsock port of the relay in the guest.
    pub guest_port: u32,
}

/// The `[sockets]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SocketConfig {
    /// Parent of the per-pod socket directories.
    pub root: PathBuf,
    /// Socket of the broker that opens app sockets. If `None`, the supervisor opens them itself.
    pub broker: Option<PathBuf>,
    /// Whether to accept directories that the CSI driver did not create.
    pub any_file_system: bool,
}

/// The `[routes]` section.
#[derive(Debug, Clone)]
pub enum RouteConfig {
    /// novalet adds the routes, and the supervisor verifies that they exist.
    External,
    /// A helper process adds the routes, within `subnets` only.
    Managed {
        /// The node's delegated subnets, at most one per IP family.
        subnets: Vec<IpNet>,
    },
    /// Workload addresses are nominal and mapped to loopback addresses. Other traffic uses the host's address.
    Loopback(LoopbackMap),
    /// No routes are needed, because the addresses are already local (loopback).
    None,
}

impl RouteConfig {
    /// Returns the subnets routed to workloads, which are known only for managed routes.
    pub fn subnets(&self) -> &[IpNet] {
        match self {
            Self::Managed { subnets } => subnets,
            Self::External | Self::Loopback { .. } | Self::None => &[],
        }
    }
}

/// The `[resolver]` section.
#[derive(Debug, Clone)]
pub struct ResolverConfig {
    /// DNS servers. Without these and `resolv_conf`, only `hosts` and `hosts_file` are used.
    pub servers: Vec<SocketAddr>,
    /// A watched file in resolv.conf(5) format, which takes the place of `servers`.
    pub resolv_conf: Option<PathBuf>,
    /// Source address for queries.
    pub bind: Option<DnsSource>,
    pub hosts: Vec<(String, Vec<IpAddr>)>,
    /// A watched file in hosts(5) format.
    pub hosts_file: Option<PathBuf>,
    /// Timeout for one lookup.
    pub timeout: Duration,
    /// The network's /96 NAT64 prefixes, in addition to the well-known one (RFC 6052).
    pub nat64: Vec<Ipv6Net>,
    /// Names that stand for this host's loopback addresses, in a rule for exactly that name.
    pub loopback_names: Vec<String>,
    pub fake_ip: FakeIpPolicy,
}

/// The rules whose hosts may resolve into 198.18.0.0/15. Some VPN clients answer every query with such a "fake IP", and
/// look up the real address themselves, where the SSRF guard cannot check it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FakeIpPolicy {
    /// Those that list the address.
    Listed,
    /// Also those for a name or a domain.
    NamedHosts,
    /// Also those for any public host.
    AnyHost,
}

/// The source address of DNS queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DnsSource {
    /// The address of the workload whose call needs the lookup.
    Workload,
    #[serde(untagged)]
    Address(IpAddr),
}

/// The `[audit]` section.
#[derive(Debug, Clone)]
pub struct AuditConfig {
    /// Path of the log, which has one JSON object per line.
    pub file: PathBuf,
    /// Whether new requests are denied while the log cannot be written. Defaults to true.
    pub required: bool,
    /// Rotation and retention.
    pub limits: LogLimits,
    /// Denial records per endpoint and second, in units of 512 bytes. Further denials are only counted.
    pub denials_per_second: u32,
    /// Hourly budget for an endpoint's other records, beyond which its calls are throttled. Defaults to a share of the
    /// free disk space.
    pub bytes_per_hour: Option<u64>,
}
