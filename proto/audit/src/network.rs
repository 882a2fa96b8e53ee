//! The records of the network supervisor.
//!
//! The supervisor writes them with a faster serializer of its own, whose tests compare it with [`NetworkRecord`].

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use strum::{EnumString, IntoStaticStr, VariantNames};

use crate::code::Code;
use crate::detail::{Detail, DetailCode};
use crate::reason::Reason;
use crate::response::{RequestEnd, RequestResult, SWITCHING_PROTOCOLS};
use crate::verdict::{Outcome, Verdict};

/// The `rule` of the supervisor's own request to a credential's token endpoint. No rule can have this ID.
pub const TOKEN_RULE: &str = "@token";

/// A record of nova-supervisor about a connection or a request. Empty fields are omitted from the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "network"))]
#[serde(default)]
pub struct NetworkRecord {
    /// RFC 3339, UTC, with microseconds.
    pub time: String,
    /// The subject of the record.
    pub kind: Code<RecordKind>,
    /// ID that the client receives in `x-nova-decision-id`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub decision_id: String,
    /// In a callee's record, the caller's `decision_id`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub call_id: String,
    /// Trace ID from the request's W3C `traceparent` header.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(pattern("^[0-9a-f]{32}$")))]
    pub trace_id: String,
    /// Revision of the bundle that made the decision.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub revision: String,
    /// Policy engine that made the decision.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(extend("enum" = ["regorus", "opa-wasm"])))]
    pub engine: String,
    /// Relative to the workload.
    pub direction: Code<Direction>,
    /// Phase of the last decision.
    #[serde(skip_serializing_if = "Code::is_absent")]
    pub phase: Code<Phase>,
    /// The local workload.
    pub workload: String,
    /// The local workload's tenant.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub tenant: String,
    /// The local pod.
    pub pod_uid: String,
    /// Increases with each restart of the pod.
    pub generation: u64,
    /// Unix socket that the pod requested, as `<volume>/<file>`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub delivery: String,
    /// Verified identity of the peer.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer: String,
    /// External CA or token issuer of the peer.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer_ca: String,
    /// Source address and port.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub src: String,
    /// Host that was authorized.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub dest_host: String,
    /// Port that was authorized.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dest_port: Option<u16>,
    /// Kubernetes Service, as `NAMESPACE/NAME:PORT`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub dest_service: String,
    /// Host and port that the app dialed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub dest_dialed: String,
    /// Address that was dialed or rejected.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub dest_addr: String,
    /// Last name in the CNAME chain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub dest_canonical: String,
    /// Other addresses, which did not serve the call.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 8)))]
    pub dest_skipped: Vec<SkippedAddress>,
    /// Type and name of an SRV or TXT lookup.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub query: String,
    /// HTTP method.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub method: String,
    /// Canonical path, or `unparsed`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// JSON-RPC method under a tool rule, `(response)` or `(empty)`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mcp_method: String,
    /// Name of the MCP tool.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mcp_tool: String,
    /// ID of the rule that decided.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub rule: String,
    /// Outcome of the call.
    pub verdict: Code<Verdict>,
    /// Reason for the verdict.
    pub reason: Code<Reason>,
    /// The policy's own reason, if it differs from `reason`.
    #[serde(skip_serializing_if = "Code::is_absent")]
    pub policy_reason: Code<Reason>,
    /// A more specific code, or a sentence if the app rejected the interception CA.
    #[serde(skip_serializing_if = "Code::is_absent")]
    pub detail: Code<Detail>,
    /// The certificate whose validity period made a handshake fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Box<InvalidCertificate>>,
    /// Error text sent to the client.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub fault: String,
    /// The site module that denied the call, and its message or error.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub site_message: String,
    /// Name of the credential.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub credential: String,
    /// Whether its value was put into the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credential_injected: Option<bool>,
    /// The rule's other credentials that were put into the request.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub additional_credentials: Vec<String>,
    /// A call without a port went to 443 with TLS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(extend("const" = true)))]
    pub upgraded: bool,
    /// Name in a rejected ClientHello.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sni: String,
    /// The supervisor terminated the app's TLS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(extend("const" = true)))]
    pub intercepted: bool,
    /// HTTP status sent to the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// gRPC status sent to the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grpc_status: Option<u16>,
    /// Size of the request's headers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub header_bytes: Option<u64>,
    /// Size of the request's query.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query_bytes: Option<u64>,
    /// Payload bytes from the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_in: Option<u64>,
    /// Payload bytes to the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_out: Option<u64>,
    /// Microseconds until an HTTP request was sent on, which include the wait for a connection, DNS, connecting, TLS
    /// and earlier attempts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_after_us: Option<u64>,
    /// Duration in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration_us: Option<u64>,
    /// Reason why the stream ended.
    #[serde(skip_serializing_if = "Code::is_absent")]
    pub close: Code<Reason>,
    /// Number of records that a summary replaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// In a summary of repeated calls, the kind of the records that it replaces. `close` stands for whole streams.
    #[serde(skip_serializing_if = "Code::is_absent")]
    pub repeated_kind: Code<RecordKind>,
    /// In a summary of repeated calls, the `decision_id` of a full record of the same call.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub repeated_id: String,
    /// Policy input not covered by other fields, as a JSON merge patch (RFC 7396).
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Map<String, Value>"))]
    pub input: Option<RecordedInput>,
    /// Version and truncated SHA-256 hash of the policy input.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub input_hash: Option<String>,
}

