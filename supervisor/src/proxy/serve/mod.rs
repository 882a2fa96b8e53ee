//! The HTTP/1.1 and HTTP/2 server shared by ingress and egress.
//!
//! This module handles framing, streams and connection shutdown. Direction-specific behavior, chiefly authorization, is
//! supplied by a [`ProxySide`].
//!
//! ```text
//!          preface or ALPN          +--> direct --+
//! stream --+--> HTTP/1: validator --+--> hyper ---+             +--> denied: problem details or gRPC status
//!          |                                      +-> request --+
//!          +--> HTTP/2: streams, one task --------+             +--> prepare -> copy::forward -> response
//! ```
//!
//! All three pass every request to [`ProxySide::prepare`], so there is a single path to authorization. An allowed
//! WebSocket upgrade leaves HTTP/1.1 on the upstream's 101 response and lasts until the connection closes.

mod authority;
mod call;
mod direct;
mod graceful;
mod h1;
mod h2;
mod head;
mod mcp;
mod sniff;
mod stream;
mod unserved;
mod upgrade;
mod upload;

use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use http::{HeaderValue, Method, Request, Response, Uri, request};
use http_body_util::Full;
use nova_audit::{DetailCode, Reason};
use nova_engine::input::McpMessage;
use nova_framing::{RejectionDiagnostic, unescape_target};
use tracing::Instrument;

use self::call::PendingUpgrade;
use self::sniff::HttpVersion;
use crate::audit::{AttemptRecord, AuditSink, Entry, Record};
use crate::authz::{Decider, Permit};
use crate::conn::body::{InboundBody, RequestBodyMeter, ResponseBody};
use crate::conn::reply::{ErrorFormat, error_response};
use crate::conn::{CloseWatcher, ConnectionRegistry, HttpLimits};
use crate::credentials::BodyAction;
use crate::dial::{Dialer, HyperRequest, OutboundRequest, Selection};
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::limits::dial_queue::Ticket;
use crate::limits::flow::Flow;
use crate::net::stream::{PrefixedStream, Stream};
use crate::policy::active::PolicyCell;
use crate::protocol::message::{Headers, Message, RequestParts, ResponseParts};
use crate::protocol::preamble::{PROBE, UPLOADING};
use crate::proxy::copy::{self, Continuation, ForwardRequest, SwitchedUpstream};

pub(crate) use self::authority::{AuthorityCache, ParsedAuthority};
pub(crate) use self::call::{CallState, NoResponseError};
pub(crate) use self::graceful::drain_grace_period;
pub(crate) use self::h1::serve as serve_http1;
pub(crate) use self::head::{
    await_continue, body_rules, check_fields, forwards_expectation, is_grpc_call, is_websocket_upgrade, request_input,
    rewrite_target, scheme_uses_tls,
};
pub(crate) use self::mcp::DeferredRequest;

/// State shared by ingress and egress on one data-plane thread.
#[derive(Clone)]
pub(crate) struct WorkerContext {
    pub decider: Rc<Decider>,
    pub dialer: Rc<Dialer>,
    pub audit: Arc<AuditSink>,
    /// The decider's active policy, watched so that revoked connections are closed.
    pub policy: Arc<PolicyCell>,
    /// Open connections, as listed on the admin socket.
    pub registry: Arc<ConnectionRegistry>,
}

/// The direction-specific (ingress or egress) half of an HTTP connection.
pub(crate) trait ProxySide {
    /// Returns the endpoint that owns the connection.
    fn endpoint(&self) -> &Arc<Endpoint>;
    /// Returns the endpoint configuration that applies for the connection's lifetime.
    fn spec(&self) -> &EndpointSpec;
    /// Returns the remote client's address, or `None` if the client is the app.
    fn client_addr(&self) -> Option<SocketAddr> {
        None
    }
    /// Returns whether the client is the app or has presented a certificate.
    fn is_authenticated(&self) -> bool {
        self.client_addr().is_none()
    }
    /// Returns whether the client is a supervisor that writes each request itself, and so follows
    /// [`crate::protocol::preamble`].
    fn is_supervisor(&self) -> bool {
        false
    }
    fn limits(&self) -> &HttpLimits;
    /// Returns whether requests flow to or from the guest.
    fn flow(&self) -> Flow;
    fn decider(&self) -> &Decider;
    fn audit(&self) -> &AuditSink;

