//! The contents of an audit record, and a fast serializer whose output parses as a [`NetworkRecord`].

use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use compact_str::CompactString;
use nova_audit::{
    Detail, Direction, InvalidCertificate, NetworkRecord, Phase, Reason, RecordKind, SkipAction, Verdict,
};
use nova_engine::decision::DecisionReason;
use nova_engine::input::{AuditFields, Input};
use nova_model::host::Authority;
use serde::Serialize;

use crate::endpoint::EndpointSpec;
use crate::limits::Source;
use crate::protocol::trace_context::TraceId;

/// The destination of a call.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Dest {
    /// The host name or address literal that the policy evaluated.
    pub host: CompactString,
    /// The port that the policy evaluated.
    pub port: u16,
    /// The Service, as `tenant/name`, and the name or address by which the app dialed it.
    pub service: Option<(Option<Arc<str>>, Authority)>,
    /// The address that was connected to.
    pub addr: Option<SocketAddr>,
    /// The name at the end of the CNAME chain.
    pub canonical: String,
    /// Addresses that did not serve the call.
    pub skipped: Vec<SkippedAddr>,
}

/// An address of the destination that did not serve a call, and the reason.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
pub struct SkippedAddr {
    pub addr: SocketAddr,
    pub action: SkipAction,
    pub reason: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub detail: &'static str,
}

/// The full record whose repetitions a summary counts.
#[derive(Debug, Clone)]
pub struct RepeatedRecord {
    pub kind: RecordKind,
    pub decision_id: CompactString,
}

/// The contents of one audit record. Never includes a query string, body, raw header value or secret.
///
/// The strings that every request sets are stored inline if they are short, which saves their allocations.
#[derive(Debug, Clone)]
pub struct AuditEvent {
    pub time: SystemTime,
    pub kind: RecordKind,
    /// The ID of the decision, which is also reported to the client. Empty in a summary.
    pub decision_id: CompactString,
    /// The ID of the caller's decision, as claimed by its supervisor. Only in ingress records.
    pub call_id: CompactString,
    /// From the request's `traceparent`. Not part of the decision input.
    pub trace_id: Option<TraceId>,
    /// Revision of the deciding bundle. A record can stay open for days, so it must not hold the bundle itself.
    pub revision: CompactString,
    pub engine: &'static str,
    /// Direction relative to the workload.
    pub direction: Direction,
    /// Phase of the last decision, if there was one.
    pub phase: Option<Phase>,
    pub endpoint: Arc<EndpointSpec>,
    /// The peer's SPIFFE ID, certificate name or token subject.
    pub peer: Option<Arc<str>>,
    /// The external CA or token issuer that authenticated the peer.
    pub peer_ca: String,
    pub src: Option<SocketAddr>,
    pub dest: Dest,
    /// The type and name of a DNS query, such as `SRV _ldap._tcp.example.com`.
    pub query: String,
    pub method: CompactString,
    /// Canonical path, without the query. Empty if the path could not be parsed.
    pub path: CompactString,
    /// ID of the deciding rule.
    pub rule: CompactString,
    pub verdict: Verdict,
    pub reason: Reason,
    /// A detail that refines `reason`, such as one from the request validator.
    pub detail: Option<Detail>,
    /// The certificate whose validity period made a handshake fail.
    pub certificate: Option<Box<InvalidCertificate>>,
    /// The defect in the request, as reported to its sender.
    pub fault: String,
    /// The message or error of a site module. Unlike `fault`, it is never reported to the client.
    pub site_message: Option<Arc<String>>,
    /// Name of the credential, never its value.
    pub credential: String,
    /// Whether the credential's value was put into the request.
    pub credential_injected: bool,
    /// Names of the rule's additional credentials whose values were put into the request.
    pub additional_credentials: Vec<String>,
    /// Whether the call was upgraded to TLS on port 443, because the app named no port and only 443 has a rule.
    pub upgraded: bool,
    /// The server name of a ClientHello that was rejected because of it.
    pub sni: String,
    pub intercepted: bool,
    /// The HTTP status sent to the client.
    pub status: Option<u16>,
    /// The gRPC status sent to the client.
    pub grpc_status: Option<u16>,
    /// Size of the request's header fields as received, counted as HTTP/1.1 lines.
    pub header_bytes: usize,
    /// Size of the request's query as received.
    pub query_bytes: usize,
    /// Payload bytes received from the caller.
    pub bytes_in: u64,
    /// Payload bytes sent to the caller.
    pub bytes_out: u64,
    /// The time until the last attempt to send an HTTP request began.
    pub sent_after_us: Option<u64>,
    pub duration_us: u64,
    pub close: Option<Reason>,
    /// Number of records that a summary replaces.
    pub count: Option<u64>,
    /// Only in a summary of repeated calls, whose sizes and duration are totals.
    pub repeated: Option<Box<RepeatedRecord>>,
    /// The canonical decision input. Only its hash and the parts not found in other fields are written, which is enough
    /// for a replay.
    pub input: Option<Arc<Input>>,
    /// Whether anything on this connection was allowed. Not serialized; if false, the record may be suppressed.
    pub served: bool,
    /// Whether the call already has an `open` record, which this one must end. Not serialized.
    pub follows_open: bool,
    /// The policy's own result, before any other check. Written only if it differs from `reason`.
    pub policy_reason: Option<DecisionReason>,
}

