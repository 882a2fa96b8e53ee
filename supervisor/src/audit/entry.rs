//! The audit record of a connection or request in progress, which is written on drop.

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use http::StatusCode;
use nova_audit::{Detail, DetailCode, Direction, GrpcStatus, Reason, RecordKind, SkipAction, Verdict};
use nova_daemon::audit::NODE_LOG_DIRS;
use nova_engine::input::Input;
use nova_model::host::Authority;
use nova_proto::ids::PodUid;
use nova_supervisor_config::Deployment;
use tracing::Span;
use tracing::field::display;

use super::event::{AuditEvent, SkippedAddr};
use super::sink::{AuditSink, next_inline_id};
use super::span::RecordSpan;
use crate::endpoint::EndpointSpec;
use crate::endpoint::addresses::Route;
use crate::protocol::headers::GRPC_STATUS;
use crate::protocol::message::{Headers, RequestParts};
use crate::protocol::trace_context::TraceId;
use crate::tls::CertificateFailure;

/// Maximum addresses in a record besides the chosen one.
const MAX_LISTED_ADDRESSES: usize = 8;

/// The state and setters that all stages of a record share.
pub struct Entry {
    pub(super) sink: Arc<AuditSink>,
    started: Instant,
    served: Cell<bool>,
    /// Whether the client is a supervisor, and no part of its request has reached the app.
    pub(super) may_report_refusal: bool,
    span: RecordSpan,
    pub(super) event: Box<AuditEvent>,
}

impl Entry {
    pub(super) fn open(
        sink: &Arc<AuditSink>,
        kind: RecordKind,
        direction: Direction,
        endpoint: &Arc<EndpointSpec>,
    ) -> Self {
        let mut event = Box::new(AuditEvent::new(kind, direction, endpoint));
        event.decision_id = next_inline_id();

        Self {
            sink: Arc::clone(sink),
            started: Instant::now(),
            served: Cell::new(false),
            may_report_refusal: false,
            span: RecordSpan::open(&event),
            event,
        }
    }

    /// Returns the ID of this record.
    pub fn decision_id(&self) -> &str {
        &self.event.decision_id
    }

    /// Returns the ID for error responses. A call ID is preferred, because it finds the records on both nodes.
    pub(crate) fn reported_id(&self) -> &str {
        if self.event.call_id.is_empty() { &self.event.decision_id } else { &self.event.call_id }
    }

    /// Sets the ID that the caller's supervisor has for this call.
    pub(crate) fn set_call_id(&mut self, id: &str) {
        self.event.call_id = id.into();
    }

    /// Sets the trace ID from a request's headers, if they have a valid one.
    pub(crate) fn set_trace_id(&mut self, headers: &impl Headers) {
        self.event.trace_id = TraceId::from_headers(headers);
    }

    /// Records that the client is a supervisor, which is told if its request does not reach the app.
    pub(crate) fn mark_from_supervisor(&mut self) {
        self.may_report_refusal = true;
    }

    /// Returns whether an error response may state that the request did not reach the app.
    pub(crate) fn may_report_refusal(&self) -> bool {
        self.may_report_refusal
    }

    /// Returns whether the record goes to the log of a `nova run` node.
    pub(crate) fn is_on_local_node(&self) -> bool {
        self.sink.deployment == Deployment::Local
    }

    /// Returns the command that explains this record in the node's deployment.
    pub(crate) fn explain_command(&self) -> String {
        let id = self.reported_id();
        let log = &self.sink.path;

        match self.sink.deployment {
            Deployment::Local => format!("nova why {id}"),
            Deployment::Kubernetes => format!("nova why --namespace={} {id}", self.event.endpoint.workload.tenant),
            Deployment::Platform if NODE_LOG_DIRS.iter().any(|dir| log.starts_with(dir)) => {
                format!("nova why {id}  # on this workload's node")
            }
            Deployment::Platform => {
                let log = log.display().to_string().replace('\'', r"'\''");
                format!("nova why --log '{log}' {id}  # on this workload's node")
            }
        }
    }

    /// Returns the debug span in which to do the work that this record describes.
    pub fn span(&self) -> Span {
        self.span.get()
    }

    /// Returns the endpoint's spec as of the time the record was opened.
    pub fn endpoint(&self) -> &Arc<EndpointSpec> {
        &self.event.endpoint
    }

    pub fn pod_uid(&self) -> &PodUid {
        &self.event.endpoint.pod_uid
    }

    pub(crate) fn set_src(&mut self, src: SocketAddr) {
        if self.event.src.replace(src).is_none() {
            self.span.record("src", display(src));
        }
    }

