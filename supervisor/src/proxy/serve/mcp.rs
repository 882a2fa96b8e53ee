//! Requests that a tool rule covers. The policy denies their head with [`Reason::NeedsMcpMessage`], so no permit exists
//! until the body has been read and the request has been authorized again with its message.
//!
//! A body that is malformed or too large is left to the other rules, and is rejected only if none of them allows it.

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use nova_audit::{PublicReason, Reason};
use nova_engine::input::McpMessage;
use serde_json::Value;
use tokio::time::timeout;

use super::{CallState, InboundRequest, NoResponseError, PreparedRequest, ProxySide, RequestSummary, Unprepared};
use crate::audit::{AttemptRecord, Record};
use crate::conn::body::{BufferBodyError, InboundBody, RequestBody, ResponseBody};
use crate::conn::reply::{ErrorFormat, error_response, json_response};
use crate::dial::OutboundRequest;
use crate::protocol::mcp::{self, McpError, McpRequest};
use crate::protocol::message::{Headers, Message, RequestParts};

/// A request whose decision depends on its body.
pub(crate) struct DeferredRequest<H> {
    request: Box<InboundRequest<H>>,
    record: Record,
    /// Whether the client waits for `100 Continue` before sending the body.
    pub(super) expects_continue: bool,
    /// The request summary to echo in error responses, if it may be disclosed.
    summary: Option<Box<RequestSummary>>,
}

/// An authorized request, or the response that denies it.
pub(super) type Resumed<R> = Result<PreparedRequest<R>, Box<Response<ResponseBody>>>;

impl<H> DeferredRequest<H> {
    pub(crate) fn new(
        request: Box<InboundRequest<H>>,
        mut record: Record,
        expects_continue: bool,
        summary: Option<Box<RequestSummary>>,
    ) -> Box<Self> {
        // The outcome if the client disconnects before it has sent the body.
        record.deny(Reason::Aborted);
        Box::new(Self { request, record, expects_continue, summary })
    }
}

/// Reads the message of a request, and authorizes it.
pub(super) async fn resume<R: OutboundRequest>(
    side: &impl ProxySide,
    deferred: DeferredRequest<R::Head>,
    call: &CallState,
) -> Result<Resumed<R>, NoResponseError> {
    let DeferredRequest { request, mut record, summary, .. } = deferred;

    let is_too_large = request.body.size_hint().lower() > side.spec().limits.max_buffered_body_bytes as u64;
    if is_too_large && allows_unparsed(side, &record) {
        return Ok(authorize(side, *request, &unparsed(), record, summary));
    }

    let Message { head, body } = *request;
    let (body, meter) = RequestBody::new(body, side.limits().request_body.clone());
    let buffered = buffer(side, body).await;
    record.add_bytes(meter.bytes(), 0);

    match buffered {
        Ok(body) => Ok(parse_and_authorize(side, Message { head, body }, record, summary)),
        Err(reason) => {
            let mut record = AttemptRecord::Unsent(record);
            let reason = call.record_unsent(&mut record, reason, &meter)?;
            let summary = summary.map(|summary| summary.format());
            Ok(Err(Box::new(error_response(&mut record, reason, summary.as_deref(), ErrorFormat::Problem))))
        }
    }
}

/// Reads a body into memory that is charged to the client's connection. It takes none of the endpoint's buffer permits,
/// which one slow remote client could exhaust.
async fn buffer(side: &impl ProxySide, mut body: RequestBody) -> Result<Bytes, Reason> {
    let limits = &side.spec().limits;
    let result = timeout(limits.body_timeout, body.read(limits.max_buffered_body_bytes)).await;

    match result.unwrap_or(Err(BufferBodyError::TimedOut)) {
        Ok(bytes) => Ok(bytes.into()),
        Err(BufferBodyError::TooLong) => {
            body.discard().await;
            Err(Reason::BodyTooLarge)
        }
        Err(BufferBodyError::TimedOut) => Err(Reason::BodyTimeout),
        Err(BufferBodyError::Aborted) => Err(Reason::Aborted),
    }
}

