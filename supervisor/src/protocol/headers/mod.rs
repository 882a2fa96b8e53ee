//! Header sanitization for both directions.
//!
//! Order matters. Headers listed in `Connection` are removed first, so that a client cannot use it to strip one of
//! ours, or one that has been checked. Then all client-supplied identity headers are removed, in any spelling. Ours are
//! set last.

mod names;

use http::{HeaderMap, HeaderName, HeaderValue, header};

pub use names::register_identity_headers;
use nova_engine::method_guard::is_override_header;

use names::{is_hop_by_hop, is_identity, is_proxy_header, normalize};

/// The header that carries the caller's verified identity to an app.
pub const XFCC: HeaderName = HeaderName::from_static("x-forwarded-client-cert");
/// The header that carries the caller's address to an app.
pub const XFF: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The WebSocket protocol token, as used in rules and in `Upgrade`.
pub(crate) const WEBSOCKET: &str = "websocket";

/// The only accepted value of `Expect`.
pub(crate) const CONTINUE: &str = "100-continue";

/// Prefixes of the schemes that authenticate a connection. Windows also accepts `Nego2` and `Kerberos` for `Negotiate`.
const CONNECTION_AUTH_SCHEMES: [&[u8]; 3] = [b"ntlm", b"nego", b"kerberos"];

/// Returns whether a request logs in with a scheme that also applies to the later requests on its connection.
pub(crate) fn authenticates_connection(headers: &HeaderMap) -> bool {
    headers.get_all(header::AUTHORIZATION).iter().any(|value| {
        let value = value.as_bytes().trim_ascii_start();
        let has_prefix = |prefix: &[u8]| value.get(..prefix.len()).is_some_and(|it| it.eq_ignore_ascii_case(prefix));
        CONNECTION_AUTH_SCHEMES.into_iter().any(has_prefix)
    })
}

/// Returns the values of `X-HTTP-Method-Override` and its equivalents, in any spelling.
pub(crate) fn method_overrides(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    headers.iter().filter(|(name, _)| is_override_header(&normalize(name))).map(|(_, value)| value.as_bytes())
}

/// Removes hop-by-hop, proxy and identity headers from a request.
pub fn strip_request_headers(headers: &mut HeaderMap) {
    strip_request_headers_except(headers, &[]);
}

/// Like [`strip_request_headers`], but keeps the identity headers in `trusted`, in that exact spelling only.
pub(crate) fn strip_request_headers_except(headers: &mut HeaderMap, trusted: &[HeaderName]) {
    let wants_trailers = wants_trailers(headers);
    strip_connection(headers, trusted);
    strip_matching_except(headers, trusted, |name| is_identity(name) || is_proxy_header(name));

    // `Expect` is handled per hop, because an app that rejects the body without reading it could parse it as the next
    // request. Egress sets the header again and sends no body once a response has arrived.
    headers.remove(header::EXPECT);
    if wants_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
}

/// Removes hop-by-hop, proxy and internal headers from a response.
pub fn strip_response_headers(headers: &mut HeaderMap) {
    strip_connection(headers, &[]);
    strip_matching(headers, |name| {
        name.starts_with("x-nova-") || is_proxy_header(name) || name == "alt-svc" || name == XFCC.as_str()
    });
}

/// Removes from trailers everything that is stripped from headers in either direction, since apps may merge the two.
pub fn strip_trailers(trailers: &mut HeaderMap) {
    strip_connection(trailers, &[]);
    strip_matching(trailers, |name| {
        is_identity(name) || is_override_header(name) || is_proxy_header(name) || matches!(name, "alt-svc" | "trailer")
    });
}

/// Joins multiple `Cookie` fields, which HTTP/2 allows, into the single field that HTTP/1 requires.
pub(crate) fn join_cookies(headers: &mut HeaderMap) {
    let mut values = headers.get_all(header::COOKIE).iter();
    let (Some(first), Some(second)) = (values.next(), values.next()) else { return };
    let mut joined = first.as_bytes().to_vec();
    for value in std::iter::once(second).chain(values) {
        joined.extend_from_slice(b"; ");
        joined.extend_from_slice(value.as_bytes());
    }

    // Joining valid values cannot fail.
    if let Ok(joined) = HeaderValue::from_bytes(&joined) {
        headers.insert(header::COOKIE, joined);
    }
}

