//! The fields of an audit line, in the order in which they are written.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use nova_engine::decision::Decision;
use nova_engine::engine::Policy;
use nova_engine::input::{Direction, Input, AuditFields, Phase};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use crate::endpoint::EndpointSpec;
use crate::reason::Reason;

/// What a line is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordKind {
    /// A whole connection, written at its end.
    Connection,
    /// One HTTP request.
    Request,
    /// An opaque stream was allowed and starts.
    Open,
    /// The same stream ended; the id is that of its `open`.
    Close,
    /// The same stream was open when its process was killed; written by the next one, in place of `close`.
    Lost,
    /// Denials of an endpoint, and connections that served nothing, that were counted instead of written.
    Summary,
}

/// How it went.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// A rule allowed it.
    Allow,
    /// Refused.
    Deny,
    /// Not allowed, but every candidate rule only audits.
    WouldDeny,
    /// Allowed, then the other side failed.
    Error,
}

impl Verdict {
    /// The label in audit lines and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Deny => "deny",
            Self::WouldDeny => "would_deny",
            Self::Error => "error",
        }
    }
}

/// Where a call goes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dest {
    /// Name or address literal as decided.
    pub host: String,
    /// Port as decided.
    pub port: u16,
    /// Address that was dialled.
    pub addr: Option<SocketAddr>,
    /// The name that aliases of DNS lead to.
    pub canonical: String,
}

/// Written in place of a path that could not be parsed. No real path looks like it: paths start with `/` or are `*`.
const UNPARSED: &str = "unparsed";

/// One line. Never a query string, a body, a header value or a secret. What many lines have in common is shared, not copied.
#[derive(Debug, Clone)]
pub struct AuditEvent {
    /// When it was written.
    pub time: SystemTime,
    /// What the line is about.
    pub kind: RecordKind,
    /// Names the decision, also to the caller. A summary has none.
    pub decision_id: String,
    /// Bundle that decided.
    pub policy: Option<Arc<Policy>>,
    /// Engine that decided.
    pub engine: &'static str,
    /// Seen from the workload.
    pub direction: Direction,
    /// Phase of the last decision; none when nothing was decided.
    pub phase: Option<Phase>,
    /// The endpoint that the line is about.
    pub endpoint: Arc<EndpointSpec>,
    /// The other side: its SPIFFE ID, a name of its certificate, or the subject of its token.
    pub peer: String,
    /// External CA, or issuer of the token, that vouches for the peer.
    pub peer_ca: String,
    /// Address the call came from.
    pub src: Option<SocketAddr>,
    /// Destination.
    pub dest: Dest,
    /// HTTP method.
    pub method: String,
    /// Canonical path, without the query; empty when none could be made.
    pub path: String,
    /// Rule that decided.
    pub rule: Arc<str>,
    /// How it went.
    pub verdict: Verdict,
    /// Why it went so.
    pub reason: Reason,
    /// A finer reason from a closed set of its own (the gate's, for example).
    pub detail: &'static str,
    /// What was wrong with the request, as its sender was told.
    pub fault: String,
    /// Name of the credential, never its value.
    pub credential: Arc<str>,
    /// The app named no port, 80 has no rule, 443 has one: the call went to 443 with TLS.
    pub upgraded: bool,
    /// Name in a ClientHello that was refused because of that name.
    pub sni: String,
    /// The app spoke TLS of its own, and the supervisor answered it.
    pub intercepted: bool,
    /// HTTP status that the caller got.
    pub status: Option<u16>,
    /// Status code of gRPC that the caller got from us.
    pub grpc_status: Option<u16>,
    /// Bytes of payload from the caller.
    pub bytes_in: u64,
    /// Bytes of payload to the caller.
    pub bytes_out: u64,
    /// From start to end.
    pub duration_us: u64,
    /// How the stream ended.
    pub close: Option<Reason>,
    /// How many lines a summary stands for.
    pub count: Option<u64>,
    /// The canonical decision input. Written are its hash and what no other field has of it: enough for a replay.
    pub input: Option<Arc<Input>>,
    /// Whether something on this connection was allowed. Not written: if nothing was, the line may be counted instead.
    pub served: bool,
    /// The policy's decision, and its time, before any other check. Written only in the log in OPA's form.
    pub decision: Option<(SystemTime, Decision)>,
}

impl AuditEvent {
    /// A line that says only whom it is about: a denial with [`Reason::Aborted`] until somebody says otherwise.
    #[must_use]
    pub fn new(kind: RecordKind, direction: Direction, endpoint: &Arc<EndpointSpec>) -> Self {
        Self {
            time: SystemTime::UNIX_EPOCH,
            kind,
            decision_id: String::new(),
            policy: None,
            engine: "",
            direction,
            phase: None,
            endpoint: Arc::clone(endpoint),
            peer: String::new(),
            peer_ca: String::new(),
            src: None,
            dest: Dest::default(),
            method: String::new(),
            path: String::new(),
            rule: Arc::default(),
            verdict: Verdict::Deny,
            reason: Reason::Aborted,
            detail: "",
            fault: String::new(),
            credential: Arc::default(),
            upgraded: false,
            sni: String::new(),
            intercepted: false,
            status: None,
            grpc_status: None,
            bytes_in: 0,
            bytes_out: 0,
            duration_us: 0,
            close: None,
            count: None,
            input: None,
            served: false,
            decision: None,
        }
    }
}

