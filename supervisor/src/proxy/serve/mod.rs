//! HTTP from a caller, in both versions and for both directions: framing, streams, and what cuts them. What differs between
//! ingress and egress, above all what is decided, is a [`Side`].
//!
//! ```text
//!            preface or ALPN
//!   stream ---------+--> h1: the gate, then hyper -----\               /--> refused: problem details or a gRPC status
//!                    \--> h2: streams, one task of all --+-> request --+
//!                                                                       \--> Side::prepare -> copy::forward -> answer
//! ```
//! Both versions hand each request to [`Side::prepare`]: there is no second way to the decision. A request of HTTP/1.1 that was
//! granted a WebSocket leaves HTTP with the 101 of the other side (`upgrade`) and ends with its connection.

mod call;
mod farewell;
mod h1;
mod h2;
mod head;
mod named;
mod sniff;
mod stream;
mod unserved;
mod upgrade;

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use http::{Method, Request, Response, Uri};
use hyper::body::Incoming;

use self::sniff::HttpVersion;
use crate::audit::{AuditSink, Entry, Record, AttemptRecord};
use crate::authz::{Decider, Permit};
use crate::conn::body::{InboundBody, ResponseBody};
use crate::conn::reply::{ErrorFormat, error_response};
use crate::conn::{CloseWatcher, HttpLimits, ConnectionRegistry};
use crate::credentials::BodyAction;
use crate::dial::Dialer;
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::limits::flow::Flow;
use crate::net::stream::{PrefixedStream, Stream};
use crate::policy::active::PolicyCell;
use crate::protocol::framing::{RejectionDiagnostic, unescape_target};
use crate::proxy::copy;
use crate::proxy::copy::ForwardRequest;
use crate::reason::Reason;

pub use self::call::{CallState, NoResponse};
pub use self::farewell::drain_grace_period;
pub use self::h1::serve as serve_http1;
pub use self::head::{
    scheme_uses_tls, is_websocket_upgrade, body_rules, check_fields, method_override, request_input, rewrite_target,
};
pub use self::named::{AuthorityCache, ParsedAuthority};

/// What both directions of one data-plane thread work with.
#[derive(Clone)]
pub struct WorkerContext {
    /// What decides.
    pub decider: Rc<Decider>,
    /// What opens connections for permits.
    pub dialer: Rc<Dialer>,
    /// Where decisions are written down.
    pub audit: Arc<AuditSink>,
    /// The policy that the decider uses: connections end when it no longer allows them.
    pub policy: Arc<PolicyCell>,
    /// The open connections, for an operator.
    pub registry: Arc<ConnectionRegistry>,
}

/// What differs between ingress and egress, for the HTTP of one connection.
pub trait ProxySide {
    /// Whose connection it is.
    fn endpoint(&self) -> &Arc<Endpoint>;
    /// What the whole connection is judged by.
    fn spec(&self) -> &EndpointSpec;
    /// The address of a caller from outside; an app has none.
    fn client_addr(&self) -> Option<SocketAddr> {
        None
    }
    /// What its messages must keep to.
    fn limits(&self) -> &HttpLimits;
    /// Where its requests go.
    fn flow(&self) -> Flow;
    /// What decides.
    fn decider(&self) -> &Decider;
    /// Where requests are written down.
    fn audit(&self) -> &AuditSink;

    /// Whether the connection itself is still allowed, whatever goes on over it.
    fn is_still_allowed(&self) -> bool {
        true
    }

    /// Whether the caller is on a Unix socket, and may name that instead of a host.
    fn allows_socket_authority(&self) -> bool {
        false
    }

    /// Whether the connection came when the endpoint drained already: its first request is still served.
    fn accepted_during_drain(&self) -> bool {
        false
    }

    /// Opens the record of a request that nothing is known of yet.
    fn new_record(&self) -> Record;

    /// Checks, decides and re-makes a request; `Err` is the refusal to answer with. What is decided is what is sent.
    ///
    /// # Errors
    /// The answer.
    fn prepare(&self, request: Request<InboundBody>, call: &CallState) -> Result<PreparedRequest, Box<Response<ResponseBody>>>;

    /// Answers a request to the supervisor itself, a CONNECT to its proxy. `Err`: any other request, which goes on.
    fn respond_locally(
        &self,
        request: Request<Incoming>,
        _call: &CallState,
    ) -> impl Future<Output = Result<Response<ResponseBody>, Request<Incoming>>> {
        std::future::ready(Err(request))
    }

    /// Does what must be done with the body before a permitted request can go.
    ///
    /// # Errors
    /// Why it must not go.
    fn process_body(
        &self,
        _permit: &Permit,
        forward: ForwardRequest,
        _body: BodyAction,
        _record: &mut Record,
    ) -> impl Future<Output = Result<ForwardRequest, Reason>> {
        std::future::ready(Ok(forward))
    }

    /// Opens a connection to where a permitted request goes.
    fn connect(&self, permit: &Permit, record: &mut Record) -> impl Future<Output = Result<Stream, Reason>>;

    /// Resolves when something that `permit` rests on ends by itself, such as a token.
    fn until_expired(&self, _: &Permit) -> impl Future<Output = Reason> {
        std::future::pending()
    }
}