/// Returns whether the headers request an upgrade to WebSocket, the only protocol that rules support. `Upgrade` must
/// list nothing else, and `Connection` must list `Upgrade`.
pub fn is_websocket_upgrade(headers: &HeaderMap) -> bool {
    let mut values = headers.get_all(header::UPGRADE).iter();
    let (Some(only), None) = (values.next(), values.next()) else { return false };
    only.as_bytes().eq_ignore_ascii_case(WEBSOCKET.as_bytes())
        && list_elements(headers, header::CONNECTION).any(|name| name.eq_ignore_ascii_case("upgrade"))
}

/// Returns whether `Upgrade` requests UDP or IP proxying (RFC 9298, RFC 9484).
pub(crate) fn requests_datagrams(headers: &HeaderMap) -> bool {
    let mut names = list_elements(headers, header::UPGRADE);
    names.any(|name| ["connect-udp", "connect-ip"].iter().any(|protocol| name.eq_ignore_ascii_case(protocol)))
}

/// Restores the WebSocket upgrade headers after sanitization, on a granted request or its 101 response.
pub(crate) fn set_websocket(headers: &mut HeaderMap) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(WEBSOCKET));
}

/// Returns whether the sender waits for `100 Continue`. The validator rejects all other expectations.
pub(crate) fn expects_continue(headers: &HeaderMap) -> bool {
    headers.contains_key(header::EXPECT)
}

/// Returns whether the request has `TE: trailers`.
pub(crate) fn wants_trailers(headers: &HeaderMap) -> bool {
    list_elements(headers, header::TE).any(|coding| coding.eq_ignore_ascii_case("trailers"))
}

/// Removes the end-to-end headers that `Connection` lists. Call this before checking any header of a request, so that
/// the client cannot have one removed after a check has relied on it.
///
/// Those in `trusted` stay. A proxy that forwards its client's `Connection` header must not lose that client's address.
pub(crate) fn strip_connection_options(headers: &mut HeaderMap, trusted: &[HeaderName]) {
    let to_remove: Vec<HeaderName> = list_elements(headers, header::CONNECTION)
        .filter_map(|name| HeaderName::from_bytes(name.as_bytes()).ok())
        .filter(|name| name != header::HOST && name != header::CONTENT_LENGTH && !trusted.contains(name))
        .filter(|name| !is_hop_by_hop(name))
        .collect();
    for name in to_remove {
        headers.remove(name);
    }
}

/// Removes hop-by-hop headers, except those in `trusted`.
fn strip_connection(headers: &mut HeaderMap, trusted: &[HeaderName]) {
    strip_connection_options(headers, trusted);
    while let Some(name) = headers.keys().find(|name| is_hop_by_hop(name)).cloned() {
        headers.remove(name);
    }
}

/// Returns the non-empty elements of a comma-separated header, across all of its fields.
fn list_elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',').map(str::trim).filter(|element| !element.is_empty()))
}

/// Removes `name` in every spelling that some server treats as equivalent.
pub(crate) fn remove_all_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    let normalized = normalize(name);
    strip_matching(headers, |other| *other == *normalized);
}

/// Removes the headers whose normalized name satisfies `matches`.
fn strip_matching(headers: &mut HeaderMap, matches: impl Fn(&str) -> bool) {
    strip_matching_except(headers, &[], matches);
}

fn strip_matching_except(headers: &mut HeaderMap, exempt: &[HeaderName], matches: impl Fn(&str) -> bool) {
    let should_remove = |name: &&HeaderName| matches(&normalize(name)) && !exempt.contains(name);
    // Most requests have no match, in which case this does not allocate.
    let to_remove: Vec<HeaderName> = headers.keys().filter(should_remove).cloned().collect();
    for name in to_remove {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests;
