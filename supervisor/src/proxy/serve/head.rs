//! Request head validation and rewriting, shared by ingress and egress.

use http::{HeaderValue, Method, Uri, Version, header};
use nova_audit::Reason;
use nova_engine::input::{Input, McpMessage};
use nova_engine::path::CanonicalPath;
use nova_framing::{MessageLimits, RejectionDiagnostic};

use crate::audit::Record;
use crate::conn::HttpLimits;
use crate::conn::body::{BodyRules, InboundBody, RequestBody};
use crate::conn::reply::ErrorFormat;
use crate::dial::UpstreamProtocol;
use crate::protocol::headers;
use crate::protocol::message::{Headers, RequestParts};

/// Applies to an HTTP/2 request the checks that the validator applies to HTTP/1 on the wire.
///
/// # Errors
/// Returns [`Reason::Malformed`] and writes the violated rule to the record's detail.
pub(crate) fn check_fields(
    head: &impl RequestParts,
    body: &InboundBody,
    limits: &MessageLimits,
    record: &mut Record,
) -> Result<(), Reason> {
    let InboundBody::Http2(_) = body else { return Ok(()) };

    let head = &*head.to_parts();
    nova_framing::check_request(head, limits).map_err(|rejection| {
        record.set_detail(rejection.detail());
        record.set_fault(RejectionDiagnostic::for_fields(rejection, head, limits).text);
        Reason::Malformed
    })
}

/// Builds the policy input for a request by extending the connection's input with the fields that rules match on.
pub(crate) fn request_input(
    connect: &Input,
    head: &impl RequestParts,
    method_override: Option<&str>,
    path: &CanonicalPath,
    is_upgrade: bool,
    message: Option<&McpMessage>,
) -> Input {
    let mut input = connect.request(head.method().as_str(), path).with_method_override(method_override);
    if let Some(message) = message {
        input = input.with_mcp(message);
    }

    if is_upgrade { input.with_upgrade(headers::WEBSOCKET) } else { input }
}

/// Returns the limits for a request body, given the upstream's HTTP version.
///
/// An HTTP/2 stream has no body timeout if the upstream is multiplexed, since it then ties up no connection.
pub(crate) fn body_rules(limits: &HttpLimits, body: &InboundBody, upstream: UpstreamProtocol) -> BodyRules {
    let rules = limits.request_body.clone();
    let is_multiplexed = upstream != UpstreamProtocol::Http1 && matches!(body, InboundBody::Http2(_));
    if is_multiplexed { rules.without_timeout() } else { rules }
}

/// Returns whether the upstream is to answer the client's `Expect: 100-continue`. An HTTP/2 client is told to continue
/// at once, and so is one whose upstream uses only HTTP/2.
pub(crate) fn forwards_expectation(body: &InboundBody, upstream: UpstreamProtocol) -> bool {
    !upstream.is_only_http2() && matches!(body, InboundBody::Http1(_))
}

/// Restores `Expect`, and withholds `body` until the upstream has asked for it.
pub(crate) fn await_continue(head: &mut impl RequestParts, body: &mut RequestBody) {
    body.wait_for_continue();
    head.headers_mut().set(header::EXPECT, &HeaderValue::from_static(headers::CONTINUE));
}

/// Returns whether the request is a gRPC call over HTTP/2, which a server can tell apart from others on the same port.
pub(crate) fn is_grpc_call(head: &impl RequestParts) -> bool {
    head.version() == Version::HTTP_2 && ErrorFormat::from_headers(head.headers()) == ErrorFormat::Grpc
}

/// Returns whether the request is a WebSocket handshake (RFC 6455, section 4.1).
///
/// Other `Upgrade` values are ignored, as RFC 9110, section 7.8 permits. Some clients offer h2c on every request.
pub(crate) fn is_websocket_upgrade(head: &impl RequestParts) -> bool {
    head.version() == Version::HTTP_11 && head.method() == Method::GET && headers::is_websocket_upgrade(head.headers())
}

/// Returns whether an absolute target's scheme implies TLS, or `None` if the scheme is unsupported.
///
/// `ws://` and `wss://` (RFC 6455, section 3) are supported only in a WebSocket handshake.
pub(crate) fn scheme_uses_tls(uri: &Uri, is_websocket: bool) -> Option<bool> {
    let scheme = uri.scheme_str()?;
    let schemes = [("http", false), ("https", true), ("ws", false), ("wss", true)];
    let supported = &schemes[..if is_websocket { 4 } else { 2 }];
    supported.iter().find(|(name, _)| name.eq_ignore_ascii_case(scheme)).map(|(_, tls)| *tls)
}

/// Rewrites the request with its canonical authority and with `target`, in HTTP/1.1 form. The dialer converts it to the
/// upstream's version.
pub(crate) fn rewrite_target(head: &mut impl RequestParts, authority: &HeaderValue, target: Uri) {
    head.headers_mut().set(header::HOST, authority);
    head.set_http11();
    *head.uri_mut() = target;
}