/// The order is part of the format; what is not known is left out.
impl Serialize for AuditEvent {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("time", &format_args!("{}", humantime::format_rfc3339_micros(self.time)))?;
        map.serialize_entry("kind", &self.kind)?;
        text(&mut map, "decision_id", &self.decision_id)?;
        text(&mut map, "revision", self.policy.as_ref().map_or("", |policy| policy.revision()))?;
        text(&mut map, "engine", self.engine)?;
        map.serialize_entry("direction", &self.direction)?;
        serialize_optional(&mut map, "phase", self.phase.as_ref())?;
        map.serialize_entry("workload", self.endpoint.workload.id.as_str())?;
        map.serialize_entry("pod_uid", self.endpoint.pod_uid.as_str())?;
        map.serialize_entry("generation", &self.endpoint.generation)?;
        if let Some(delivery) = &self.endpoint.delivery {
            map.serialize_entry("delivery", &format_args!("{delivery}"))?;
        }
        text(&mut map, "peer", &self.peer)?;
        text(&mut map, "peer_ca", &self.peer_ca)?;
        serialize_optional(&mut map, "src", self.src.as_ref())?;
        text(&mut map, "dest_host", &self.dest.host)?;
        serialize_optional(&mut map, "dest_port", Some(self.dest.port).filter(|port| *port > 0).as_ref())?;
        serialize_optional(&mut map, "dest_addr", self.dest.addr.as_ref())?;
        text(&mut map, "dest_canonical", &self.dest.canonical)?;
        text(&mut map, "method", &self.method)?;
        text(&mut map, "path", self.path_or_unparsed())?;
        text(&mut map, "rule", &self.rule)?;
        map.serialize_entry("verdict", self.verdict.as_str())?;
        map.serialize_entry("reason", self.reason.as_str())?;
        text(&mut map, "detail", self.detail)?;
        text(&mut map, "fault", &self.fault)?;
        text(&mut map, "credential", &self.credential)?;
        serialize_optional(&mut map, "upgraded", Some(&self.upgraded).filter(|upgraded| **upgraded))?;
        text(&mut map, "sni", &self.sni)?;
        serialize_optional(&mut map, "intercepted", Some(&self.intercepted).filter(|intercepted| **intercepted))?;
        serialize_optional(&mut map, "status", self.status.as_ref())?;
        serialize_optional(&mut map, "grpc_status", self.grpc_status.as_ref())?;
        let is_single = self.kind != RecordKind::Summary;
        serialize_optional(&mut map, "bytes_in", Some(&self.bytes_in).filter(|_| is_single))?;
        serialize_optional(&mut map, "bytes_out", Some(&self.bytes_out).filter(|_| is_single))?;
        serialize_optional(&mut map, "duration_us", Some(&self.duration_us).filter(|_| is_single))?;
        text(&mut map, "close", self.close.map_or("", Reason::as_str))?;
        serialize_optional(&mut map, "count", self.count.as_ref())?;
        if let Some(input) = self.input.as_deref() {
            let patch = input.patch_against(&self.input_fields());
            serialize_optional(&mut map, "input", Some(&patch).filter(|patch| !patch.is_empty()))?;
            map.serialize_entry("input_hash", &input.audit_hash())?;
        }
        map.end()
    }
}

impl AuditEvent {
    /// The parts of the decision input that other fields of the line hold already.
    fn input_fields(&self) -> AuditFields<'_> {
        AuditFields {
            workload: self.endpoint.workload.id.as_str(),
            peer: &self.peer,
            peer_ca: &self.peer_ca,
            src: self.src.map(|src| src.ip().to_canonical()),
            dest_host: &self.dest.host,
            dest_port: self.dest.port,
            method: &self.method,
            path: &self.path,
        }
    }

    fn path_or_unparsed(&self) -> &str {
        let is_ping = self.input.as_ref().is_some_and(|input| input.icmp().is_some());
        let expects_path = (self.kind == RecordKind::Request && !is_ping) || self.reason == Reason::Malformed;
        if self.path.is_empty() && expects_path { UNPARSED } else { &self.path }
    }
}

fn text<M: SerializeMap>(map: &mut M, name: &'static str, text: &str) -> Result<(), M::Error> {
    serialize_optional(map, name, Some(text).filter(|text| !text.is_empty()))
}

fn serialize_optional<M: SerializeMap>(
    map: &mut M,
    name: &'static str,
    value: Option<&(impl Serialize + ?Sized)>,
) -> Result<(), M::Error> {
    value.map_or(Ok(()), |value| map.serialize_entry(name, value))
}
