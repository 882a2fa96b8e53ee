//! Shared helpers for the HTTP/2 tests.

use std::net::TcpStream;

use nova_testkit::h2::{H2Conn, request_headers};
use nova_testkit::{AppLog, GuestStream, HTTPS_PORT, Node, NodeOptions, RULES, TlsClient, dial, read_request};

/// Plaintext HTTP port.
const PLAINTEXT_PORT: u16 = 8080;

pub(crate) fn plan() -> NodeOptions {
    NodeOptions {
        rules: format!(
            "{RULES}  - id: outside-to-a-plain
    tenant: t
    from: {{cidr: NET.96/28}}
    to: {{workload: service-a, port: plain}}
    http: {{methods: [GET, POST], paths: ['/v1/orders/**']}}
"
        ),
        ..NodeOptions::default().with_port("{name: plain, port: 8080, target_port: 18080, mode: tcp, protocol: http}")
    }
}

pub(crate) fn connect_plaintext(node: &Node) -> TcpStream {
    dial(&node.ip(99), &format!("{}:{PLAINTEXT_PORT}", node.ip(21))).unwrap()
}

pub(crate) fn connect_as_x(node: &Node) -> H2Conn<TlsClient> {
    node.connect_h2(&node.svid("x"), HTTPS_PORT)
}

pub(crate) fn head_with<'a>(
    method: &'a str,
    path: &'a str,
    extra_headers: &[(&'a str, &'a str)],
) -> Vec<(&'a str, &'a str)> {
    let mut fields = request_headers(method, path);
    fields.extend(extra_headers);
    fields
}

/// Starts a chunked response that never ends for `/endless`, and returns an empty 200 for any other path.
pub(crate) fn endless_app(mut link: GuestStream, app: &AppLog) {
    while let Ok(request) = read_request(&mut link) {
        app.record(&request);
        if request.contains("/endless") {
            link.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\npiece\r\n");
        } else {
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    }
}