/// An address that did not serve a call.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SkippedAddress {
    /// Address and port.
    pub addr: String,
    /// How far the call got.
    pub action: Code<SkipAction>,
    /// Why it was not used.
    pub reason: Code<Reason>,
    /// A more specific code.
    #[serde(skip_serializing_if = "Code::is_absent")]
    pub detail: Code<DetailCode>,
}

/// A certificate that had expired or was not valid yet, by the clock of the node that wrote the record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct InvalidCertificate {
    /// Its SPIFFE ID, DNS name or common name, which is not verified. Empty for a CA that this node trusts.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Start of its validity period, if that was in the future. RFC 3339, UTC.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub not_before: String,
    /// End of its validity period, if that had passed. RFC 3339, UTC.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub not_after: String,
}

/// The parts of a policy input that the other fields of its record do not imply, as a JSON merge patch (RFC 7396).
///
/// The policy engine defines the keys, and rebuilds the whole input from a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedInput(Map<String, Value>);

/// The subject of a network record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, EnumString, IntoStaticStr, VariantNames)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum RecordKind {
    /// A whole connection, written when it closes.
    Connection,
    /// An HTTP exchange, a ping or a DNS lookup has ended. A slow exchange has an `open` record with the same ID.
    Request,
    /// An opaque stream was allowed and has started, or an HTTP request has been in progress for a second.
    Open,
    /// The stream ended. Has the same ID as its `open` record.
    Close,
    /// The call was still open when its process was killed. The next process writes this in place of its last record.
    Lost,
    /// A count of suppressed records: denials, connections on which nothing was allowed, or repeated allowed calls.
    Summary,
}

/// The direction of a connection, relative to the workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, EnumString, IntoStaticStr, VariantNames)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Direction {
    /// Initiated by the workload.
    Egress,
    /// Accepted for the workload.
    Ingress,
}

/// The stage of a connection that is being authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, EnumString, IntoStaticStr, VariantNames)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Phase {
    /// Establishing the connection. Allowed if the pair has any rule.
    Connect,
    /// Copying bytes without inspecting them.
    Opaque,
    /// Forwarding one HTTP request.
    Request,
}

/// How far a call got with an address that did not serve it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, EnumString, IntoStaticStr, VariantNames)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum SkipAction {
    /// The address is forbidden, or was ejected earlier.
    Skipped,
    /// The address failed during this call.
    Ejected,
    /// The request was sent again, because this address did not process it.
    Retried,
}

impl NetworkRecord {
    /// Logged in place of a path that could not be parsed. Unambiguous, because a real path starts with `/` or is `*`.
    pub const UNPARSED_PATH: &str = "unparsed";

    /// Returns whether this is a summary of repeated allowed calls. Unlike other summaries, it describes the call.
    pub fn is_repeat_summary(&self) -> bool {
        self.kind == RecordKind::Summary && !self.repeated_kind.is_absent()
    }

    /// Returns the record's kind, or in a summary of repeated calls, the kind of the records that it replaces.
    pub fn call_kind(&self) -> Option<RecordKind> {
        if self.is_repeat_summary() { self.repeated_kind.known() } else { self.kind.known() }
    }

    /// Returns whether the call is an HTTP request that has not become a WebSocket.
    pub fn is_http_exchange(&self) -> bool {
        self.phase == Phase::Request && self.status != Some(SWITCHING_PROTOCOLS)
    }

    /// Returns whether this is the `open` record of a slow request. Its outcome is in a later record with the same ID.
    pub fn is_in_progress(&self) -> bool {
        self.kind == RecordKind::Open && self.is_http_exchange()
    }

    /// Returns the ID that `replay` accepts for this call, or an empty string.
    pub fn id(&self) -> &str {
        if self.is_repeat_summary() { &self.repeated_id } else { &self.decision_id }
    }

    /// Returns the result of the call for the app.
    pub fn outcome(&self) -> Outcome {
        let Some(verdict) = self.verdict.known() else { return Outcome::Allowed };
        match (verdict, self.reason.known()) {
            (Verdict::Unused, _) | (Verdict::Deny, Some(Reason::IdleTimeout | Reason::BadHello)) => Outcome::Unused,
            // The guest's own services connect while it starts and stops.
            (Verdict::Deny, Some(Reason::EndpointNotReady)) if self.is_guest_link() => Outcome::Unused,
            (Verdict::Error, Some(Reason::UpstreamClosed | Reason::UpstreamTimeout)) if self.has_response() => {
                Outcome::Closed
            }
            (Verdict::Error, Some(Reason::CalleeDenied)) => Outcome::Denied,
            (Verdict::Error, _) | (Verdict::Deny, Some(Reason::HandshakeTimeout)) => Outcome::Failed,
            (Verdict::Deny, _) => Outcome::Denied,
            (Verdict::Allow | Verdict::WouldDeny | Verdict::Recorded, _) => Outcome::Allowed,
        }
    }

