//! Shared helpers for the name resolution tests.

use std::io::{self, Read};
use std::net::Shutdown;

use nova_testkit::{
    GuestStream, HttpResponse, Node, NodeOptions, POD_X, RULES, Upstream, has_fields, read_head, wait_until,
};
use serde_json::Value;

use super::dns_server::{DnsQuery, DnsServer};

/// Rules that allow opaque tunnels to `*.dns.test` at any address in the test network.
pub(crate) const WILDCARD_RULES: &str = "
  - id: x-to-wildcard
    tenant: t
    from: {workload: x}
    to: {external: '*.dns.test', port: 8080, addresses: [NET.0/24]}
    tls: none
  - id: b-to-wildcard
    tenant: t
    from: {workload: b}
    to: {external: '*.dns.test', port: 8080, addresses: [NET.0/24]}
    tls: none
";

/// Returns options with a resolver timeout long enough that lookups never time out on a loaded machine.
pub(crate) fn options() -> NodeOptions {
    NodeOptions {
        rules: format!("{RULES}{WILDCARD_RULES}"),
        resolver: "servers = [\"NET.53:5353\"]\ntimeout = \"60s\"",
        ..NodeOptions::default()
    }
}

/// Starts the DNS server that the node is configured to use.
pub(crate) fn start_dns(node: &Node, handler: impl Fn(&DnsQuery) -> Vec<Vec<u8>> + Send + Sync + 'static) -> DnsServer {
    DnsServer::start(&node.addr(53, 5353), handler)
}

/// Starts a node, its DNS server and an echo server on port 8080, whose IP address is passed to `handler`.
pub(crate) fn start_with_dns(
    options: NodeOptions,
    handler: impl Fn(&DnsQuery, &str) -> Vec<Vec<u8>> + Send + Sync + 'static,
) -> (Node, DnsServer, Upstream) {
    let node = Node::start_with(options);
    let upstream_ip = node.ip(80);
    let dns = start_dns(&node, move |query| handler(query, &upstream_ip));
    let upstream = start_echo(&node.addr(80, 8080));
    (node, dns, upstream)
}

/// A DNS handler that resolves every name to `ip`.
pub(crate) fn resolve_all(query: &DnsQuery, ip: &str) -> Vec<Vec<u8>> {
    query.addresses(60, &[ip])
}

/// Starts a TCP echo server.
pub(crate) fn start_echo(address: &str) -> Upstream {
    Upstream::start(address, |stream| {
        let _ = io::copy(&mut &stream, &mut &stream).and_then(|_| stream.shutdown(Shutdown::Write));
    })
}

/// Waits for `count` connections and asserts that there are no more.
pub(crate) fn assert_accepted(upstream: &Upstream, count: usize) {
    wait_until(&format!("{count} connections are accepted"), || upstream.accepted() >= count);
    assert_eq!(upstream.accepted(), count);
}

/// Sends a CONNECT from `pod` and returns the status and the link, which is a tunnel after a 200.
pub(crate) fn connect_as(node: &Node, pod: &str, authority: &str) -> (u16, GuestStream) {
    let mut link = node.connect_proxy(pod);
    link.send(format!("CONNECT {authority} HTTP/1.1\r\nHost: x\r\n\r\n"));
    let status = read_status(&mut link);
    (status, link)
}

pub(crate) fn connect(node: &Node, authority: &str) -> u16 {
    connect_as(node, POD_X, authority).0
}

/// Reads the next response head and returns its status.
pub(crate) fn read_status(link: &mut GuestStream) -> u16 {
    let head = read_head(link).unwrap();
    head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap()
}

pub(crate) fn get(node: &Node, url: &str) -> HttpResponse {
    node.connect_proxy(POD_X).round_trip(format!("GET {url} HTTP/1.1\r\nHost: x\r\n\r\n"))
}

/// Sends a SOCKS5 CONNECT for a host name. Returns the reply code, or `None` if the connection closes without a reply.
pub(crate) fn socks_connect(node: &Node, host: &[u8], port: u16) -> Option<u8> {
    let mut request = vec![5, 1, 0, 3, u8::try_from(host.len()).unwrap()];
    request.extend(host);
    request.extend(port.to_be_bytes());
    socks_request(node, &request)
}

pub(crate) fn socks_request(node: &Node, request: &[u8]) -> Option<u8> {
    let mut link = node.connect_proxy(POD_X);
    link.send([5, 1, 0]);
    link.read_exact(&mut [0; 2]).unwrap();
    link.send(request);
    let mut reply = [0; 10];
    link.read_exact(&mut reply).ok().map(|()| reply[1])
}

/// Returns whether `record` describes an egress request, such as a denied or failed CONNECT.
pub(crate) fn is_egress_request(record: &Value) -> bool {
    has_fields(record, &[("direction", "egress"), ("kind", "request")])
}
