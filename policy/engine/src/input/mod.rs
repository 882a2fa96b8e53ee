//! The input to a policy decision.
//!
//! `explain` and `replay` read and print its JSON form. Audit records use the encoding in the `recorded` module.

mod check;
mod content;
mod mcp;
mod pod;
mod recorded;
mod token;

use std::collections::BTreeSet;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;

use nova_audit::{Direction, Phase};
use nova_proto::ids::SpiffeId;
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use check::InputError;
pub use content::FilteredContent;
pub use mcp::McpMessage;
pub use pod::OrdinaryPod;
pub(crate) use pod::without_pod;
use recorded::CachedHash;
pub use recorded::{AuditFields, AuditInputError, InputHash, InputPatch, InputTemplate};
pub use token::Token;

use nova_model::host::Host;

use crate::path::{AlternatePaths, CanonicalPath};

/// The `peer_ca` value for peers verified by the node's own trust bundle. External CAs may not use this name.
pub const LOCAL_CA: &str = "spiffe";

/// The `protocol` of a UDP flow. Inputs for TCP have no `protocol`.
const UDP: &str = "udp";
/// The `protocol` of a DNS lookup.
const DNS: &str = "dns";

/// Returns whether `name` denotes the local CA: [`LOCAL_CA`] or empty.
pub(crate) fn is_local_ca(name: &str) -> bool {
    name.is_empty() || name == LOCAL_CA
}

/// The authenticated identity of an ingress client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// A SPIFFE ID verified by the node's own trust bundle.
    Local(SpiffeId),
    /// A SPIFFE ID verified by one of the policy's external CAs.
    External {
        /// Name of the CA in the rules file.
        ca: Arc<str>,
        /// Canonical SPIFFE ID from the certificate.
        id: SpiffeId,
    },
    /// A certificate verified by one of the policy's external CAs, with all of its names.
    Named {
        /// Name of the CA in the rules file.
        ca: Arc<str>,
        /// Canonical SPIFFE ID, if there is one.
        id: Option<SpiffeId>,
        /// DNS SANs. Wildcard names identify no specific peer and are omitted.
        dns: Vec<Host>,
        /// The common name, if the subject has exactly one.
        cn: Option<Arc<str>>,
    },
    /// A client without a certificate that has the address of a pod outside nova.
    Pod(Arc<OrdinaryPod>),
    /// Any other client without a certificate.
    Anonymous,
}

/// All the facts that a policy decision depends on.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "Fields")]
pub struct Input(Fields);

/// The unvalidated fields of an [`Input`]. A new string field must also be added to [`Input::string_fields`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    direction: Direction,
    phase: Phase,
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    target: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer_ca: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer_dns: Option<Arc<[Arc<str>]>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer_cn: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer_pod: Option<Arc<OrdinaryPod>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    src_ip: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    jwt: Option<Arc<Token>>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "check::host")]
    dest_host: Option<Host>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dest_port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    icmp: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    protocol: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    method: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    method_override: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<Arc<str>>,
    /// Derived from `path`. A deserialized value is not trusted and is recomputed.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "check::ignored")]
    readings: Option<Arc<AlternatePaths>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    upgrade: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mcp_method: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mcp_tool: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    carries: Option<Arc<BTreeSet<FilteredContent>>>,
    /// See [`Input::to_strict`].
    #[serde(skip)]
    is_strict: bool,
    #[serde(skip)]
    hash: CachedHash,
}

impl Input {
    /// Creates a connect-phase input for a connection from `source` to `host` and `port`.
    pub fn egress_connect(source: impl Into<Arc<str>>, host: &Host, port: u16) -> Self {
        Self(Fields {
            source: Some(source.into()),
            dest_host: Some(host.clone()),
            dest_port: Some(port),
            ..Fields::empty(Direction::Egress, Phase::Connect)
        })
    }

    /// Creates an input for an opaque stream from `source` to `host` and `port`.
    pub fn egress_opaque(source: impl Into<Arc<str>>, host: &Host, port: u16) -> Self {
        Self::egress_connect(source, host, port).opaque()
    }

    /// Creates an input for an HTTP request from `source` to `host` and `port`.
    pub fn egress_request(
        source: impl Into<Arc<str>>,
        host: &Host,
        port: u16,
        method: &str,
        path: &CanonicalPath,
    ) -> Self {
        Self::egress_connect(source, host, port).request(method, path)
    }

