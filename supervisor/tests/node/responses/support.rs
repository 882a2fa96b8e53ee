//! Shared fixtures: a node whose service-a has a port in each mode, and helpers for HTTP/1.1 and HTTP/2 egress.

use nova_testkit::upstream::tls::{TlsServer, TlsUpstream, UpstreamConn, server_tls_config};
use nova_testkit::{GuestStream, HttpResponse, Node, NodeOptions, issue_cert};
use serde_json::json;

/// Plaintext HTTP port of service-a.
pub(crate) const PLAIN_PORT: u16 = 8080;
/// HTTPS port of service-a that requires no client certificate.
pub(crate) const TLS_PORT: u16 = 9444;

pub(crate) const ALPN_H2_FIRST: &[&str] = &["h2", "http/1.1"];

pub(crate) fn start() -> Node {
    Node::start_with(options())
}

pub(super) fn options() -> NodeOptions {
    let options = NodeOptions::default()
        .with_port("{name: plain, port: 8080, target_port: 18080, mode: tcp, protocol: http}")
        .with_port("{name: open, port: 9444, target_port: 18080, mode: tls, protocol: http}")
        .edit_rule("x-to-api", json!({"http": {"methods": ["GET", "HEAD", "POST"]}}));

    let external_rule = |port: &str| {
        format!(
            "  - id: outside-to-{port}\n    tenant: t\n    from: {{cidr: NET.96/28}}\n    to: {{workload: service-a, port: {port}}}\n    \
             http: {{methods: [GET, HEAD, POST, PUT], paths: ['/v1/orders/**']}}\n"
        )
    };
    options.with_rules(&external_rule("plain")).with_rules(&external_rule("open"))
}

/// Starts the TLS upstream for `api.test`.
pub(crate) fn start_api_host(
    node: &Node,
    alpn: &[&str],
    serve: impl Fn(&UpstreamConn, TlsServer) + Send + Sync + 'static,
) -> TlsUpstream {
    let certificate = issue_cert(&node.web_ca, "spiffe://web/api", "api.test");
    TlsUpstream::start(&node.addr(80, 9443), server_tls_config(&certificate, alpn), serve)
}

pub(crate) fn pseudo_headers<'a>(method: &'a str, authority: &'a str, path: &'a str) -> Vec<(&'a str, &'a str)> {
    vec![(":method", method), (":scheme", "http"), (":authority", authority), (":path", path)]
}

/// Sends a proxy request and returns the response. `tail` is everything after the `Host` header.
pub(crate) fn proxy_request(link: &mut GuestStream, method: &str, url: &str, tail: &str) -> HttpResponse {
    let host = url.split('/').nth(2).unwrap();
    link.round_trip(format!("{method} {url} HTTP/1.1\r\nHost: {host}\r\n{tail}"))
}
