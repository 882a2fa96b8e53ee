//! Shared fixtures: a node whose service-a has a port in each mode, and helpers for HTTP/1.1 and HTTP/2 egress.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use nova_supervisor::identity::IssuedCertificate;
use nova_testkit::h2::H2Conn;
use nova_testkit::{
    GuestStream, HttpResponse, Node, NodeOptions, POD_A, POD_X, Shared, issue_cert, read_head, read_request,
    read_response,
};
use serde_json::json;

/// Plaintext HTTP port of service-a.
pub(crate) const PLAIN_PORT: u16 = 8080;
/// HTTPS port of service-a that requires no client certificate.
pub(crate) const TLS_PORT: u16 = 9444;

pub(crate) const ALPN_H2_FIRST: &[&str] = &["h2", "http/1.1"];

pub(crate) fn start() -> Node {
    let plan = NodeOptions::default()
        .with_port("{name: plain, port: 8080, target_port: 18080, mode: tcp, protocol: http}")
        .with_port("{name: open, port: 9444, target_port: 18080, mode: tls, protocol: http}")
        .edit_rule("x-to-api", json!({"http": {"methods": ["GET", "HEAD", "POST"]}}));
    let external_rule = |port: &str| {
        format!(
            "  - id: outside-to-{port}\n    tenant: t\n    from: {{cidr: NET.96/28}}\n    to: {{workload: service-a, port: {port}}}\n    \
             http: {{methods: [GET, HEAD, POST, PUT], paths: ['/v1/orders/**']}}\n"
        )
    };
    Node::start_with(NodeOptions {
        rules: format!("{}{}{}", plan.rules, external_rule("plain"), external_rule("open")),
        ..plan
    })
}

pub(crate) fn certificate(node: &Node) -> IssuedCertificate {
    issue_cert(&node.web_ca, "spiffe://web/api", "api.test")
}

/// Opens an HTTP/2 connection from x through a CONNECT tunnel.
pub(crate) fn tunnel(node: &Node, authority: &str) -> H2Conn<GuestStream> {
    let mut link = node.connect_proxy(POD_X);
    link.send(format!("CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n\r\n"));
    assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 200"));
    H2Conn::client(link)
}

pub(crate) fn pseudo_headers<'a>(method: &'a str, authority: &'a str, path: &'a str) -> Vec<(&'a str, &'a str)> {
    vec![(":method", method), (":scheme", "http"), (":authority", authority), (":path", path)]
}

/// Sends a proxy request and returns the response. `tail` is everything after the `Host` header.
pub(crate) fn proxy_request(link: &mut GuestStream, method: &str, url: &str, tail: &str) -> HttpResponse {
    let host = url.split('/').nth(2).unwrap();
    link.send(format!("{method} {url} HTTP/1.1\r\nHost: {host}\r\n{tail}"));
    read_response(link).unwrap()
}

/// Makes service-a report the id of the connection on which each request arrived. Returns the list of closed connection
/// ids.
pub(crate) fn serve_connection_ids(node: &Node) -> Shared<Vec<usize>> {
    let (next, closed) = (AtomicUsize::new(0), Shared::<Vec<usize>>::default());
    let closed_ids = Arc::clone(&closed);
    node.guest(POD_A).serve(move |mut link, _| {
        let id = next.fetch_add(1, Ordering::SeqCst);
        while let Ok(request) = read_request(&mut link) {
            link.send(response_with_id(&request, id));
        }
        closed_ids.lock().unwrap().push(id);
    });
    closed
}

/// Builds a response that carries the connection id in `X-Number` and, if it has one, in the body.
pub(crate) fn response_with_id(request: &str, id: usize) -> String {
    let body = id.to_string();
    let framing = if request.contains("/chunked") {
        "Transfer-Encoding: chunked".to_owned()
    } else {
        format!("Content-Length: {}", body.len())
    };
    match request {
        _ if request.starts_with("HEAD") => format!("HTTP/1.1 200 OK\r\n{framing}\r\nX-Number: {id}\r\n\r\n"),
        _ if request.contains("/same") => {
            format!("HTTP/1.1 304 Not Modified\r\n{framing}\r\nX-Number: {id}\r\n\r\n")
        }
        _ => format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nX-Number: {id}\r\n\r\n{body}", body.len()),
    }
}
