//! Shared helpers for the HTTP/2 tests.

use std::net::TcpStream;

use nova_testkit::http::h2::{H2Conn, H2Response, PROTOCOL_ERROR, request_headers};
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, TlsClient, dial};
use serde_json::json;

const PLAINTEXT_PORT: u16 = 8080;

pub(crate) fn options() -> NodeOptions {
    let allow_post = json!({"http": {"methods": ["GET", "POST"]}});
    NodeOptions::default().with_plain_port().edit_rule("outside-to-a-plain", allow_post)
}

/// Starts a node and connects to `service-a` as `x`.
pub(crate) fn start_connected() -> (Node, H2Conn<TlsClient>) {
    let node = Node::start_with(options());
    let h2 = connect_as_x(&node);
    (node, h2)
}

pub(crate) fn connect_plaintext(node: &Node) -> TcpStream {
    dial(&node.ip(99), &node.addr(21, PLAINTEXT_PORT)).unwrap()
}

pub(crate) fn connect_as_x(node: &Node) -> H2Conn<TlsClient> {
    node.connect_h2(&node.svid("x"), HTTPS_PORT)
}

pub(crate) fn head_with<'a>(method: &'a str, path: &'a str, extra: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    [&request_headers(method, path), extra].concat()
}

/// Returns whether the supervisor or h2 rejected the request as malformed.
pub(crate) fn is_malformed(response: &H2Response) -> bool {
    response.reset == Some(PROTOCOL_ERROR) || response.status() == 400
}

/// Counts the lines of `request` that equal `line`, ignoring case.
pub(crate) fn count_lines(request: &str, line: &str) -> usize {
    request.split("\r\n").filter(|candidate| candidate.eq_ignore_ascii_case(line)).count()
}