/// A request that may go.
pub struct PreparedRequest {
    /// What was granted.
    pub permit: Permit,
    /// What is sent.
    pub forward: ForwardRequest,
    /// What is still to be done with its body.
    pub body: BodyAction,
    /// The request's record.
    pub record: Record,
    /// How the caller reads a refusal.
    pub error_format: ErrorFormat,
    /// The caller waits for 100 before it sends the body.
    pub expects_continue: bool,
    /// What the caller is told that it asked for, if it may be told.
    pub summary: Option<RequestSummary>,
}

/// Method and target of a request, to be told to its caller: most answers do without.
pub struct RequestSummary {
    method: Method,
    uri: Uri,
}

impl RequestSummary {
    /// Of this request.
    #[must_use]
    pub fn from_request<B>(request: &Request<B>) -> Self {
        Self { method: request.method().clone(), uri: request.uri().clone() }
    }

    /// As far as it may be written down: without the query.
    #[must_use]
    pub fn format(&self) -> String {
        let target = self.uri.to_string();
        let target = unescape_target(&target);
        let target = target.split(['?', '#']).next().unwrap_or_default();
        format!("{} {}", self.method, target.chars().take(512).collect::<String>())
    }
}

impl PreparedRequest {
    /// Whether a WebSocket is granted, and the request asks for it.
    fn is_upgrade(&self) -> bool {
        self.permit.input().upgrade().is_some()
    }
}

/// How a connection ended.
pub struct ServeOutcome {
    /// Why.
    pub reason: Reason,
    /// Bytes that were refused outside of any request.
    pub violation: Option<ProtocolViolation>,
}

/// Bytes that were refused outside of any request.
pub struct ProtocolViolation {
    /// Which rule they break.
    detail: &'static str,
    /// The same in words.
    fault: Option<RejectionDiagnostic>,
    /// The decision id that the caller was told, if it was.
    decision_id: Option<String>,
}

impl ProtocolViolation {
    /// Writes down what was wrong.
    pub fn write_to(self, record: &mut Entry) {
        record.set_detail(self.detail);
        let Some(fault) = self.fault else { return };
        if let Some(id) = self.decision_id {
            record.set_status(fault.reason.status().as_u16());
            record.set_decision_id(id);
        }
        record.set_fault(fault.text);
    }
}

impl From<&'static str> for ProtocolViolation {
    fn from(detail: &'static str) -> Self {
        Self { detail, fault: None, decision_id: None }
    }
}

impl ServeOutcome {
    fn new(reason: Reason) -> Self {
        Self { reason, violation: None }
    }
}

/// Serves the connection, in the version that its caller speaks, until it ends, the endpoint closes, or the policy no longer
/// allows it.
pub async fn serve(side: &impl ProxySide, stream: PrefixedStream, mut close_watcher: CloseWatcher) -> ServeOutcome {
    let version = sniff::detect_version(side, stream, &mut close_watcher).await;
    close_watcher.replay_stage();
    match version {
        Ok((HttpVersion::Http1, stream)) => serve_http1(side, stream, close_watcher).await,
        // Boxed: few callers speak it, and its state is large.
        Ok((HttpVersion::Http2, stream)) => Box::pin(h2::serve(side, stream, close_watcher)).await,
        Err(reason) => ServeOutcome::new(reason),
    }
}

fn still_allows(side: &impl ProxySide, call: &CallState) -> bool {
    call.active_permit().is_none_or(|permit| side.decider().still_allows(&permit))
}

/// Buffers the request body if its credential depends on it. On failure, returns the response for the client.
async fn buffer_body(
    side: &impl ProxySide,
    mut prepared: PreparedRequest,
    call: &CallState,
) -> Result<PreparedRequest, Result<Response<ResponseBody>, NoResponse>> {
    let meter = Rc::clone(&prepared.forward.meter);
    match side.process_body(&prepared.permit, prepared.forward, prepared.body, &mut prepared.record).await {
        Ok(forward) => Ok(PreparedRequest { forward, ..prepared }),
        Err(reason) => {
            let mut record = AttemptRecord::Unsent(prepared.record);
            let reason = call.record_unsent(&mut record, reason, &meter).map_err(Err)?;
            side.audit().throttle_denial(&side.spec().pod_uid).await;
            Err(Ok(error_response(&mut record, reason, prepared.summary.map(|summary| summary.format()).as_deref(), prepared.error_format)))
        }
    }
}

/// Sends a permitted request to the other side and gives its answer, or ours when there is none.
async fn forward(side: &impl ProxySide, mut prepared: PreparedRequest, call: &CallState) -> Result<Response<ResponseBody>, NoResponse> {
    if prepared.body.requires_buffering() {
        // Boxed: rare, and it reads a body.
        prepared = match Box::pin(buffer_body(side, prepared, call)).await {
            Ok(prepared) => prepared,
            Err(response) => return response,
        };
    }
    let PreparedRequest { permit, forward, record, error_format, summary, .. } = prepared;
    let summary = || summary.as_ref().map(RequestSummary::format);
    let meter = Rc::clone(&forward.meter);
    match copy::forward(forward, record, async |record: &mut Record| side.connect(&permit, record).await).await {
        Ok(response) => Ok(response),
        Err((mut record, reason)) => {
            let reason = call.record_failure(&mut record, reason, &meter)?;
            if reason == Reason::UpstreamCancelled && error_format == ErrorFormat::Grpc {
                // Clients read it off the reset, as without us: often their own deadline is over, and the app has noticed first.
                return Err(NoResponse);
            }
            Ok(error_response(&mut record, reason, summary().as_deref(), error_format))
        }
    }
}