    /// Returns whether the policy still allows the connection itself, regardless of its requests.
    fn is_still_allowed(&self) -> bool {
        true
    }

    /// Returns whether the client is on a Unix socket and may send the socket's name as the authority.
    fn allows_socket_authority(&self) -> bool {
        false
    }

    /// Returns whether the connection was accepted during a drain, in which case its first request is still served.
    fn accepted_during_drain(&self) -> bool {
        false
    }

    /// Returns whether the client should open a new connection, which may lead to a replica that works.
    fn should_reconnect(&self) -> bool {
        false
    }

    /// Returns whether a request must pass [`Self::wait_for_addresses`] before it is prepared.
    fn awaits_addresses(&self, _method: &Method) -> bool {
        false
    }

    /// Waits briefly for the first address table, if the destination in `uri` or the `Host` header depends on it.
    fn wait_for_addresses(&self, _uri: &Uri, _host: Option<&[u8]>) -> impl Future<Output = ()> {
        std::future::ready(())
    }

    /// Opens the audit record for a request that has not been parsed yet.
    fn new_record(&self) -> Record;

    /// Validates and authorizes a request, then rebuilds it so that the upstream receives exactly the request that the
    /// policy evaluated.
    fn prepare<R: OutboundRequest>(
        &self,
        head: R::Head,
        body: InboundBody,
    ) -> Result<PreparedRequest<R>, PrepareError<R::Head>>;

    /// Performs the part of [`Self::prepare`] that is repeated once an MCP message has been read.
    fn authorize_request<R: OutboundRequest>(
        &self,
        request: InboundRequest<R::Head>,
        message: &McpMessage,
        record: &mut Record,
    ) -> Result<(Permit, ForwardRequest<R>, BodyAction), Unprepared<R::Head>>;

    /// Handles an HTTP/1 CONNECT request, or returns `None` if this side is not a forward proxy.
    fn open_tunnel(
        &self,
        _request: &mut Request<InboundBody>,
        _call: &CallState,
    ) -> impl Future<Output = Option<Response<ResponseBody>>> {
        std::future::ready(None)
    }

    /// Performs the part of credential injection that waits for the request body or for a token.
    fn complete_injection<R: OutboundRequest>(
        &self,
        _permit: &Permit,
        forward: ForwardRequest<R>,
        _body: BodyAction,
        _record: &mut Record,
    ) -> impl Future<Output = Result<ForwardRequest<R>, Reason>> {
        std::future::ready(Ok(forward))
    }

    /// Opens a connection to the upstream that `permit` grants.
    fn connect(
        &self,
        permit: &Permit,
        selection: &Selection,
        ticket: Ticket,
        record: &mut Record,
    ) -> impl Future<Output = Result<Stream, Reason>>;

    /// Resolves when something that the permit depends on, such as a bearer token, expires.
    fn until_expired(&self, _: &Permit) -> impl Future<Output = Reason> {
        std::future::pending()
    }
}

/// Returns whether an HTTP/1.1 request is a supervisor's probe. Like a PING, that is neither authorized nor forwarded.
fn is_probe(side: &impl ProxySide, method: &Method, headers: &impl Headers) -> bool {
    method == Method::OPTIONS && side.is_supervisor() && headers.has(PROBE)
}

fn probe_response() -> Response<ResponseBody> {
    Response::new(ResponseBody::Text(Full::default()))
}

/// Waits until a request can be decided: for the audit log's budget, and for the first address table.
async fn wait_for_turn(side: &impl ProxySide, method: &Method, uri: &Uri, headers: &impl Headers) {
    side.audit().throttle(side.spec(), side.client_addr(), uri.path()).await;

    if side.awaits_addresses(method) {
        Box::pin(side.wait_for_addresses(uri, headers.value_of(http::header::HOST))).await;
    }
}

/// A request as received from the client.
pub(crate) type InboundRequest<H> = Message<H, InboundBody>;

