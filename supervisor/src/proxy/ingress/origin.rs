//! Forwarding headers (`X-Forwarded-For`, `X-Forwarded-Proto`, `Forwarded`) that report the client address to the app.

use std::borrow::Cow;
use std::net::IpAddr;

use http::{HeaderName, HeaderValue, header};
use nova_model::{ProxyPeer, TrustedProxy};
use nova_proto::ids::SpiffeId;

use crate::conn::Caller;
use crate::endpoint::addresses::Pods;
use crate::protocol::headers::XFF;
use crate::protocol::message::Headers;

const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// Forwarding header values for one connection.
pub(super) struct ForwardedHeaders {
    /// The peer's IP address.
    address: HeaderValue,
    /// The peer's IP address as a `Forwarded` element (RFC 7239).
    element: HeaderValue,
    /// `https` or `http`. Apps need the original scheme to build links and redirects.
    scheme: HeaderValue,
    /// Headers that the peer may set because it is a trusted proxy for this port.
    trusted_headers: Vec<HeaderName>,
    /// The host of the peer's workload, `<workload>.<tenant>.nova`, if it is one.
    workload: Option<Box<str>>,
}

impl ForwardedHeaders {
    /// Computes the values for `caller` on a port that trusts `proxies`.
    pub(super) fn new(caller: &Caller, is_tls: bool, proxies: &[TrustedProxy]) -> Self {
        let ip = caller.addr.map(|addr| addr.ip().to_canonical());
        let identity =
            caller.identity.as_ref().filter(|peer| peer.ca.is_none()).and_then(|peer| peer.spiffe_id.as_ref());
        let matches_caller = |proxy: &&TrustedProxy| match &proxy.from {
            ProxyPeer::Range(range) => ip.is_some_and(|ip| range.contains(&ip)),
            ProxyPeer::Identity(id) => identity == Some(id),
        };

        let names = proxies.iter().filter(matches_caller).flat_map(|proxy| &proxy.headers);
        let trusted_headers = names.filter_map(|name| HeaderName::from_bytes(name.as_bytes()).ok()).collect();
        let value = |text: String| HeaderValue::from_str(&text).unwrap_or(HeaderValue::from_static("unknown"));

        let element = match ip {
            Some(IpAddr::V6(ip)) => format!("for=\"[{ip}]\""),
            Some(IpAddr::V4(ip)) => format!("for={ip}"),
            None => "for=unknown".to_owned(),
        };

        let scheme = HeaderValue::from_static(client_scheme(is_tls, identity));
        let workload = identity.and_then(workload_host);
        let address = value(ip.map(|ip| ip.to_string()).unwrap_or_default());
        Self { address, element: value(element), scheme, trusted_headers, workload }
    }

    /// Returns the headers that the peer is trusted to set, as a proxy of this port or as the ingress controller among
    /// `pods` that has `address`. Call this for each request, since the pod may have gone.
    pub(super) fn trusted_headers(&self, pods: &Pods, address: Option<IpAddr>) -> Cow<'_, [HeaderName]> {
        match address.and_then(|address| pods.trusted_headers(address, self.workload.as_deref())) {
            Some(headers) => [&self.trusted_headers, &headers[..]].concat().into(),
            None => Cow::Borrowed(&self.trusted_headers),
        }
    }

    /// Appends the peer's address after any values from a trusted proxy.
    ///
    /// Untrusted headers must already have been stripped.
    pub(super) fn apply(&self, headers: &mut impl Headers) {
        append_to_list(headers, XFF, &self.address);
        // Keep a trusted proxy's value, which describes the original client.
        if !headers.has(X_FORWARDED_PROTO) {
            headers.set(X_FORWARDED_PROTO, &self.scheme);
        }
        if headers.has(header::FORWARDED) {
            append_to_list(headers, header::FORWARDED, &self.element);
        }
    }
}

/// Returns the scheme of the URL that the client has called. `identity` is its ID in the local trust domain.
///
/// A workload calls `http://`, and its supervisor adds the TLS. It could not follow a redirect to `https://`.
fn client_scheme(is_tls: bool, identity: Option<&SpiffeId>) -> &'static str {
    if is_tls && identity.and_then(workload_host).is_none() { "https" } else { "http" }
}

