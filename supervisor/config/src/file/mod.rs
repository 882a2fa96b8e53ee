//! `supervisor.toml` as a serializable type, for the programs that generate it.
//!
//! Each field is the key of the same name in `docs/reference/configuration.md`. A field that is `None` is left out of the
//! file, and so is a section without keys. `Deserialize` is for reading a generated file back; only
//! [`Config`](crate::Config) accepts every form that an operator may write, and validates it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use ipnet::{IpNet, Ipv6Net};
use jsonwebtoken::Algorithm;
use nova_daemon::config::file::{AdminSection, DurationValue, FilesSection, MetricsSection, SandboxSection, is_empty};
use nova_proto::ids::SpiffeId;
use serde::{Deserialize, Serialize};

use crate::{Deployment, DnsSource, FakeIpPolicy, Mode};

/// The contents of `supervisor.toml`, without defaults or validation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConfigFile {
    #[serde(skip_serializing_if = "is_empty")]
    pub node: NodeSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub endpoints: EndpointsSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub policy: PolicySection,
    #[serde(skip_serializing_if = "is_empty")]
    pub identity: IdentitySection,
    #[serde(skip_serializing_if = "is_empty")]
    pub guests: GuestsSection,
    /// Even an empty section makes the supervisor serve apps on Unix sockets.
    pub sockets: Option<SocketsSection>,
    #[serde(skip_serializing_if = "is_empty")]
    pub routes: RoutesSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub resolver: ResolverSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub audit: AuditSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub admin: AdminSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub metrics: MetricsSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub sandbox: SandboxSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub lab: LabSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub certificates: Vec<CertificateEntry>,
    #[serde(skip_serializing_if = "is_empty")]
    pub tokens: Vec<TokenEntry>,
    #[serde(skip_serializing_if = "is_empty")]
    pub credentials: CredentialsSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub egress: EgressSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub proxies: Vec<ProxyEntry>,
    #[serde(skip_serializing_if = "is_empty")]
    pub host_services: Vec<HostServiceEntry>,
    #[serde(skip_serializing_if = "is_empty")]
    pub interception: InterceptionSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub headers: HeadersSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub files: FilesSection,
}

/// The `[node]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSection {
    pub id: Option<String>,
    pub mode: Option<Mode>,
    pub slot: Option<u8>,
    pub instance: Option<String>,
    pub dedicated: Option<String>,
    pub workers: Option<u32>,
    pub deployment: Option<Deployment>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub run_dir: Option<PathBuf>,
}

/// The `[endpoints]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointsSection {
    pub control: Option<PathBuf>,
    pub novalet_uid: Option<u32>,
    pub file: Option<PathBuf>,
}

/// The `[policy]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicySection {
    pub bundle: Option<PathBuf>,
    pub url: Option<String>,
    pub ca: Option<PathBuf>,
    pub client_chain: Option<PathBuf>,
    pub client_key: Option<PathBuf>,
    pub token_file: Option<PathBuf>,
    pub poll_wait: Option<DurationValue>,
    pub keys: Option<PathBuf>,
    pub key_id: Option<String>,
    pub store: Option<PathBuf>,
    pub stale_grace: Option<DurationValue>,
    pub min_serial: Option<u64>,
}

/// The `[identity]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IdentitySection {
    pub source: Option<IdentitySourceKind>,
    pub trust_domain: Option<String>,
    pub ca_fd: Option<u16>,
    pub bundle_out: Option<PathBuf>,
    pub dir: Option<PathBuf>,
    pub socket: Option<PathBuf>,
    pub agent_uid: Option<u32>,
    pub selectors: Option<Vec<String>>,
    pub supervisor_id: Option<SpiffeId>,
    pub federated: Option<Vec<FederatedEntry>>,
    pub crls: Option<Vec<PathBuf>>,
    pub crl_grace: Option<DurationValue>,
    pub peer_grace: Option<DurationValue>,
    pub max_ttl: Option<DurationValue>,
}

/// The `[guests]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GuestsSection {
    pub root: Option<PathBuf>,
    pub vsock: Option<bool>,
    pub host_port: Option<u32>,
    pub guest_port: Option<u32>,
}