    /// Creates a connect-phase input for a connection from `peer` to the named `port` of `target`.
    pub fn ingress_connect(
        target: impl Into<Arc<str>>,
        port: impl Into<Arc<str>>,
        peer: &Peer,
        source_ip: IpAddr,
    ) -> Self {
        let (id, peer_ca) = match peer {
            Peer::Local(id) => (Some(id), Some(LOCAL_CA.into())),
            Peer::External { ca, id } => (Some(id), Some(Arc::clone(ca))),
            Peer::Named { ca, id, .. } => (id.as_ref(), Some(Arc::clone(ca))),
            Peer::Pod(_) | Peer::Anonymous => (None, None),
        };

        let (peer_dns, peer_cn) = match peer {
            Peer::Named { dns, cn, .. } => (check::sorted_names(dns.iter().map(Host::to_arc_str)), cn.clone()),
            _ => (None, None),
        };

        Self(Fields {
            target: Some(target.into()),
            port: Some(port.into()),
            peer: id.map(|id| id.as_str().into()),
            peer_ca,
            peer_dns,
            peer_cn,
            peer_pod: if let Peer::Pod(pod) = peer { Some(Arc::clone(pod)) } else { None },
            src_ip: Some(source_ip.to_canonical().to_string().into()),
            ..Fields::empty(Direction::Ingress, Phase::Connect)
        })
    }

    /// Creates an input for an HTTP request from `peer` to the named `port` of `target`.
    pub fn ingress_request(
        target: impl Into<Arc<str>>,
        port: impl Into<Arc<str>>,
        peer: &Peer,
        source_ip: IpAddr,
        method: &str,
        path: &CanonicalPath,
    ) -> Self {
        Self::ingress_connect(target, port, peer, source_ip).request(method, path)
    }

    /// Creates an input for an ICMP message from `source` to `address`. The only supported `kind` is `echo`.
    pub fn egress_icmp(source: impl Into<Arc<str>>, address: IpAddr, kind: impl Into<Arc<str>>) -> Self {
        Self(Fields {
            source: Some(source.into()),
            dest_host: Some(Host::from(address)),
            icmp: Some(kind.into()),
            ..Fields::empty(Direction::Egress, Phase::Opaque)
        })
    }

    /// Creates an input for a UDP flow from `source` to `host` and `port`.
    pub fn egress_udp(source: impl Into<Arc<str>>, host: &Host, port: u16) -> Self {
        Self::egress_opaque(source, host, port).modify(|fields| fields.protocol = Some(UDP.into()))
    }

    /// Creates an input for a lookup of the SRV or TXT records of `host`, which every rule that names it allows.
    pub fn egress_lookup(source: impl Into<Arc<str>>, host: &Host) -> Self {
        Self(Fields {
            source: Some(source.into()),
            dest_host: Some(host.clone()),
            protocol: Some(DNS.into()),
            ..Fields::empty(Direction::Egress, Phase::Connect)
        })
    }

    /// Returns the opaque-phase input for the same pair.
    pub fn opaque(&self) -> Self {
        Self(Fields { phase: Phase::Opaque, ..self.connect().0 })
    }

    /// Returns a request-phase input for the same pair, sharing the connection's strings.
    pub fn request(&self, method: &str, path: &CanonicalPath) -> Self {
        let mut fields = self.0.clone();
        fields.phase = Phase::Request;
        fields.method_override = None;
        fields.jwt = None;
        fields.upgrade = None;
        fields.mcp_method = None;
        fields.mcp_tool = None;
        fields.carries = None;
        fields.method = Some(method.into());
        fields.path = Some(path.to_shared_path());
        fields.readings = path.alternates().cloned();
        Self(fields)
    }

    /// Returns the connect-phase input for the same pair.
    pub fn connect(&self) -> Self {
        Self(Fields {
            phase: Phase::Connect,
            method: None,
            method_override: None,
            path: None,
            readings: None,
            jwt: None,
            upgrade: None,
            mcp_method: None,
            mcp_tool: None,
            carries: None,
            ..self.0.clone()
        })
    }

    /// Returns the same request without token, upgrade, method override or content.
    pub fn without_extras(&self) -> Self {
        let Fields { phase, method, path, readings, .. } = self.0.clone();
        Self(Fields { phase, method, path, readings, ..self.connect().0 })
    }

    /// Adds a verified bearer token. Has no effect except on ingress requests.
    #[must_use]
    pub fn with_token(self, token: Arc<Token>) -> Self {
        if self.0.direction == Direction::Ingress && self.0.phase == Phase::Request {
            return self.modify(|fields| fields.jwt = Some(token));
        }
        self
    }