    /// Returns the result of an allowed HTTP request or WebSocket handshake, and `None` for any other record.
    pub fn request_result(&self) -> Option<RequestResult> {
        let ends_request = match self.call_kind()? {
            RecordKind::Request => true,
            RecordKind::Open => !self.is_in_progress(),
            // A summary of streams also replaces their `open` records.
            RecordKind::Close => self.is_repeat_summary(),
            RecordKind::Connection | RecordKind::Lost | RecordKind::Summary => false,
        };
        if !ends_request || self.phase != Phase::Request {
            return None;
        }

        let end = RequestEnd {
            verdict: self.verdict.known()?,
            reason: self.reason.known()?,
            status: self.status,
            grpc_status: self.grpc_status,
            close: self.close.known(),
        };
        end.result()
    }

    /// Returns the detail if it is a known code.
    pub fn detail_code(&self) -> Option<DetailCode> {
        match self.detail.known()? {
            Detail::Code(code) => Some(code),
            Detail::Sentence(_) => None,
        }
    }

    /// Formats the reason, followed by any detail in parentheses.
    pub fn reason_with_detail(&self) -> String {
        let Self { reason, detail, .. } = self;
        if detail.is_absent() { reason.to_string() } else { format!("{reason} ({detail})") }
    }

    /// Returns whether the record is about a guest's connection to the supervisor.
    pub fn is_guest_link(&self) -> bool {
        self.call_kind() == Some(RecordKind::Connection) && self.direction == Direction::Egress
    }

    /// Returns whether the callee's supervisor refused the call, and so has the record with the cause.
    pub fn is_refused_by_callee(&self) -> bool {
        matches!(self.reason.known(), Some(Reason::CalleeDenied | Reason::CalleeUnavailable))
    }

    /// Returns whether another workload's supervisor ended the TLS handshake. It never learned the call's ID.
    pub fn is_handshake_refused_by_callee(&self) -> bool {
        let is_refused = matches!(
            self.detail_code(),
            Some(DetailCode::RefusedByPeer | DetailCode::RefusedValidity | DetailCode::RefusedHandshake)
        );
        self.reason == Reason::UpstreamIdentity && is_refused && self.callee().is_some()
    }

    /// Returns whether this node did not trust the issuer or the name of the upstream's certificate.
    pub fn is_upstream_untrusted(&self) -> bool {
        let has_other_cause = matches!(
            self.detail_code(),
            Some(
                DetailCode::PeerExpired
                    | DetailCode::PeerNotYetValid
                    | DetailCode::PeerRevoked
                    | DetailCode::CaExpired
                    | DetailCode::RefusedByPeer
                    | DetailCode::RefusedValidity
                    | DetailCode::RefusedHandshake
            )
        );
        self.reason == Reason::UpstreamIdentity && !has_other_cause
    }

    /// Returns the tenant and the name of the workload that an outbound call is for.
    pub fn callee(&self) -> Option<(&str, &str)> {
        if self.direction != Direction::Egress || self.dest_host.is_empty() {
            return None;
        }

        match self.dest_host.strip_suffix(".nova") {
            Some(host) => host.split_once('.').map(|(name, tenant)| (tenant, name)),
            None if self.dest_host.contains(['.', ':']) => None,
            None => Some((&self.tenant, &self.dest_host)),
        }
    }

    /// Returns the IP address in `dest_addr`, which may include a port.
    pub fn dest_ip(&self) -> Option<IpAddr> {
        match self.dest_addr.parse::<SocketAddr>() {
            Ok(addr) => Some(addr.ip()),
            Err(_) => self.dest_addr.parse().ok(),
        }
    }

    /// Returns the protocol of a UDP flow or a DNS lookup.
    pub fn protocol(&self) -> Option<&str> {
        self.input_field("protocol")?.as_str()
    }

    /// Returns whether the record is about a UDP flow.
    pub fn is_udp(&self) -> bool {
        self.protocol() == Some("udp")
    }

    /// Returns the method that the request asks the server to execute instead of its own.
    pub fn method_override(&self) -> Option<&str> {
        self.input_field("method_override")?.as_str().filter(|method| *method != self.method)
    }

    /// Returns the namespace of a client that is an ordinary Kubernetes pod.
    pub fn peer_namespace(&self) -> Option<&str> {
        self.input_field("peer_pod")?.get("namespace")?.as_str()
    }

    fn input_field(&self, name: &str) -> Option<&Value> {
        self.input.as_ref()?.0.get(name)
    }

    fn has_response(&self) -> bool {
        // The supervisor answers a failed request with one of these itself.
        self.status.is_some_and(|status| !(502..=504).contains(&status)) && self.grpc_status.is_none()
    }
}

impl RecordedInput {
    /// Returns the members of the patch.
    pub fn patch(&self) -> &Map<String, Value> {
        &self.0
    }
}

impl Direction {
    /// Returns the name used in policy inputs, audit records and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
