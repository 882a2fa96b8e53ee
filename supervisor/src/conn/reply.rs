//! Error responses for denied or failed requests, as RFC 9457 problem details or a gRPC status. They reveal nothing
//! about the node to external clients.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use nova_audit::{PublicReason, Reason};
use nova_framing::RejectionDiagnostic;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde::Serialize;

use super::body::ResponseBody;
use crate::audit::{Entry, next_decision_id};
use crate::protocol::message::Headers;
use crate::protocol::preamble::{REFUSAL, Refusal};

/// Response header that carries the decision ID.
pub(crate) const DECISION_ID: HeaderName = HeaderName::from_static("x-nova-decision-id");

/// The ASCII bytes that are percent-encoded in a `grpc-message` value.
const GRPC_MESSAGE_ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// The detail of a denial on a local node, where there is no policy owner to ask.
const LOCAL_DENIAL: &str = "no rule grants this call; on the host, pass the decision id to nova allow";

#[derive(Serialize)]
struct ProblemDetails<'a> {
    r#type: &'static str,
    title: &'static str,
    status: u16,
    detail: &'a str,
    /// The detail again, under the only name that AWS SDKs display.
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<&'a str>,
    decision_id: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    call: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    explain: Option<String>,
}

/// The format of an error response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorFormat {
    /// An HTTP error status with RFC 9457 problem details.
    Problem,
    /// HTTP 200 with a gRPC status and no body. gRPC clients treat any other HTTP status as a broken server.
    Grpc,
    /// Like `Grpc`, with the gRPC-Web content type.
    GrpcWeb,
}

impl ErrorFormat {
    /// Selects the format from the request's `Content-Type`.
    pub(crate) fn from_headers(headers: &impl Headers) -> Self {
        let value = headers.value_of(header::CONTENT_TYPE).unwrap_or_default();
        match value.strip_prefix(b"application/grpc") {
            Some([] | [b'+' | b';' | b' ', ..]) => Self::Grpc,
            Some([b'-', b'w', b'e', b'b', ..]) => Self::GrpcWeb,
            _ => Self::Problem,
        }
    }
}

/// Builds the error response for `reason`.
///
/// `call` describes the request and is passed only for guests on this node, which also receive the command that
/// explains the denial. External clients receive only the decision ID.
pub(crate) fn error_response(
    record: &mut Entry,
    reason: Reason,
    call: Option<&str>,
    format: ErrorFormat,
) -> Response<ResponseBody> {
    let mut response = match format {
        ErrorFormat::Problem => problem_response(record, reason.public(), call),
        ErrorFormat::Grpc => trailers_only(record, reason.public(), call, "application/grpc"),
        ErrorFormat::GrpcWeb => trailers_only(record, reason.public(), call, "application/grpc-web"),
    };

    let headers = response.headers_mut();
    headers.insert(DECISION_ID, decision_id_header(record));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));

    if let Some(refusal) = Refusal::from_reason(reason)
        && record.may_report_refusal()
    {
        headers.insert(REFUSAL, refusal.to_header());
    }

    response
}

/// Builds an error response with a JSON `body`. It has no [`REFUSAL`], so a calling supervisor forwards it to its app.
pub(crate) fn json_response(record: &mut Entry, status: StatusCode, body: String) -> Response<ResponseBody> {
    record.set_status(status.as_u16());
    let mut response = Response::new(ResponseBody::Text(Full::from(body)));
    *response.status_mut() = status;

    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(DECISION_ID, decision_id_header(record));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Returns the value of [`DECISION_ID`] for a response to this call.
pub(crate) fn decision_id_header(record: &Entry) -> HeaderValue {
    HeaderValue::from_str(record.reported_id()).unwrap_or(HeaderValue::from_static("-"))
}

/// Serializes a complete HTTP/1.1 error response with `Connection: close`. Used for clients that did not speak HTTP but
/// may log the bytes they receive.
pub(crate) fn raw_error_response(record: &mut Entry, reason: Reason, call: &str) -> Vec<u8> {
    let public = reason.public();
    let body = problem_body(record, public, Some(call));
    serialize_response(StatusCode::from_u16(public.status()).unwrap_or_default(), record.decision_id(), &body)
}

/// Serializes the response for a request that the validator rejected. No audit record exists yet, so a new decision ID
/// is returned with it.
pub(crate) fn raw_framing_error_response(error: &RejectionDiagnostic) -> (String, Vec<u8>) {
    let id = next_decision_id();
    let status = error.reason.status();
    let problem = ProblemDetails {
        r#type: "about:blank",
        title: title(PublicReason::Malformed),
        status: status.as_u16(),
        detail: &error.text,
        message: None,
        decision_id: &id,
        call: None,
        explain: None,
    };

    let response = serialize_response(status, &id, &problem.to_json());
    (id, response)
}

fn serialize_response(status: StatusCode, id: &str, body: &[u8]) -> Vec<u8> {
    let head = format!(
        "HTTP/1.1 {} {}\r\ncontent-type: application/problem+json\r\n{DECISION_ID}: {id}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        status.as_str(),
        status.canonical_reason().unwrap_or_default(),
        body.len(),
    );
    [head.as_bytes(), body].concat()
}

impl ProblemDetails<'_> {
    fn to_json(&self) -> Vec<u8> {
        // Serializing strings and numbers cannot fail. Even with an empty body, the header would carry the ID.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// Returns the specific validation error, if there is one, or else the generic description of the reason.
fn detail<'a>(record: &'a Entry, public: PublicReason, call: Option<&str>) -> &'a str {
    let is_denial = matches!(public, PublicReason::Denied | PublicReason::CalleeDenied);
    match record.fault_text() {
        "" if is_denial && call.is_some() && record.is_on_local_node() => LOCAL_DENIAL,
        "" if call.is_some() => public.guest_message(),
        "" => public.message(),
        message => message,
    }
}