impl AuditEvent {
    /// Creates a record for `endpoint` that defaults to a denial with [`Reason::Aborted`].
    pub fn new(kind: RecordKind, direction: Direction, endpoint: &Arc<EndpointSpec>) -> Self {
        Self {
            time: SystemTime::UNIX_EPOCH,
            kind,
            decision_id: CompactString::default(),
            call_id: CompactString::default(),
            trace_id: None,
            revision: CompactString::default(),
            engine: "",
            direction,
            phase: None,
            endpoint: Arc::clone(endpoint),
            peer: None,
            peer_ca: String::new(),
            src: None,
            dest: Dest::default(),
            query: String::new(),
            method: CompactString::default(),
            path: CompactString::default(),
            rule: CompactString::default(),
            verdict: Verdict::Deny,
            reason: Reason::Aborted,
            detail: None,
            certificate: None,
            fault: String::new(),
            site_message: None,
            credential: String::new(),
            credential_injected: false,
            additional_credentials: Vec::new(),
            upgraded: false,
            sni: String::new(),
            intercepted: false,
            status: None,
            grpc_status: None,
            header_bytes: 0,
            query_bytes: 0,
            bytes_in: 0,
            bytes_out: 0,
            sent_after_us: None,
            duration_us: 0,
            close: None,
            count: None,
            repeated: None,
            input: None,
            served: false,
            follows_open: false,
            policy_reason: None,
        }
    }

    /// Returns the caller whose share of the budget pays for this record.
    pub(super) fn source(&self) -> Source {
        Source::new(self.src.map(|src| src.ip()))
    }

    /// Returns whether the policy decided an HTTP request, as opposed to a tunnel, a ping or a lookup.
    pub(super) fn is_decided_request(&self) -> bool {
        self.phase == Some(Phase::Request)
    }