/// The `[sockets]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SocketsSection {
    pub root: Option<PathBuf>,
    pub broker: Option<PathBuf>,
    pub any_file_system: Option<bool>,
}

/// The `[routes]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoutesSection {
    pub mode: Option<RouteMode>,
    pub subnet: Option<Subnets>,
    pub port: Option<u16>,
}

/// The `[resolver]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResolverSection {
    pub servers: Option<Vec<SocketAddr>>,
    pub resolv_conf: Option<PathBuf>,
    pub bind: Option<DnsSource>,
    pub loopback_names: Option<Vec<String>>,
    pub fake_ip: Option<FakeIpPolicy>,
    pub hosts: Option<BTreeMap<String, Vec<IpAddr>>>,
    pub hosts_file: Option<PathBuf>,
    pub timeout: Option<DurationValue>,
    pub nat64: Option<Vec<Ipv6Net>>,
}

/// The `[audit]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditSection {
    pub file: Option<PathBuf>,
    pub required: Option<bool>,
    pub rotate_bytes: Option<u64>,
    pub retain_bytes: Option<u64>,
    pub retain_days: Option<u32>,
    pub retain_min_hours: Option<u32>,
    pub bytes_per_hour: Option<u64>,
    pub denials_per_second: Option<u32>,
}

/// The `[lab]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LabSection {
    pub allow_destinations: Option<Vec<IpNet>>,
}

/// A `[[certificates]]` entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateEntry {
    pub name: String,
    pub chain: PathBuf,
    pub key: PathBuf,
}

/// A `[[tokens]]` entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenEntry {
    pub issuer: String,
    pub audiences: Vec<String>,
    pub algorithms: Vec<Algorithm>,
    pub jwks: Option<PathBuf>,
    pub jwks_url: Option<String>,
    pub ca: Option<PathBuf>,
    pub leeway: Option<DurationValue>,
    pub refresh: Option<DurationValue>,
    pub max_age: Option<DurationValue>,
}

/// The `[credentials]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CredentialsSection {
    pub dir: Option<PathBuf>,
    pub vault: Option<String>,
    pub vault_uid: Option<u32>,
    pub ca: Option<PathBuf>,
    pub path: Option<String>,
    pub token_file: Option<PathBuf>,
    pub login: Option<String>,
    pub refresh: Option<DurationValue>,
    pub max_stale: Option<DurationValue>,
}

/// The `[egress]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EgressSection {
    pub tls12: Option<bool>,
    pub proxy: Option<String>,
    pub direct: Option<Vec<String>>,
}

/// A `[[proxies]]` entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProxyEntry {
    pub name: String,
    pub url: String,
    pub ca: Option<PathBuf>,
    pub credential: Option<PathBuf>,
    pub allow_any_host: Option<bool>,
}

/// A `[[host_services]]` entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostServiceEntry {
    pub name: String,
    pub address: SocketAddr,
}

/// The `[interception]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InterceptionSection {
    pub chain: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub lifetime: Option<DurationValue>,
    pub extra_roots: Option<PathBuf>,
}

/// The `[headers]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HeadersSection {
    pub identity: Option<Vec<String>>,
}

/// An entry of `[identity] federated`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FederatedEntry {
    pub trust_domain: String,
    pub bundle: Option<PathBuf>,
    pub name: Option<String>,
}

/// A value of `[identity] source`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IdentitySourceKind {
    Dev,
    Files,
    Spire,
}

/// A value of `[routes] mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouteMode {
    External,
    Managed,
    Loopback,
    None,
}

/// A value of `[routes] subnet`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Subnets {
    Single(IpNet),
    /// One subnet of each IP family, for managed routes only.
    DualStack([IpNet; 2]),
}

/// The name of a section, or of a list of entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::AsRefStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum SectionName {
    Node,
    Endpoints,
    Policy,
    Identity,
    Guests,
    Sockets,
    Routes,
    Resolver,
    Audit,
    Admin,
    Metrics,
    Sandbox,
    Lab,
    Certificates,
    Tokens,
    Credentials,
    Egress,
    Proxies,
    HostServices,
    Interception,
    Headers,
    Files,
}
