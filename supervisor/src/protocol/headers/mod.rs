//! Header sanitization for both directions.
//!
//! Order matters. Headers listed in `Connection` are removed first, so that a client cannot use it to strip one of
//! ours, or one that has been checked. Then all client-supplied identity headers are removed, in any spelling. Ours are
//! set last.

mod names;

use http::{HeaderName, HeaderValue, header};

pub use names::register_identity_headers;

use super::message::Headers;
use names::{has_prefix, is_equivalent, is_hop_by_hop, is_identity, is_override_header, is_proxy_header};

/// The header that carries the caller's verified identity to an app.
pub const XFCC: HeaderName = HeaderName::from_static("x-forwarded-client-cert");
/// The header that carries the caller's address to an app.
pub const XFF: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The result of a gRPC call. It is in the trailers, or in the head of a response without a body.
pub(crate) const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The WebSocket protocol token, as used in rules and in `Upgrade`.
pub(crate) const WEBSOCKET: &str = "websocket";

/// The only accepted value of `Expect`.
pub(crate) const CONTINUE: &str = "100-continue";

const INTERNAL_PREFIX: &str = "x-nova-";

/// Prefixes of the schemes that authenticate a connection. Windows also accepts `Nego2` and `Kerberos` for `Negotiate`.
const CONNECTION_AUTH_SCHEMES: [&[u8]; 3] = [b"ntlm", b"nego", b"kerberos"];

/// Returns whether a request logs in with a scheme that also applies to the later requests on its connection.
pub(crate) fn authenticates_connection(headers: &impl Headers) -> bool {
    headers.values_of(header::AUTHORIZATION).any(|value| {
        let value = value.trim_ascii_start();
        let has_prefix = |prefix: &[u8]| value.get(..prefix.len()).is_some_and(|it| it.eq_ignore_ascii_case(prefix));
        CONNECTION_AUTH_SCHEMES.into_iter().any(has_prefix)
    })
}

/// Returns the values of `X-HTTP-Method-Override` and its equivalents, in any spelling.
pub(crate) fn method_overrides(headers: &impl Headers) -> impl Iterator<Item = &[u8]> {
    headers.fields().filter(|(name, _)| is_override_header(name)).map(|(_, value)| value)
}

/// Removes hop-by-hop, proxy and identity headers from a request.
pub fn strip_request_headers(headers: &mut impl Headers) {
    strip_request_headers_except(headers, &[]);
}

/// Like [`strip_request_headers`], but keeps the identity headers in `trusted`, in that exact spelling only.
pub(crate) fn strip_request_headers_except(headers: &mut impl Headers, trusted: &[HeaderName]) {
    strip_hop_headers(headers, trusted);
    strip_identity_headers(headers, trusted);
}

/// Removes the identity and forwarding headers, except those in `trusted`.
pub(crate) fn strip_identity_headers(headers: &mut impl Headers, trusted: &[HeaderName]) {
    headers.unset_if(|name| is_identity(name) && !is_listed(name, trusted));
}

/// Removes the headers that only a supervisor may set.
pub(crate) fn strip_internal_headers(headers: &mut impl Headers) {
    headers.unset_if(|name| has_prefix(name, INTERNAL_PREFIX));
}

/// Removes the hop-by-hop and proxy headers of a request, except those in `trusted`.
pub(crate) fn strip_hop_headers(headers: &mut impl Headers, trusted: &[HeaderName]) {
    let wants_trailers = wants_trailers(headers);
    strip_connection(headers, trusted);
    headers.unset_if(|name| is_proxy_header(name) && !is_listed(name, trusted));

    // `Expect` is handled per hop, because an app that rejects the body without reading it could parse it as the next
    // request. It is set again where no body is sent after a rejection.
    headers.unset(header::EXPECT);
    if wants_trailers {
        headers.set(header::TE, &HeaderValue::from_static("trailers"));
    }
}

/// Removes hop-by-hop, proxy and internal headers from a response.
pub fn strip_response_headers(headers: &mut impl Headers) {
    strip_connection(headers, &[]);
    headers.unset_if(|name| {
        let is_internal = has_prefix(name, INTERNAL_PREFIX) || is_equivalent(name, "x-forwarded-client-cert");
        is_internal || is_proxy_header(name) || is_equivalent(name, "alt-svc")
    });
}

/// Removes from trailers everything that is stripped from headers in either direction, since apps may merge the two.
pub fn strip_trailers(trailers: &mut impl Headers) {
    strip_connection(trailers, &[]);
    trailers.unset_if(|name| {
        let is_header_only = is_equivalent(name, "alt-svc") || is_equivalent(name, "trailer");
        is_identity(name) || is_override_header(name) || is_proxy_header(name) || is_header_only
    });
}

