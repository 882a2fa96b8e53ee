//! Requests that a tool rule covers. The policy denies their head with [`Reason::NeedsMcpMessage`], so no permit exists
//! until the body has been read and the request has been authorized again with its message.

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header, request};
use nova_engine::input::McpMessage;
use serde_json::Value;
use tokio::time::timeout;

use super::{CallState, NoResponseError, PreparedRequest, ProxySide, RequestSummary, Unprepared};
use crate::audit::{AttemptRecord, Record};
use crate::conn::body::{BufferBodyError, InboundBody, RequestBody, ResponseBody};
use crate::conn::reply::{ErrorFormat, error_response, json_response};
use crate::protocol::mcp::{self, McpError, McpRequest};
use crate::reason::{PublicReason, Reason};

/// A request whose decision depends on its body.
pub struct DeferredRequest {
    request: Box<Request<InboundBody>>,
    record: Record,
    /// Whether the client waits for `100 Continue` before sending the body.
    pub(super) expects_continue: bool,
    /// The request summary to echo in error responses, if it may be disclosed.
    summary: Option<Box<RequestSummary>>,
}

/// An authorized request, or the response that denies it.
pub(super) type Resumed = Result<PreparedRequest, Box<Response<ResponseBody>>>;

impl DeferredRequest {
    pub(crate) fn new(
        request: Box<Request<InboundBody>>,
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
pub(super) async fn resume(
    side: &impl ProxySide,
    deferred: DeferredRequest,
    call: &CallState,
) -> Result<Resumed, NoResponseError> {
    let DeferredRequest { request, mut record, summary, .. } = deferred;

    let (head, body) = request.into_parts();
    let (body, meter) = RequestBody::new(body, side.limits().request_body.clone());
    let buffered = buffer(side, body).await;
    record.add_bytes(meter.bytes(), 0);

    match buffered {
        Ok(body) => Ok(authorize(side, Request::from_parts(head, body), record, summary, call)),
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

fn authorize(
    side: &impl ProxySide,
    request: Request<Bytes>,
    mut record: Record,
    summary: Option<Box<RequestSummary>>,
    call: &CallState,
) -> Resumed {
    let (mut head, body) = request.into_parts();
    let parsed = mcp::parse(&head.method, &head.headers, &body).map_err(|error| reject(error, &mut record))?;

    set_body_headers(&mut head, body.len());
    head.extensions.insert(parsed.message.clone());
    let request = Request::from_parts(head, InboundBody::Buffered(body, None));

    let error_format = ErrorFormat::Problem;
    let reason = match side.authorize_request(request, call, &mut record) {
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
        return Err(deny(&parsed, reason, &mut record));
    }

    let summary = summary.map(|summary| summary.format());
    Err(Box::new(error_response(&mut record, reason, summary.as_deref(), error_format)))
}

fn set_body_headers(head: &mut request::Parts, body_len: usize) {
    for name in [header::EXPECT, header::TRANSFER_ENCODING, header::TRAILER] {
        head.headers.remove(name);
    }

    if body_len > 0 {
        head.headers.insert(header::CONTENT_LENGTH, body_len.into());
        head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(mcp::CONTENT_TYPE));
    }
}

fn reject(error: McpError, record: &mut Record) -> Box<Response<ResponseBody>> {
    record.deny(Reason::McpMalformed);
    record.set_detail(error.into());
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
