//! What headers may cross the supervisor, in either direction.
//!
//! The order matters. First the headers that `Connection` names are removed, so that a client cannot name one of ours
//! there. Then every identity header of the client is removed, in whatever spelling. Only then ours are set.

mod names;

use http::{HeaderMap, HeaderName, HeaderValue, header};

pub use names::register_identity_headers;
use nova_engine::never::is_override_header;

use names::{HOP_BY_HOP_HEADERS, is_proxy_header, is_identity, normalize};

/// The header that carries the caller's verified identity to an app.
pub const XFCC: HeaderName = HeaderName::from_static("x-forwarded-client-cert");
/// The header that carries the caller's address to an app.
pub const XFF: HeaderName = HeaderName::from_static("x-forwarded-for");

/// What rules and `Upgrade` call the protocol.
pub const WEBSOCKET: &str = "websocket";

/// The only value that `Expect` may have.
pub const CONTINUE: &str = "100-continue";

/// Returns the values of `X-HTTP-Method-Override` and its equivalents, in any spelling.
pub fn method_overrides(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    headers.iter().filter(|(name, _)| is_override_header(&normalize(name))).map(|(_, value)| value.as_bytes())
}

/// Removes from a request what must not reach the next hop.
pub fn strip_request_headers(headers: &mut HeaderMap) {
    strip_request_headers_except(headers, &[]);
}

/// As [`strip_request_headers`], but the identity headers in `vouched` stay, in exactly this spelling.
pub fn strip_request_headers_except(headers: &mut HeaderMap, trusted: &[HeaderName]) {
    let wants_trailers = wants_trailers(headers);
    strip_connection(headers, trusted);
    strip_matching_except(headers, trusted, |name| is_identity(name) || is_proxy_header(name));
    // `Expect` is between the supervisor and one side. An app that refuses the body unread could take it for its next
    // request. Egress sets the header anew, and sends no body behind an answer.
    headers.remove(header::EXPECT);
    if wants_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
}

/// Removes from an answer what must not reach the next hop.
pub fn strip_response_headers(headers: &mut HeaderMap) {
    strip_connection(headers, &[]);
    strip_matching(headers, |name| {
        name.starts_with("x-nova-") || is_proxy_header(name) || name == "alt-svc" || name == XFCC.as_str()
    });
}

/// Removes from the trailers of either direction whatever would be removed from headers: apps may merge the two.
pub fn strip_trailers(trailers: &mut HeaderMap) {
    strip_connection(trailers, &[]);
    strip_matching(trailers, |name| {
        is_identity(name) || is_override_header(name) || is_proxy_header(name) || matches!(name, "alt-svc" | "trailer")
    });
}

/// Puts the pieces of a cookie together again: HTTP/2 may send them as fields of their own, and in HTTP/1 there is one.
pub fn join_cookies(headers: &mut HeaderMap) {
    let mut values = headers.get_all(header::COOKIE).iter();
    let (Some(first), Some(second)) = (values.next(), values.next()) else { return };
    let mut joined = first.as_bytes().to_vec();
    for value in std::iter::once(second).chain(values) {
        joined.extend_from_slice(b"; ");
        joined.extend_from_slice(value.as_bytes());
    }
    // Pieces of valid values make a valid value.
    if let Ok(joined) = HeaderValue::from_bytes(&joined) {
        headers.insert(header::COOKIE, joined);
    }
}

/// Sets the caller's identity, each header exactly once. Call it after [`strip_request_headers`].
pub fn set_identity(headers: &mut HeaderMap, xfcc: &HeaderValue, xff: &HeaderValue) {
    headers.insert(XFCC, xfcc.clone());
    headers.insert(XFF, xff.clone());
}

/// Whether the headers change the protocol to `websocket`, the one that rules know: `Upgrade` names it and nothing else, and
/// `Connection` names `Upgrade`.
#[must_use]
pub fn is_websocket_upgrade(headers: &HeaderMap) -> bool {
    let mut values = headers.get_all(header::UPGRADE).iter();
    let (Some(only), None) = (values.next(), values.next()) else { return false };
    only.as_bytes().eq_ignore_ascii_case(WEBSOCKET.as_bytes())
        && connection_tokens(headers).any(|name| name.eq_ignore_ascii_case("upgrade"))
}

/// Whether a request asks for datagrams (RFC 9298, RFC 9484): `Upgrade` names one of their protocols.
#[must_use]
pub fn requests_datagrams(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::UPGRADE).iter().filter_map(|value| value.to_str().ok());
    let mut names = values.flat_map(|value| value.split(',').map(str::trim));
    names.any(|name| ["connect-udp", "connect-ip"].iter().any(|protocol| name.eq_ignore_ascii_case(protocol)))
}

/// Puts the change to `websocket` back into cleaned headers: of a request after a grant, or of the 101.
pub fn set_websocket(headers: &mut HeaderMap) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(WEBSOCKET));
}

/// Whether the sender waits for 100 before it sends its body. The gate lets nothing else be expected.
#[must_use]
pub fn expects_continue(headers: &HeaderMap) -> bool {
    headers.contains_key(header::EXPECT)
}

/// Whether a request says that its sender reads the trailers of an answer.
#[must_use]
pub fn wants_trailers(headers: &HeaderMap) -> bool {
    headers
        .get_all(header::TE)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(|coding| coding.trim().eq_ignore_ascii_case("trailers"))
}

/// Headers in `vouched` stay: a proxy that passes on its caller's `Connection` must not lose that caller's address.
fn strip_connection(headers: &mut HeaderMap, trusted: &[HeaderName]) {
    if headers.contains_key(header::CONNECTION) {
        let to_remove: Vec<HeaderName> = connection_tokens(headers)
            .filter_map(|name| HeaderName::from_bytes(name.as_bytes()).ok())
            .filter(|name| name != header::HOST && name != header::CONTENT_LENGTH && !trusted.contains(name))
            .collect();
        for name in to_remove {
            headers.remove(name);
        }
    }
    for name in HOP_BY_HOP_HEADERS.iter() {
        headers.remove(name);
    }
}

/// The tokens of all `Connection` headers.
fn connection_tokens(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(',').map(str::trim).filter(|name| !name.is_empty()))
}

/// Removes `name` in every spelling in which some server takes a header for it.
pub fn remove_all_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    let normalized = normalize(name);
    strip_matching(headers, |other| *other == *normalized);
}

/// Removes the headers whose name matches in whatever spelling.
fn strip_matching(headers: &mut HeaderMap, matches: impl Fn(&str) -> bool) {
    strip_matching_except(headers, &[], matches);
}

fn strip_matching_except(headers: &mut HeaderMap, exempt: &[HeaderName], matches: impl Fn(&str) -> bool) {
    let should_remove = |name: &&HeaderName| matches(&normalize(name)) && !exempt.contains(name);
    // Most requests hold none, and then nothing is allocated.
    let to_remove: Vec<HeaderName> = headers.keys().filter(should_remove).cloned().collect();
    for name in to_remove {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests;