    /// Adds the protocol that the request asks to upgrade to. Has no effect outside the request phase.
    #[must_use]
    pub fn with_upgrade(self, protocol: impl Into<Arc<str>>) -> Self {
        let protocol = Some(protocol.into()).filter(|protocol| !protocol.is_empty());
        if self.0.phase == Phase::Request { self.modify(|fields| fields.upgrade = protocol) } else { self }
    }

    /// Adds the method that the server may execute instead of the request's own. Has no effect outside the request phase.
    #[must_use]
    #[inline]
    pub fn with_method_override(self, method: Option<&str>) -> Self {
        if self.0.phase == Phase::Request {
            self.modify(|fields| fields.method_override = method.map(Arc::from))
        } else {
            self
        }
    }

    /// Adds the MCP message in the request's body. Has no effect outside the request phase.
    #[must_use]
    pub fn with_mcp(self, message: &McpMessage) -> Self {
        if self.0.phase != Phase::Request {
            return self;
        }

        self.modify(|fields| {
            fields.mcp_method = Some(Arc::clone(&message.method));
            fields.mcp_tool.clone_from(&message.tool);
        })
    }

    /// Adds content that the supervisor has found in the call. Has no effect outside the content's phase.
    #[must_use]
    pub fn carrying(self, content: FilteredContent) -> Self {
        if self.0.phase != content.phase() {
            return self;
        }

        self.modify(|fields| _ = Arc::make_mut(fields.carries.get_or_insert_default()).insert(content))
    }

    /// Returns a copy for which the conditions treat every rule as [`strict`](crate::data::RuleEntry::strict).
    pub(crate) fn to_strict(&self) -> Self {
        self.clone().modify(|fields| fields.is_strict = true)
    }

    pub(crate) fn is_strict(&self) -> bool {
        self.0.is_strict
    }

    pub(crate) fn with_method(self, method: &str) -> Self {
        self.modify(|fields| fields.method = Some(method.into()))
    }

    /// Sets the canonical request path.
    pub fn with_path(self, path: &CanonicalPath) -> Self {
        self.modify(|fields| {
            fields.path = Some(path.to_shared_path());
            fields.readings = path.alternates().cloned();
        })
    }

    /// Replaces the workload whose rules apply.
    #[must_use]
    pub fn with_workload(self, workload: &str) -> Self {
        self.modify(|fields| match fields.direction {
            Direction::Egress => fields.source = Some(workload.into()),
            Direction::Ingress => fields.target = Some(workload.into()),
        })
    }

    /// Replaces the name of the port. Has no effect on egress inputs.
    #[must_use]
    pub fn with_port(self, name: &str) -> Self {
        self.modify(|fields| fields.port = fields.port.take().and(Some(name.into())))
    }

    /// Replaces the destination port, if there is one.
    pub(crate) fn with_dest_port(self, port: u16) -> Self {
        self.modify(|fields| fields.dest_port = fields.dest_port.and(Some(port)))
    }

    /// Replaces the source address. Has no effect on egress inputs.
    pub(crate) fn with_source(self, address: IpAddr) -> Self {
        let text = address.to_canonical().to_string().into();
        if self.0.direction == Direction::Ingress { self.modify(|fields| fields.src_ip = Some(text)) } else { self }
    }

    /// Moves a peer identity verified by the local CA into `trust_domain`.
    #[must_use]
    pub fn with_trust_domain(self, trust_domain: &str) -> Self {
        let local_id = if self.peer_ca().is_some_and(is_local_ca) { self.peer() } else { None };
        let path = local_id.and_then(|id| id.strip_prefix("spiffe://")?.split_once('/'));
        match path.map(|(_, path)| Arc::<str>::from(format!("spiffe://{trust_domain}/{path}"))) {
            Some(id) => self.modify(|fields| fields.peer = Some(id)),
            None => self,
        }
    }

    fn modify(mut self, change: impl FnOnce(&mut Fields)) -> Self {
        change(&mut self.0);
        self.0.hash = CachedHash::default();
        self
    }