fn parse_and_authorize<R: OutboundRequest>(
    side: &impl ProxySide,
    request: Message<R::Head, Bytes>,
    mut record: Record,
    summary: Option<Box<RequestSummary>>,
) -> Resumed<R> {
    let Message { mut head, body } = request;
    let parsed = match mcp::parse(head.method(), head.headers(), &body) {
        Ok(parsed) if body.is_empty() => parsed,
        Ok(parsed) => {
            head.headers_mut().set(header::CONTENT_TYPE, &HeaderValue::from_static(mcp::CONTENT_TYPE));
            parsed
        }
        Err(_) if allows_unparsed(side, &record) => unparsed(),
        Err(error) => return Err(reject(error, &mut record)),
    };

    set_framing_headers(head.headers_mut(), body.len());
    let request = Message { head, body: InboundBody::Buffered(body, None) };
    authorize(side, request, &parsed, record, summary)
}

/// Returns whether some rule allows the request of `record`, whatever its body is.
fn allows_unparsed(side: &impl ProxySide, record: &Record) -> bool {
    let Some(head) = record.input() else { return false };
    side.decider().would_allow(record.pod_uid().as_str(), head.clone().with_mcp(&unparsed().message))
}

fn unparsed() -> McpRequest {
    McpRequest { id: Value::Null, message: McpMessage::new(McpMessage::UNPARSED) }
}

fn authorize<R: OutboundRequest>(
    side: &impl ProxySide,
    request: InboundRequest<R::Head>,
    parsed: &McpRequest,
    mut record: Record,
    summary: Option<Box<RequestSummary>>,
) -> Resumed<R> {
    let error_format = ErrorFormat::Problem;
    let reason = match side.authorize_request(request, &parsed.message, &mut record) {
        Ok((permit, forward, body)) => {
            return Ok(PreparedRequest {
                permit,
                forward,
                body,
                record,
                error_format,
                expects_continue: false,
                summary,
            });
        }
        Err(Unprepared::Denied(reason)) => reason,
        Err(Unprepared::NeedsMessage(_)) => Reason::EngineError,
    };

    record.deny(reason);
    if reason.public() == PublicReason::Denied {
        return Err(deny(parsed, reason, &mut record));
    }

    let summary = summary.map(|summary| summary.format());
    Err(Box::new(error_response(&mut record, reason, summary.as_deref(), error_format)))
}

fn set_framing_headers(headers: &mut impl Headers, body_len: usize) {
    for name in [header::EXPECT, header::TRANSFER_ENCODING, header::TRAILER] {
        headers.unset(name);
    }

    if body_len > 0 {
        headers.set(header::CONTENT_LENGTH, &body_len.into());
    }
}

fn reject(error: McpError, record: &mut Record) -> Box<Response<ResponseBody>> {
    record.deny(Reason::McpMalformed);
    record.set_detail(error.detail());
    record.set_fault(error.to_string());

    let body = mcp::encode_error(&Value::Null, mcp::INVALID_REQUEST, record.fault_text(), record.reported_id());
    Box::new(json_response(record, StatusCode::BAD_REQUEST, body))
}

/// Answers a JSON-RPC request with status 200, because clients treat 403 as a transport or login failure.
fn deny(request: &McpRequest, reason: Reason, record: &mut Record) -> Box<Response<ResponseBody>> {
    let cause = match (reason, record.fault_text()) {
        (Reason::McpMismatch, _) => describe_mismatch(&request.message),
        (_, "") => reason.public().message().to_owned(),
        (_, fault) => fault.to_owned(),
    };

    let body =
        mcp::encode_error(&request.id, mcp::DENIED, &format!("denied by nova policy: {cause}"), record.reported_id());
    let status = if request.id.is_null() { StatusCode::FORBIDDEN } else { StatusCode::OK };
    Box::new(json_response(record, status, body))
}

fn describe_mismatch(message: &McpMessage) -> String {
    let subject = match &message.tool {
        Some(tool) => format!("tool {tool:?}"),
        None => format!("method {:?}", message.method),
    };
    format!("no rule allows the {subject}; continue without it, or ask the user to allow it")
}