/// An authorized request that is ready to forward.
pub(crate) struct PreparedRequest<R> {
    pub permit: Permit,
    /// The rewritten request.
    pub forward: ForwardRequest<R>,
    /// Body processing that is still required.
    pub body: BodyAction,
    pub record: Record,
    /// The format of error responses for this client.
    pub error_format: ErrorFormat,
    /// Whether the client waits for `100 Continue` before sending the body.
    pub expects_continue: bool,
    /// The request summary to echo in error responses, if it may be disclosed.
    pub summary: Option<Box<RequestSummary>>,
}

/// The reason why [`ProxySide::prepare`] has no request to forward.
pub(crate) enum PrepareError<H> {
    /// The response to send to the client.
    Denied(Box<Response<ResponseBody>>),
    Deferred(Box<DeferredRequest<H>>),
}

/// The reason why [`ProxySide::authorize_request`] has issued no permit.
pub(crate) enum Unprepared<H> {
    Denied(Reason),
    /// The policy needs the MCP message in the body of this request.
    NeedsMessage(Box<InboundRequest<H>>),
}

impl<H> Unprepared<H> {
    /// Classifies the policy's denial of a request.
    pub(crate) fn new(reason: Reason, head: H, body: InboundBody) -> Self {
        match reason {
            Reason::NeedsMcpMessage => Self::NeedsMessage(Box::new(Message { head, body })),
            reason => Self::Denied(reason),
        }
    }
}

impl<H> From<Reason> for Unprepared<H> {
    fn from(reason: Reason) -> Self {
        Self::Denied(reason)
    }
}

/// A request's method and target, formatted lazily because only error responses need them.
pub(crate) struct RequestSummary {
    method: Method,
    uri: Uri,
}

impl RequestSummary {
    pub(crate) fn from_request(request: &impl RequestParts) -> Box<Self> {
        Box::new(Self { method: request.method().clone(), uri: request.uri().clone() })
    }

    /// Formats the method and up to 512 characters of the target. The query is omitted because it may be sensitive.
    pub(crate) fn format(&self) -> String {
        let target = self.uri.to_string();
        let target = unescape_target(&target);
        let target = target.split(['?', '#']).next().unwrap_or_default();
        format!("{} {}", self.method, target.chars().take(512).collect::<String>())
    }
}

/// The outcome of serving a connection.
pub(crate) struct ServeOutcome {
    pub reason: Reason,
    /// A protocol violation that occurred outside any request.
    pub violation: Option<ProtocolViolation>,
}

/// A protocol violation that is not attributable to a request.
pub(crate) struct ProtocolViolation {
    /// Audit detail that identifies the violated rule.
    detail: DetailCode,
    /// Human-readable description of the violation.
    fault: Option<RejectionDiagnostic>,
    /// The decision ID sent to the client, if an error response was written.
    decision_id: Option<String>,
}

impl ProtocolViolation {
    /// Writes the violation to the connection's audit record.
    pub(crate) fn write_to(self, record: &mut Entry) {
        record.set_detail(self.detail);
        let Some(fault) = self.fault else { return };
        if let Some(id) = self.decision_id {
            record.set_status(fault.reason.status().as_u16());
            record.set_decision_id(id);
        }
        record.set_fault(fault.text);
    }
}

impl From<DetailCode> for ProtocolViolation {
    fn from(detail: DetailCode) -> Self {
        Self { detail, fault: None, decision_id: None }
    }
}

impl ServeOutcome {
    fn new(reason: Reason) -> Self {
        Self { reason, violation: None }
    }
}

/// Detects the HTTP version and serves the connection until it ends, the endpoint closes or the policy revokes it.
pub(crate) async fn serve(
    side: &impl ProxySide,
    stream: PrefixedStream,
    close_watcher: &mut CloseWatcher,
) -> ServeOutcome {
    let version = sniff::detect_version(side, stream, close_watcher).await;
    close_watcher.replay_stage();

    match version {
        Ok((HttpVersion::Http1, stream)) => serve_http1(side, stream, close_watcher).await,
        // Boxed because the future is large and few clients use HTTP/2.
        Ok((HttpVersion::Http2, stream)) => Box::pin(h2::serve(side, stream, close_watcher)).await,
        Err(reason) => ServeOutcome::new(reason),
    }
}