    pub(crate) fn event(&self) -> &AuditEvent {
        &self.event
    }

    pub(crate) fn start_time(&self) -> Instant {
        self.started
    }

    /// Backdates the start time, for a call that waited before its record was opened.
    pub(crate) fn set_start_time(&mut self, started: Instant) {
        self.started = started;
    }

    pub(crate) fn set_peer(&mut self, id: Arc<str>, ca: Option<&str>) {
        self.span.record("peer", &*id);
        self.event.peer = Some(id);
        ca.unwrap_or_default().clone_into(&mut self.event.peer_ca);
    }

    pub(crate) fn set_dest(&mut self, host: &str, port: u16) {
        self.event.dest.host = host.into();
        self.event.dest.port = port;
    }

    /// Sets the destination to that of `route`, and notes the Service that the app dialed.
    pub(crate) fn set_route(&mut self, route: &Route) {
        self.set_dest(route.host.as_str(), route.port);
        let dialed = Authority::new(&route.dialed, route.alias.port);
        self.event.dest.service = Some((route.is_through_service().then(|| Arc::clone(&route.alias.service)), dialed));
    }

    pub(crate) fn set_dialed_addr(&mut self, addr: SocketAddr) {
        self.event.dest.addr = Some(addr);
    }

    /// Lists an address that did not serve the call. Each is listed once, with the last thing that this call did to it.
    pub(crate) fn add_skipped(
        &mut self,
        addr: Option<SocketAddr>,
        action: SkipAction,
        reason: Reason,
        detail: Option<DetailCode>,
    ) {
        let Some(addr) = addr else { return };
        let list = &mut self.event.dest.skipped;
        let new = SkippedAddr { addr, action, reason: reason.as_str(), detail: detail.map_or("", DetailCode::as_str) };
        match list.iter().position(|listed| listed.addr == addr) {
            Some(index) if action != SkipAction::Skipped => list[index] = new,
            None if list.len() < MAX_LISTED_ADDRESSES => list.push(new),
            _ => {}
        }
    }

    /// Sets the name at the end of the destination's CNAME chain.
    pub(crate) fn set_canonical_name(&mut self, name: &str) {
        name.clone_into(&mut self.event.dest.canonical);
    }

    /// Sets the address that was blocked or unreachable, and the check or step that failed.
    pub(crate) fn set_dial_failure(&mut self, addr: Option<SocketAddr>, detail: Option<DetailCode>) {
        self.event.dest.addr = addr.or(self.event.dest.addr);
        if detail.is_some() {
            self.set_detail(detail);
        }
    }

    /// Names the certificate behind the record's detail. A dial may also have met that of another address.
    pub(crate) fn set_certificate_failure(&mut self, failure: Option<CertificateFailure>) {
        let own = failure.filter(|failure| self.event.detail == Some(Detail::Code(failure.detail)));
        self.event.certificate = own.map(|failure| failure.certificate);
    }