fn problem_body(record: &mut Entry, public: PublicReason, call: Option<&str>) -> Vec<u8> {
    record.set_status(public.status());
    let id = record.reported_id();
    let problem = ProblemDetails {
        r#type: "about:blank",
        title: title(public),
        status: public.status(),
        detail: detail(record, public, call),
        message: (public == PublicReason::TooLarge).then(|| public.message()),
        decision_id: id,
        call,
        explain: call.map(|_| record.explain_command()),
    };
    problem.to_json()
}

fn problem_response(record: &mut Entry, public: PublicReason, call: Option<&str>) -> Response<ResponseBody> {
    let body = problem_body(record, public, call);
    let mut response = Response::new(ResponseBody::Text(Full::new(Bytes::from(body))));
    *response.status_mut() = StatusCode::from_u16(public.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));

    if let Some(challenge) = public.challenge() {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
    }

    response
}

/// Returns the trailers for a gRPC response whose upstream has gone.
pub(crate) fn unavailable_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("14"));
    trailers.insert("grpc-message", HeaderValue::from_static("upstream closed the connection or timed out"));
    trailers
}

/// Builds a gRPC Trailers-Only response. For guests the message includes the call, because gRPC libraries choose the
/// authority themselves and do not display it.
fn trailers_only(
    record: &mut Entry,
    public: PublicReason,
    call: Option<&str>,
    content_type: &'static str,
) -> Response<ResponseBody> {
    record.set_status(200);

    // Repeat the ID in the message, since few gRPC libraries display response headers.
    let id = record.reported_id();
    let text = match call {
        Some(call) => format!("{} (call: {call}; decision id: {id})", detail(record, public, Some(call))),
        None => format!("{} (decision id: {id})", detail(record, public, None)),
    };

    record.set_grpc_status(public.grpc_status());
    let mut response = Response::new(ResponseBody::Text(Full::default()));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert("grpc-status", HeaderValue::from(public.grpc_status()));
    let message = utf8_percent_encode(&text, GRPC_MESSAGE_ESCAPED).to_string();
    headers.insert("grpc-message", HeaderValue::from_str(&message).unwrap_or(HeaderValue::from_static("")));
    response
}

fn title(public: PublicReason) -> &'static str {
    match public {
        PublicReason::Ok => "",
        PublicReason::Denied | PublicReason::CalleeDenied => "denied by policy",
        PublicReason::MissingToken => "token required",
        PublicReason::InvalidToken => "invalid token",
        PublicReason::UseHttp => "use http:// for workloads",
        PublicReason::Malformed => "malformed request",
        PublicReason::EscapedSlash => "escaped slash",
        PublicReason::EscapedPercent => "escaped percent sign",
        PublicReason::EmptySegment => "empty segment",
        PublicReason::NoDestination => "no destination",
        PublicReason::Unsupported => "unsupported request",
        PublicReason::RequestTimeout => "request timed out",
        PublicReason::TooLarge => "request body too large",
        PublicReason::Unavailable => "unavailable",
        PublicReason::UpstreamFailed => "destination failed",
        PublicReason::BadResponse => "malformed response",
        PublicReason::Withheld => "response blocked",
        PublicReason::UpstreamTimeout => "destination timed out",
    }
}
