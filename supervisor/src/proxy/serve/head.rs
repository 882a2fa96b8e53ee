//! Heads of requests: what is checked of them, and how they name their destination, whatever the direction.

use http::{HeaderValue, Method, Uri, Version, header, request};
use nova_engine::input::Input;
use nova_engine::never;
use nova_engine::path::CanonicalPath;

use crate::audit::Record;
use crate::conn::HttpLimits;
use crate::conn::body::{BodyRules, InboundBody};
use crate::dial::UpstreamProtocol;
use crate::protocol::framing::{RejectionDiagnostic, MessageLimits, escape_target};
use crate::protocol::{framing, headers};
use crate::reason::Reason;

/// Checks an HTTP/2 request for what the gate checks in the bytes of HTTP/1.
///
/// # Errors
/// [`Reason::Malformed`], with the rule that it breaks in the record's detail.
pub fn check_fields(head: &request::Parts, body: &InboundBody, limits: &MessageLimits, record: &mut Record) -> Result<(), Reason> {
    if !matches!(body, InboundBody::Http2(_)) {
        return Ok(());
    }
    framing::check_request(head, limits).map_err(|rejection| {
        record.set_detail(rejection.as_str());
        record.set_fault(RejectionDiagnostic::for_fields(rejection, head, limits).text);
        Reason::Malformed
    })
}

/// Returns the method that a header or query parameter asks the server to execute instead of the request's own.
///
/// # Errors
/// Returns [`Reason::Malformed`] if the override is ambiguous or invalid.
pub fn method_override(head: &request::Parts, record: &mut Record) -> Result<Option<&'static str>, Reason> {
    let (values, query) = (headers::method_overrides(&head.headers), head.uri.query().unwrap_or_default());
    never::method_override(head.method.as_str(), values, query).map_err(|error| {
        record.set_fault(error.to_string());
        Reason::Malformed
    })
}

/// The input for deciding on a request between the two sides of `connect`, with all that rules look at in its head.
#[must_use]
pub fn request_input(
    connect: &Input,
    head: &request::Parts,
    method_override: Option<&str>,
    path: &CanonicalPath,
    is_upgrade: bool,
) -> Input {
    let input = connect.request(head.method.as_str(), path).with_method_override(method_override);
    if is_upgrade { input.with_upgrade(headers::WEBSOCKET) } else { input }
}

/// The rules for a request body; `speaks` says what the other side speaks. A stream of HTTP/2 may be silent where it
/// holds no connection of its own to the other side.
#[must_use]
pub fn body_rules(limits: &HttpLimits, body: &InboundBody, upstream: UpstreamProtocol) -> BodyRules {
    let rules = limits.request_body.clone();
    let is_multiplexed = upstream != UpstreamProtocol::Http1 && matches!(body, InboundBody::Http2(_));
    if is_multiplexed { rules.without_timeout() } else { rules }
}

/// RFC 6455 section 4.1. Everything else that `Upgrade` may name is ignored, as RFC 9110 section 7.8 lets a server do: clients
/// offer h2c with every request.
#[must_use]
pub fn is_websocket_upgrade(head: &request::Parts) -> bool {
    head.version == Version::HTTP_11 && head.method == Method::GET && headers::is_websocket_upgrade(&head.headers)
}

/// Returns whether an absolute target asks for TLS, or `None` for an unsupported scheme. `ws://` and `wss://`
/// (RFC 6455, section 3) are supported only in a WebSocket handshake.
#[must_use]
pub fn scheme_uses_tls(uri: &Uri, is_websocket: bool) -> Option<bool> {
    let scheme = uri.scheme_str()?;
    let schemes = [("http", false), ("https", true), ("ws", false), ("wss", true)];
    let supported = &schemes[..if is_websocket { 4 } else { 2 }];
    supported.iter().find(|(name, _)| name.eq_ignore_ascii_case(scheme)).map(|(_, tls)| *tls)
}

/// Names the destination as it was read. `dial` gives it the form of the version that the other side speaks.
///
/// # Errors
/// [`Reason::BadPath`], when that cannot be written.
pub fn rewrite_target(head: &mut request::Parts, authority: HeaderValue, path: &CanonicalPath) -> Result<(), Reason> {
    head.headers.insert(header::HOST, authority);
    head.uri = Uri::try_from(&*escape_target(path.path_and_query())).map_err(|_| Reason::BadPath)?;
    head.version = Version::HTTP_11;
    Ok(())
}