    /// Returns the parts of the decision input that other fields already contain.
    fn input_fields(&self) -> AuditFields<'_> {
        AuditFields {
            workload: self.endpoint.workload.id.as_str(),
            tenant: self.endpoint.workload.tenant.as_str(),
            peer: self.peer.as_deref().unwrap_or_default(),
            peer_ca: &self.peer_ca,
            src: self.src.map(|src| src.ip().to_canonical()),
            dest_host: &self.dest.host,
            dest_port: self.dest.port,
            method: &self.method,
            path: &self.path,
            mcp_method: self.mcp_method(),
            mcp_tool: self.mcp_tool(),
        }
    }

    fn mcp_method(&self) -> &str {
        self.input.as_deref().and_then(Input::mcp_method).unwrap_or_default()
    }

    fn mcp_tool(&self) -> &str {
        self.input.as_deref().and_then(Input::mcp_tool).unwrap_or_default()
    }

    fn path_or_unparsed(&self) -> &str {
        let is_not_tcp = |input: &Input| input.icmp().is_some() || input.is_udp() || input.is_lookup();
        let has_no_path = self.input.as_deref().is_some_and(is_not_tcp);
        let expects_path = (self.kind == RecordKind::Request && !has_no_path) || self.reason == Reason::Malformed;
        if self.path.is_empty() && expects_path { NetworkRecord::UNPARSED_PATH } else { &self.path }
    }

    /// Appends the record as one line of JSON. The field order is part of the format. Unknown values are omitted.
    pub(super) fn write_line(&self, out: &mut Vec<u8>) -> serde_json::Result<()> {
        write!(out, r#"{{"time":"{}""#, humantime::format_rfc3339_micros(self.time)).map_err(serde_json::Error::io)?;
        let mut line = JsonFields(out);
        line.value("kind", &self.kind)?;
        line.text("decision_id", &self.decision_id)?;
        line.text("call_id", &self.call_id)?;

        if let Some(trace_id) = self.trace_id {
            line.value("trace_id", &format_args!("{trace_id}"))?;
        }

        line.text("revision", &self.revision)?;
        line.text("engine", self.engine)?;
        line.text("direction", self.direction.as_str())?;
        line.optional("phase", self.phase)?;
        line.text("workload", self.endpoint.workload.id.as_str())?;
        line.text("tenant", self.endpoint.workload.tenant.as_str())?;
        line.text("pod_uid", self.endpoint.pod_uid.as_str())?;
        line.value("generation", &self.endpoint.generation)?;

        if let Some(delivery) = &self.endpoint.delivery {
            line.value("delivery", &format_args!("{delivery}"))?;
        }

        line.text("peer", self.peer.as_deref().unwrap_or_default())?;
        line.text("peer_ca", &self.peer_ca)?;
        line.address("src", self.src)?;
        line.text("dest_host", &self.dest.host)?;
        line.optional("dest_port", Some(self.dest.port).filter(|port| *port > 0))?;

        if let Some((service, dialed)) = &self.dest.service {
            if let Some(service) = service {
                line.value("dest_service", &format_args!("{service}:{}", dialed.port_or(0)))?;
            }
            line.value("dest_dialed", &format_args!("{dialed}"))?;
        }

        line.address("dest_addr", self.dest.addr)?;
        line.text("dest_canonical", &self.dest.canonical)?;

        // The record's own reason describes the final address.
        let is_other =
            |skipped: &&SkippedAddr| Some(skipped.addr) != self.dest.addr || skipped.action == SkipAction::Retried;
        let skipped: Vec<_> = self.dest.skipped.iter().filter(is_other).collect();
        line.optional("dest_skipped", Some(skipped).filter(|skipped| !skipped.is_empty()))?;
        line.text("query", &self.query)?;
        line.text("method", &self.method)?;
        line.text("path", self.path_or_unparsed())?;
        line.text("mcp_method", self.mcp_method())?;
        line.text("mcp_tool", self.mcp_tool())?;
        line.text("rule", &self.rule)?;
        line.text("verdict", self.verdict.as_str())?;
        line.text("reason", self.reason.as_str())?;
        let policy_reason = self.policy_reason.map(DecisionReason::as_str);
        line.text("policy_reason", policy_reason.filter(|reason| *reason != self.reason.as_str()).unwrap_or_default())?;
        line.text("detail", self.detail.map_or("", Detail::as_str))?;
        line.optional("certificate", self.certificate.as_deref())?;
        line.text("fault", &self.fault)?;
        line.optional("site_message", self.site_message.as_deref())?;
        line.text("credential", &self.credential)?;
        let is_injected = self.credential_injected && self.verdict != Verdict::Deny;
        line.optional("credential_injected", (!self.credential.is_empty()).then_some(is_injected))?;
        let has_additional = !self.additional_credentials.is_empty() && self.verdict != Verdict::Deny;
        line.optional("additional_credentials", has_additional.then_some(&self.additional_credentials))?;
        line.optional("upgraded", self.upgraded.then_some(true))?;
        line.text("sni", &self.sni)?;
        line.optional("intercepted", self.intercepted.then_some(true))?;
        line.optional("status", self.status)?;
        line.optional("grpc_status", self.grpc_status)?;
        line.optional("header_bytes", Some(self.header_bytes).filter(|bytes| *bytes > 0))?;
        line.optional("query_bytes", Some(self.query_bytes).filter(|bytes| *bytes > 0))?;
        let has_sizes = self.kind != RecordKind::Summary || self.repeated.is_some();
        line.optional("bytes_in", has_sizes.then_some(self.bytes_in))?;
        line.optional("bytes_out", has_sizes.then_some(self.bytes_out))?;
        line.optional("sent_after_us", self.sent_after_us)?;
        line.optional("duration_us", has_sizes.then_some(self.duration_us))?;
        line.text("close", self.close.map_or("", Reason::as_str))?;
        line.optional("count", self.count)?;

        if let Some(repeated) = &self.repeated {
            line.value("repeated_kind", &repeated.kind)?;
            line.text("repeated_id", &repeated.decision_id)?;
        }

        if let Some(input) = self.input.as_deref() {
            let patch = input.patch_against(&self.input_fields());
            line.optional("input", Some(&patch).filter(|patch| !patch.is_empty()))?;
            line.value("input_hash", &input.audit_hash())?;
        }

        out.extend_from_slice(b"}\n");
        Ok(())
    }
}