    /// Returns a view that compares and hashes every field but the path. It includes the path's other interpretations.
    #[inline]
    pub fn except_path(&self) -> impl Eq + Hash {
        // Exhaustive, so that a new field cannot be forgotten.
        #[rustfmt::skip]
        let Fields {
            direction, phase, source, target, port, peer, peer_ca, peer_dns, peer_cn, peer_pod, src_ip, jwt, dest_host,
            dest_port, icmp, protocol, method, method_override, readings, upgrade, mcp_method, mcp_tool, carries,
            path: _, is_strict: _, hash: _,
        } = &self.0;

        let egress = (source, dest_host, dest_port, icmp, protocol);
        let ingress = (target, port, peer, peer_ca, peer_dns, peer_cn, peer_pod, src_ip, jwt);
        let request = (method, method_override, readings, upgrade, mcp_method, mcp_tool, carries);
        (direction, phase, egress, ingress, request)
    }

    /// Returns whether this is an egress or an ingress input.
    pub fn direction(&self) -> Direction {
        self.0.direction
    }

    /// Returns the stage being authorized.
    pub fn phase(&self) -> Phase {
        self.0.phase
    }

    /// Returns the workload whose rules apply: the source for egress, the target for ingress.
    ///
    /// A supervisor writes it as `tenant/name`. Hand-written inputs may have only the name.
    pub fn workload(&self) -> &str {
        without_pod(self.subject())
    }

    /// Returns [`Input::workload`], followed by `@` and the pod's UID if the rules distinguish the workload's pods.
    pub fn subject(&self) -> &str {
        let workload = match self.0.direction {
            Direction::Egress => self.0.source.as_deref(),
            Direction::Ingress => self.0.target.as_deref(),
        };
        workload.unwrap_or_default()
    }

    /// Returns whether [`Input::workload`] is the workload with this tenant and name.
    pub fn is_for(&self, tenant: &str, name: &str) -> bool {
        self.workload().split_once('/') == Some((tenant, name))
    }

    /// JSON names of the string fields, in the order of [`Input::string_fields`].
    pub(crate) const STRING_FIELDS: [&'static str; 16] = [
        "source",
        "target",
        "port",
        "peer",
        "peer_ca",
        "peer_cn",
        "src_ip",
        "dest_host",
        "icmp",
        "protocol",
        "method",
        "method_override",
        "path",
        "upgrade",
        "mcp_method",
        "mcp_tool",
    ];