/// Joins multiple `Cookie` fields, which HTTP/2 allows, into the single field that HTTP/1 requires.
pub(crate) fn join_cookies(headers: &mut impl Headers) {
    if headers.values_of(header::COOKIE).nth(1).is_none() {
        return;
    }

    let values: Vec<_> = headers.values_of(header::COOKIE).collect();
    let joined = values.join(&b"; "[..]);

    // Joining valid values cannot fail.
    if let Ok(joined) = HeaderValue::from_bytes(&joined) {
        headers.set(header::COOKIE, &joined);
    }
}

/// Returns whether the headers request an upgrade to WebSocket, the only protocol that rules support. `Upgrade` must
/// list nothing else, and `Connection` must list `Upgrade`.
pub fn is_websocket_upgrade(headers: &impl Headers) -> bool {
    let mut values = headers.values_of(header::UPGRADE);
    let (Some(only), None) = (values.next(), values.next()) else { return false };
    only.eq_ignore_ascii_case(WEBSOCKET.as_bytes()) && has_connection_option(headers, "upgrade")
}

/// Returns whether `Connection` lists `option`.
pub(crate) fn has_connection_option(headers: &impl Headers, option: &str) -> bool {
    list_elements(headers, header::CONNECTION).any(|name| name.eq_ignore_ascii_case(option))
}

/// Returns whether `Upgrade` requests UDP or IP proxying (RFC 9298, RFC 9484).
pub(crate) fn requests_datagrams(headers: &impl Headers) -> bool {
    let mut names = list_elements(headers, header::UPGRADE);
    names.any(|name| ["connect-udp", "connect-ip"].iter().any(|protocol| name.eq_ignore_ascii_case(protocol)))
}

/// Restores the WebSocket upgrade headers after sanitization, on a granted request or its 101 response.
pub(crate) fn set_websocket(headers: &mut impl Headers) {
    headers.set(header::CONNECTION, &HeaderValue::from_static("Upgrade"));
    headers.set(header::UPGRADE, &HeaderValue::from_static(WEBSOCKET));
}

/// Returns whether the sender waits for `100 Continue`. The validator rejects all other expectations.
pub(crate) fn expects_continue(headers: &impl Headers) -> bool {
    headers.has(header::EXPECT)
}

/// Returns whether the request has `TE: trailers`.
pub(crate) fn wants_trailers(headers: &impl Headers) -> bool {
    list_elements(headers, header::TE).any(|coding| coding.eq_ignore_ascii_case("trailers"))
}

/// Removes the end-to-end headers that `Connection` lists. Call this before checking any header of a request, so that
/// the client cannot have one removed after a check has relied on it.
///
/// Those in `trusted` stay. A proxy that forwards its client's `Connection` header must not lose that client's address.
pub(crate) fn strip_connection_options(headers: &mut impl Headers, trusted: &[HeaderName]) {
    let mut listed: Vec<HeaderName> = list_elements(headers, header::CONNECTION)
        .filter(|name| !is_hop_by_hop(name.as_bytes()))
        .filter_map(|name| HeaderName::from_bytes(name.as_bytes()).ok())
        .filter(|name| name != header::HOST && name != header::CONTENT_LENGTH && !trusted.contains(name))
        .collect();
    if listed.is_empty() {
        return;
    }

    // A head can have thousands of both options and fields, so comparing each pair would hold up the thread.
    listed.sort_unstable_by(|left, right| left.as_str().cmp(right.as_str()));
    headers.unset_if(|name| {
        let lower_case = name.iter().map(u8::to_ascii_lowercase);
        listed.binary_search_by(|option| option.as_str().bytes().cmp(lower_case.clone())).is_ok()
    });
}

/// Removes hop-by-hop headers, except those in `trusted`.
fn strip_connection(headers: &mut impl Headers, trusted: &[HeaderName]) {
    // `Connection` is one of them.
    if headers.fields().any(|(name, _)| is_hop_by_hop(name)) {
        strip_connection_options(headers, trusted);
        headers.unset_if(is_hop_by_hop);
    }
}

/// Returns the non-empty elements of a comma-separated header, across all of its fields.
fn list_elements(headers: &impl Headers, name: HeaderName) -> impl Iterator<Item = &str> {
    let elements = headers.values_of(name).flat_map(|value| value.split(|byte| *byte == b','));
    elements.filter_map(|element| str::from_utf8(element.trim_ascii()).ok()).filter(|element| !element.is_empty())
}

/// Removes `name` in every spelling that some server treats as equivalent.
pub(crate) fn remove_all_spellings(headers: &mut impl Headers, name: &HeaderName) {
    headers.unset_if(|other| is_equivalent(other, name.as_str()));
}

fn is_listed(name: &[u8], list: &[HeaderName]) -> bool {
    list.iter().any(|listed| name.eq_ignore_ascii_case(listed.as_ref()))
}

#[cfg(test)]
mod tests;