/// Returns the host of the workload that has `id` in the local trust domain, or `None` for another kind of ID.
fn workload_host(id: &SpiffeId) -> Option<Box<str>> {
    let segments: Vec<_> = id.as_str().split('/').collect();
    let ["spiffe:", "", _trust_domain, "t", tenant, "w", workload] = segments[..] else { return None };
    Some(format!("{workload}.{tenant}.nova").into())
}

/// Appends `last` to a list-valued header, merging repeated fields into one.
fn append_to_list(headers: &mut impl Headers, name: HeaderName, last: &HeaderValue) {
    let mut joined = Vec::new();
    for value in headers.values_of(name.clone()).filter(|value| !value.is_empty()) {
        joined.extend_from_slice(value);
        joined.extend_from_slice(b", ");
    }

    if joined.is_empty() {
        return headers.set(name, last);
    }

    // Concatenating valid header values cannot produce an invalid one.
    joined.extend_from_slice(last.as_bytes());
    headers.set(name, HeaderValue::from_bytes(&joined).as_ref().unwrap_or(last));
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;

    use super::*;
    use crate::protocol::headers::strip_request_headers_except;

    fn forward(peer_ip: &str, fields: &[(&'static str, &'static str)]) -> Vec<String> {
        let proxies = [
            TrustedProxy::new("10.0.8.0/24", []).unwrap(),
            TrustedProxy::new("2001:db8::/32", ["forwarded", "x-forwarded-for", "x-real-ip"]).unwrap(),
        ];

        let addr = Some(std::net::SocketAddr::new(peer_ip.parse().unwrap(), 1));
        let origin = ForwardedHeaders::new(&Caller { identity: None, addr }, false, &proxies);

        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, HeaderValue::from_static(value));
        }

        strip_request_headers_except(&mut headers, &origin.trusted_headers(&Pods::default(), None));
        origin.apply(&mut headers);
        let mut lines: Vec<_> =
            headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
        lines.sort();
        lines
    }

    const CLIENT_HEADERS: [(&str, &str); 6] = [
        ("x-forwarded-for", "203.0.113.9"),
        ("x-forwarded-for", "198.51.100.2, 198.51.100.3"),
        ("x_forwarded_for", "1.1.1.1"),
        ("x-forwarded-proto", "https"),
        ("x-real-ip", "203.0.113.9"),
        ("forwarded", "for=203.0.113.9"),
    ];

    #[test]
    fn scheme_ignores_tls_between_workloads() {
        let workload = SpiffeId::new("spiffe://example.org/t/shop/w/web").unwrap();
        let other = SpiffeId::new("spiffe://example.org/ns/shop/sa/web").unwrap();

        assert_eq!(client_scheme(true, Some(&workload)), "http");
        assert_eq!(client_scheme(true, Some(&other)), "https");
        assert_eq!(client_scheme(true, None), "https");
        assert_eq!(client_scheme(false, None), "http");
    }

    #[test]
    fn keeps_only_trusted_proxy_headers() {
        assert_eq!(forward("10.0.9.1", &CLIENT_HEADERS), ["x-forwarded-for: 10.0.9.1", "x-forwarded-proto: http"]);
        let list = "x-forwarded-for: 203.0.113.9, 198.51.100.2, 198.51.100.3";
        assert_eq!(
            forward("10.0.8.1", &CLIENT_HEADERS),
            [format!("{list}, 10.0.8.1"), "x-forwarded-proto: https".to_owned()]
        );

        let hop_by_hop = [("connection", "close, X-Forwarded-For"), ("x-forwarded-for", "203.0.113.9")];
        assert_eq!(
            forward("10.0.8.1", &hop_by_hop),
            ["x-forwarded-for: 203.0.113.9, 10.0.8.1", "x-forwarded-proto: http"],
            "the proxy's client must not be able to strip the header via `Connection`"
        );
        assert_eq!(forward("::ffff:10.0.8.1", &[]), ["x-forwarded-for: 10.0.8.1", "x-forwarded-proto: http"]);
        assert_eq!(
            forward("2001:db8::1", &CLIENT_HEADERS),
            [
                "forwarded: for=203.0.113.9, for=\"[2001:db8::1]\"".to_owned(),
                format!("{list}, 2001:db8::1"),
                "x-forwarded-proto: http".to_owned(),
                "x-real-ip: 203.0.113.9".to_owned()
            ]
        );
    }
}