    /// Records that a connection is ready for the request, which is sent now.
    pub(crate) fn mark_sending(&mut self) {
        self.event.sent_after_us = Some(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX));
    }

    pub(crate) fn set_query(&mut self, query: String) {
        self.event.query = query;
    }

    pub(crate) fn set_request(&mut self, method: &str, path: &str) {
        self.event.method = method.into();
        self.event.path = path.into();
    }

    /// Records the sizes of the headers and the query. Call it before injection, which would reveal a secret's length.
    pub(crate) fn measure_head(&mut self, head: &impl RequestParts) {
        // A request can be authorized twice. With an MCP message, its head changes in between.
        if self.event.input.is_some() {
            return;
        }

        self.event.header_bytes = head.headers().serialized_len();
        self.event.query_bytes = head.uri().query().map_or(0, str::len);
    }

    /// Records whether the app named no port and the call was upgraded to port 443.
    pub(crate) fn set_upgraded(&mut self, is_upgraded: bool) {
        self.event.upgraded = is_upgraded;
    }

    /// Sets the server name of a rejected ClientHello.
    pub(crate) fn set_sni(&mut self, name: &str) {
        name.clone_into(&mut self.event.sni);
    }

    /// Records that the supervisor terminated the app's own TLS.
    pub(crate) fn mark_intercepted(&mut self) {
        self.event.intercepted = true;
    }

    /// Records that the call failed after it was allowed.
    pub fn fail(&mut self, reason: Reason) {
        self.event.verdict = Verdict::Error;
        self.event.reason = reason;
    }

    /// Records that something was allowed on this connection, which exempts it from flood summarization.
    pub(crate) fn mark_served(&self) {
        self.served.set(true);
    }

    pub(crate) fn set_credential(&mut self, name: &str) {
        self.event.credential = name.into();
    }

    /// Records that the call carries the credential `name`, which is the rule's `credential` or an additional one.
    pub(crate) fn mark_injected(&mut self, name: &str) {
        if name == self.event.credential {
            self.event.credential_injected = true;
        } else if self.event.additional_credentials.iter().all(|known| known != name) {
            self.event.additional_credentials.push(name.to_owned());
        }
    }

    /// Sets or clears the code that refines the reason.
    pub(crate) fn set_detail(&mut self, code: impl Into<Option<DetailCode>>) {
        self.replace_detail(code.into().map(Detail::Code));
    }

    /// Like [`Entry::set_detail`], for a detail that may be a sentence.
    pub(crate) fn replace_detail(&mut self, detail: Option<Detail>) {
        self.event.detail = detail;
    }

    /// Sets a description of the defect in a request, for its sender. It may contain names and locations, but never
    /// values.
    pub(crate) fn set_fault(&mut self, fault: String) {
        self.event.fault = fault;
    }

    /// Returns the input of the latest decision.
    pub(crate) fn input(&self) -> Option<&Input> {
        self.event.input.as_deref()
    }

    /// Returns the text passed to [`Entry::set_fault`], or an empty string.
    pub(crate) fn fault_text(&self) -> &str {
        &self.event.fault
    }

    /// Adopts a decision ID that was reported to the client before this record was opened.
    pub(crate) fn set_decision_id(&mut self, id: String) {
        self.event.decision_id = id.into();
    }

    /// Sets the HTTP status sent to the client.
    pub fn set_status(&mut self, status: u16) {
        self.event.status = Some(status);
    }

    /// Sets the gRPC status sent to the client.
    pub(crate) fn set_grpc_status(&mut self, status: u16) {
        self.event.grpc_status = Some(status);
    }

    /// Sets the gRPC status from a response's trailers, or from the head of a Trailers-Only response.
    pub(crate) fn read_grpc_status(&mut self, fields: &impl Headers) {
        // gRPC uses no other HTTP status.
        if self.event.status == Some(StatusCode::OK.as_u16())
            && let Some(value) = fields.value_of(GRPC_STATUS)
        {
            self.set_grpc_status(GrpcStatus::from_field(value).code());
        }
    }

    pub(crate) fn add_bytes(&mut self, from_caller: u64, to_caller: u64) {
        self.event.bytes_in += from_caller;
        self.event.bytes_out += to_caller;
    }

    pub(crate) fn set_close_reason(&mut self, reason: Reason) {
        self.event.close = Some(reason);
    }

    /// Writes an `open` record now, and turns this entry into the matching `close` record.
    pub(super) fn write_open(&mut self) {
        self.event.kind = RecordKind::Open;
        self.event.close = None;
        let now = self.stamp();

        // Otherwise only the failed handshakes of WebSockets would count towards the success rate.
        if self.event.is_decided_request() {
            self.sink.counters.count(&self.event);
        }

        self.write(now, true);
        self.event.kind = RecordKind::Close;
        self.event.close = Some(Reason::Aborted);
        self.event.follows_open = true;
    }

    /// Writes an `open` record for a request that was granted with `verdict` and `reason`, unless it has one. This entry
    /// stays a `request` record, and only that is counted.
    pub(super) fn write_in_progress(&mut self, verdict: Verdict, reason: Reason) {
        if self.event.follows_open {
            return;
        }

        let now = self.stamp();

        let event = AuditEvent::clone(&self.event);
        let open =
            AuditEvent { kind: RecordKind::Open, verdict, reason, bytes_in: 0, bytes_out: 0, close: None, ..event };
        self.sink.write(&open, now, false);
        self.event.follows_open = true;
    }

    /// Sets the time and duration, and returns the current instant, so that the sink need not read the clock again.
    fn stamp(&mut self) -> Instant {
        let now = Instant::now();
        self.event.time = SystemTime::now();
        self.event.served = self.served.get();
        self.event.duration_us = u64::try_from(now.duration_since(self.started).as_micros()).unwrap_or(u64::MAX);
        now
    }

    fn write(&self, now: Instant, immediate: bool) {
        self.sink.write(&self.event, now, immediate || matches!(self.event.verdict, Verdict::Deny | Verdict::Error));
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.span.finish(&self.event);
        let now = self.stamp();
        self.sink.counters.count(&self.event);
        self.write(now, self.event.kind == RecordKind::Close);
    }
}