fn still_allows(side: &impl ProxySide, call: &CallState) -> bool {
    call.active_permit().is_none_or(|permit| side.decider().still_allows(&permit, side.endpoint()))
}

/// Forwards an authorized request and returns the upstream's response, or an error response if that fails. After a 101,
/// both connections are stored in `call`.
async fn forward<R: OutboundRequest>(
    side: &impl ProxySide,
    prepared: PreparedRequest<R>,
    call: &CallState,
) -> Result<Message<R::ResponseHead, ResponseBody>, NoResponseError> {
    let PreparedRequest { permit, mut forward, body, mut record, error_format, summary, .. } = prepared;
    let meter = Rc::clone(&forward.meter);
    let errors = ErrorResponder { error_format, summary };
    if body.requires_buffering() || permit.token().is_some() {
        let span = record.span();
        // Boxed because few requests need it and its future is large.
        forward = match Box::pin(side.complete_injection(&permit, forward, body, &mut record).instrument(span)).await {
            Ok(forward) => forward,
            Err(reason) => {
                let mut record = AttemptRecord::Unsent(record);
                let reason = call.record_unsent(&mut record, reason, &meter)?;
                side.audit().throttle_denial(&side.spec().pod_uid).await;
                return Ok(errors.respond(&mut record, reason).into());
            }
        };
    }

    let span = record.span();
    let is_websocket = permit.input().upgrade().is_some();

    let connect = async |selection: &Selection, ticket, record: &mut Record| {
        side.connect(&permit, selection, ticket, record).await
    };
    let exchange = call.start_exchange(&permit, &meter, record);
    let result = pin!(copy::forward(forward, exchange, is_websocket, call.is_http2(), connect)).instrument(span).await;

    // When connections are queued for admission, do not hold a reservation while idle.
    if !side.endpoint().make_room(side.flow()) || side.should_reconnect() {
        call.close_after_response();
    }

    match result {
        Ok((response, Continuation::None)) => Ok(response),
        Ok((mut response, Continuation::Upload { upload, keeps_alive })) => {
            if !keeps_alive && !meter.is_done() {
                call.close_after_response();
            }
            if side.is_supervisor() && !call.is_http2() {
                response.head.headers_mut().set(UPLOADING, &HeaderValue::from_static("1"));
            }

            call.continue_upload(upload);
            Ok(response)
        }
        Ok((response, Continuation::Switched(switched))) => {
            let SwitchedUpstream { stream: upstream, exchange } = *switched;
            let client = call.client_upgrade.take().ok_or(NoResponseError)?;
            call.pending_upgrade.replace(Some(Box::new(PendingUpgrade { client, upstream, permit, exchange })));
            Ok(response)
        }
        Err((record, reason)) => errors.respond_to_failure(call, record, reason, &meter).map(Message::from),
    }
}

/// Builds the error response for a request that was authorized.
struct ErrorResponder {
    error_format: ErrorFormat,
    summary: Option<Box<RequestSummary>>,
}

impl ErrorResponder {
    fn respond(self, record: &mut AttemptRecord, reason: Reason) -> Response<ResponseBody> {
        let summary = self.summary.map(|summary| summary.format());
        error_response(record, reason, summary.as_deref(), self.error_format)
    }

    /// Records a failure of [`copy::forward`], and returns the response if the client is to get one.
    fn respond_to_failure(
        self,
        call: &CallState,
        mut record: AttemptRecord,
        reason: Reason,
        meter: &RequestBodyMeter,
    ) -> Result<Response<ResponseBody>, NoResponseError> {
        match call.record_failure(&mut record, reason, meter)? {
            // Propagate the reset, as a direct connection would. Often the client's own deadline has passed and the app
            // noticed first.
            Reason::UpstreamCancelled if self.error_format == ErrorFormat::Grpc => Err(NoResponseError),
            reason => Ok(self.respond(&mut record, reason)),
        }
    }
}

/// Calls [`ProxySide::prepare`] for a request from hyper or h2.
fn prepare_hyper(
    side: &impl ProxySide,
    request: Request<InboundBody>,
) -> Result<PreparedRequest<HyperRequest>, PrepareError<request::Parts>> {
    let (head, body) = request.into_parts();
    side.prepare(head, body)
}

#[cfg(test)]
pub(super) mod tests;