/// Appends fields to a JSON object. Unlike `serde_json`, it does not scan names and plain strings byte by byte.
struct JsonFields<'a>(&'a mut Vec<u8>);

impl JsonFields<'_> {
    #[inline]
    fn text(&mut self, name: &'static str, text: &str) -> serde_json::Result<()> {
        if text.is_empty() { Ok(()) } else { self.non_empty_text(name, text) }
    }

    #[inline(never)]
    fn non_empty_text(&mut self, name: &'static str, text: &str) -> serde_json::Result<()> {
        // Without an early exit, this loop vectorizes.
        let needs_escaping =
            text.bytes().fold(false, |any, byte| any | (byte < b' ') | (byte == b'"') | (byte == b'\\'));
        if needs_escaping {
            return self.value(name, &text);
        }

        self.name(name);
        self.0.push(b'"');
        self.0.extend_from_slice(text.as_bytes());
        self.0.push(b'"');
        Ok(())
    }

    fn address(&mut self, name: &'static str, addr: Option<SocketAddr>) -> serde_json::Result<()> {
        let Some(SocketAddr::V4(addr)) = addr else { return self.optional(name, addr) };
        self.name(name);
        self.0.push(b'"');

        let numbers = addr.ip().octets().map(u16::from).into_iter().chain([addr.port()]);
        for (number, separator) in numbers.zip(*b"...:\"") {
            serde_json::to_writer(&mut *self.0, &number)?;
            self.0.push(separator);
        }

        Ok(())
    }

    fn optional(&mut self, name: &'static str, value: Option<impl Serialize>) -> serde_json::Result<()> {
        value.map_or(Ok(()), |value| self.value(name, &value))
    }

    fn value(&mut self, name: &'static str, value: &impl Serialize) -> serde_json::Result<()> {
        self.name(name);
        serde_json::to_writer(&mut *self.0, value)
    }

    fn name(&mut self, name: &'static str) {
        self.0.extend_from_slice(b",\"");
        self.0.extend_from_slice(name.as_bytes());
        self.0.extend_from_slice(b"\":");
    }
}

pub(super) fn write_json_line(event: &impl Serialize, out: &mut Vec<u8>) -> serde_json::Result<()> {
    serde_json::to_writer(&mut *out, event)?;
    out.push(b'\n');
    Ok(())
}

#[cfg(test)]
mod tests {
    use nova_audit::{CaRejection, DetailCode};
    use nova_engine::input::McpMessage;
    use nova_engine::path::CanonicalPath;
    use nova_model::host::Host;
    use serde_json::Value;

    use super::*;
    use crate::endpoint::table::tests::spec;