    /// Returns the JSON names of all fields.
    pub fn field_names() -> impl Iterator<Item = &'static str> {
        let others = ["direction", "phase", "dest_port", "peer_dns", "peer_pod", "jwt", "readings", "carries"];
        Self::STRING_FIELDS.into_iter().chain(others)
    }

    /// Returns the string fields. See [`Input::dest_port`] and [`Input::structured_fields`] for the rest.
    pub(crate) fn string_fields(&self) -> [Option<&Arc<str>>; 16] {
        [
            self.0.source.as_ref(),
            self.0.target.as_ref(),
            self.0.port.as_ref(),
            self.0.peer.as_ref(),
            self.0.peer_ca.as_ref(),
            self.0.peer_cn.as_ref(),
            self.0.src_ip.as_ref(),
            self.0.dest_host.as_ref().map(Host::as_arc_str),
            self.0.icmp.as_ref(),
            self.0.protocol.as_ref(),
            self.0.method.as_ref(),
            self.0.method_override.as_ref(),
            self.0.path.as_ref(),
            self.0.upgrade.as_ref(),
            self.0.mcp_method.as_ref(),
            self.0.mcp_tool.as_ref(),
        ]
    }

    /// Returns the list and object fields as JSON. Most inputs have none.
    pub(crate) fn structured_fields(&self) -> impl Iterator<Item = (&'static str, serde_json::Value)> {
        let Fields { peer_dns, peer_pod, jwt, readings, carries, .. } = &self.0;
        // Serializing strings, and lists and maps of them, cannot fail.
        let fields = [
            ("peer_dns", peer_dns.as_ref().map(|names| json!(names))),
            ("peer_pod", peer_pod.as_ref().map(|pod| json!(pod))),
            ("jwt", jwt.as_ref().map(|token| json!(token))),
            ("readings", readings.as_ref().map(|readings| json!(readings))),
            ("carries", carries.as_ref().map(|content| json!(content))),
        ];
        fields.into_iter().filter_map(|(name, value)| Some((name, value?)))
    }

    /// Returns the port name of an ingress input.
    pub fn port(&self) -> Option<&str> {
        self.0.port.as_deref()
    }

    /// Returns the peer's SPIFFE ID.
    pub fn peer(&self) -> Option<&str> {
        self.0.peer.as_deref()
    }

    /// Returns the name of the CA that verified the peer, which is [`LOCAL_CA`] for the node's own.
    pub fn peer_ca(&self) -> Option<&str> {
        self.0.peer_ca.as_deref()
    }

    /// Returns the peer's trust domain if the local CA verified the peer.
    pub fn local_trust_domain(&self) -> Option<&str> {
        let (domain, _) = self.peer()?.strip_prefix("spiffe://")?.split_once('/')?;
        is_local_ca(self.peer_ca()?).then_some(domain)
    }

    /// Returns the DNS names in the peer's certificate.
    pub fn peer_dns(&self) -> &[Arc<str>] {
        self.0.peer_dns.as_deref().unwrap_or_default()
    }

    /// Returns the common name in the peer's certificate.
    pub fn peer_cn(&self) -> Option<&str> {
        self.0.peer_cn.as_deref()
    }

    /// Returns the pod outside nova that has the client's address.
    pub fn peer_pod(&self) -> Option<&OrdinaryPod> {
        self.0.peer_pod.as_deref()
    }

    /// Returns the request's verified bearer token.
    pub fn token(&self) -> Option<&Token> {
        self.0.jwt.as_deref()
    }

    /// Returns the ICMP message type.
    pub fn icmp(&self) -> Option<&str> {
        self.0.icmp.as_deref()
    }

    /// Returns whether this is the input of a UDP flow.
    pub fn is_udp(&self) -> bool {
        self.0.protocol.as_deref() == Some(UDP)
    }

    /// Returns whether this is the input of a DNS lookup.
    pub fn is_lookup(&self) -> bool {
        self.0.protocol.as_deref() == Some(DNS)
    }

    /// Returns the protocol that the request asks to upgrade to.
    pub fn upgrade(&self) -> Option<&str> {
        self.0.upgrade.as_deref()
    }

    /// Returns [`McpMessage::method`], if the request's body has been read.
    pub fn mcp_method(&self) -> Option<&str> {
        self.0.mcp_method.as_deref()
    }

    /// Returns the MCP tool that the request calls.
    pub fn mcp_tool(&self) -> Option<&str> {
        self.0.mcp_tool.as_deref()
    }

    /// Returns the content that filters have found. The supervisor looks only for what a winning rule refuses.
    pub fn carries(&self) -> impl Iterator<Item = FilteredContent> {
        self.0.carries.as_deref().into_iter().flatten().copied()
    }

    /// Returns the source address of an ingress input.
    pub fn src_ip(&self) -> Option<&str> {
        self.0.src_ip.as_deref()
    }

    /// Returns the destination host of an egress input as a string.
    pub fn dest_host(&self) -> Option<&str> {
        self.0.dest_host.as_ref().map(Host::as_str)
    }

    /// Returns the destination host of an egress input.
    pub fn host(&self) -> Option<&Host> {
        self.0.dest_host.as_ref()
    }

    /// Returns the destination port of an egress input.
    pub fn dest_port(&self) -> Option<u16> {
        self.0.dest_port
    }

    /// Returns the request method.
    pub fn method(&self) -> Option<&str> {
        self.0.method.as_deref()
    }

    /// Returns the method that a header or query parameter asks the server to execute instead.
    pub fn method_override(&self) -> Option<&str> {
        self.0.method_override.as_deref()
    }

    /// Returns the canonical request path.
    pub fn path(&self) -> Option<&str> {
        self.0.path.as_deref()
    }

    /// Returns whether the path has an ambiguity other than an encoded slash.
    pub(crate) fn has_readings(&self) -> bool {
        self.0.readings.is_some()
    }

    /// Returns the other ways in which servers may interpret the path.
    pub fn alternate_paths(&self) -> impl Iterator<Item = &str> {
        self.0.readings.iter().flat_map(|readings| readings.values()).flatten().map(String::as_str)
    }
}

impl Fields {
    fn empty(direction: Direction, phase: Phase) -> Self {
        Self {
            direction,
            phase,
            source: None,
            target: None,
            port: None,
            peer: None,
            peer_ca: None,
            peer_dns: None,
            peer_cn: None,
            peer_pod: None,
            src_ip: None,
            jwt: None,
            dest_host: None,
            dest_port: None,
            icmp: None,
            protocol: None,
            method: None,
            method_override: None,
            path: None,
            readings: None,
            upgrade: None,
            mcp_method: None,
            mcp_tool: None,
            carries: None,
            is_strict: false,
            hash: CachedHash::default(),
        }
    }
}

#[cfg(test)]
mod tests;