    /// Returns the line of an event in which every field is set.
    fn full_line() -> String {
        let host = Host::parse("a.test").unwrap();
        let path = CanonicalPath::parse(b"/mcp").unwrap();
        let input = Input::egress_request("t/x", &host, 80, "POST", &path).with_mcp(&McpMessage::call("search"));

        let mut headers = http::HeaderMap::new();
        headers.insert("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse().unwrap());

        let skipped = SkippedAddr {
            addr: "10.0.0.3:443".parse().unwrap(),
            action: SkipAction::Ejected,
            reason: Reason::UpstreamTimeout.as_str(),
            detail: DetailCode::Unresponsive.as_str(),
        };
        let dest = Dest {
            host: "a.test".into(),
            port: 443,
            service: Some((Some("t/api".into()), Authority::new(&host, 80))),
            addr: "[fd00::2]:443".parse().ok(),
            canonical: "b.test".into(),
            skipped: vec![skipped],
        };

        // No field has a default, so a new one must be added here.
        let event = AuditEvent {
            time: SystemTime::UNIX_EPOCH,
            kind: RecordKind::Request,
            decision_id: "a-1".into(),
            call_id: "b-1".into(),
            trace_id: TraceId::from_headers(&headers),
            revision: "node@1".into(),
            engine: "regorus",
            direction: Direction::Egress,
            phase: Some(Phase::Request),
            endpoint: Arc::new(EndpointSpec { delivery: "volume/app.sock".parse().ok(), ..spec() }),
            peer: Some("dns:a.test".into()),
            peer_ca: "partner".into(),
            src: "10.0.0.1:40000".parse().ok(),
            dest,
            query: "TXT a.test".into(),
            method: "POST".into(),
            path: "/mcp".into(),
            rule: "x-to-a".into(),
            verdict: Verdict::Error,
            reason: Reason::ClientRejectedCa,
            detail: Some(Detail::Sentence(CaRejection::UnknownCa)),
            certificate: Some(Box::new(InvalidCertificate { name: "a.test".into(), ..Default::default() })),
            fault: "a \"quoted\" name".into(),
            site_message: Some(Arc::new("site.rego: closed".into())),
            credential: "key".into(),
            credential_injected: true,
            additional_credentials: vec!["other".into()],
            upgraded: true,
            sni: "c.test".into(),
            intercepted: true,
            status: Some(200),
            grpc_status: Some(14),
            header_bytes: 1,
            query_bytes: 2,
            bytes_in: 3,
            bytes_out: 4,
            sent_after_us: Some(2),
            duration_us: 5,
            close: Some(Reason::Reset),
            count: Some(6),
            repeated: Some(Box::new(RepeatedRecord { kind: RecordKind::Request, decision_id: "a-0".into() })),
            input: Some(Arc::new(input)),
            served: true,
            follows_open: true,
            policy_reason: Some(DecisionReason::Rule),
        };

        let mut line = Vec::new();
        event.write_line(&mut line).unwrap();
        String::from_utf8(line).unwrap()
    }

    #[test]
    fn round_trips_through_record_type() {
        let line = full_line();
        let record: NetworkRecord = serde_json::from_str(&line).unwrap();

        assert_eq!(serde_json::to_string(&record).unwrap(), line.trim_end());
        assert!(Input::from_audit_record(&record).unwrap().is_some());
    }

    /// The schema is generated from the record type, so this finds a field of the type that is never written.
    #[test]
    fn schema_lists_every_field() {
        let schema: Value = serde_json::from_str(include_str!("../../../docs/schemas/audit.schema.json")).unwrap();
        let listed = schema["$defs"]["network"]["properties"].as_object().unwrap();

        let mut written: Value = serde_json::from_str(&full_line()).unwrap();
        written["previous"] = "added by the hash chain".into();
        assert_eq!(Vec::from_iter(written.as_object().unwrap().keys()), Vec::from_iter(listed.keys()));
    }

    #[test]
    fn escapes_like_serde() {
        for character in ('\0'..='\u{ff}').chain(['\u{2028}']) {
            let text = format!("a{character}b");
            let mut out = Vec::new();
            JsonFields(&mut out).text("path", &text).unwrap();
            assert_eq!(String::from_utf8(out).unwrap(), format!(r#","path":{}"#, serde_json::json!(text)));
        }
    }
}
