//! Helpers for a node that gets its SVIDs from SPIRE, and for clients in the same trust domain.

use std::io::{self, Write};
use std::sync::Arc;

use nova_testkit::spire::Spire;
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_B, POD_X, TIMEOUT, TlsClient, boot_token, dial, encode_hello,
    read_response,
};
use rustls::ClientConfig;

/// SVID TTL in seconds. SPIRE backdates SVIDs by ten seconds and renews them at half their lifetime, so these rotate
/// every one to two seconds.
pub(super) const SHORT_TTL: u32 = 12;
/// SVID TTL in seconds, long enough that nothing is renewed during a test.
pub(super) const LONG_TTL: u32 = 3600;
/// Additional rules that allow calls to `b`.
const RULES_FOR_B: &str = "
  - {id: x-to-b, tenant: t, from: {workload: x}, to: {workload: b, port: https}, http: {methods: [GET], paths: ['/v1/orders/**']}}
  - {id: a-to-b, tenant: t, from: {workload: service-a}, to: {workload: b, port: https}, http: {methods: [GET], paths: ['/v1/orders/**']}}
";

/// Starts SPIRE with an entry of `ttl` seconds for each workload.
pub(super) fn start_spire(ttl: u32) -> Spire {
    let spire = Spire::start("nova.test");
    for (workload, pod) in [("x", POD_X), ("service-a", POD_A), ("b", POD_B)] {
        spire.register_workload(workload, pod, ttl);
    }
    spire
}

/// Like [`start_spire`], and starts a node that uses it.
pub(super) fn start_with_spire(ttl: u32) -> (Spire, Node) {
    let spire = start_spire(ttl);
    let node = Node::start_with(options(&spire));
    (spire, node)
}

pub(super) fn options(spire: &Spire) -> NodeOptions {
    NodeOptions { identity: spire.identity_config(), ..NodeOptions::default() }.with_rules(RULES_FOR_B)
}

/// Opens an mTLS connection to the workload at `NET.<octet>`.
pub(super) fn connect(node: &Node, client_config: &Arc<ClientConfig>, octet: u8) -> io::Result<TlsClient> {
    let tcp = dial(&node.ip(99), &node.addr(octet, HTTPS_PORT))?;
    TlsClient::handshake(tcp, Arc::clone(client_config), "service-a.t.nova")
}

/// Sends one request on an open connection and returns the status.
pub(super) fn get_status(tls: &mut TlsClient) -> io::Result<u16> {
    tls.write_all(b"GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n")?;
    Ok(tls.read_response()?.status)
}

/// Sends one request on a new connection and returns the status.
pub(super) fn call(node: &Node, client_config: &Arc<ClientConfig>, octet: u8) -> io::Result<u16> {
    get_status(&mut connect(node, client_config, octet)?)
}

/// Calls `workload` from the guest of `pod`, through both egress and ingress authorization.
pub(super) fn call_from(node: &Node, pod: &str, workload: &str) -> io::Result<u16> {
    let host = format!("{workload}.t.nova:{HTTPS_PORT}");
    // The link of a workload without an SVID may be closed at any point.
    let mut link = node.guest(pod).try_connect()?;
    link.write_all(&encode_hello(1, false, boot_token(pod), ""))?;
    write!(link, "GET http://{host}/v1/orders/1 HTTP/1.1\r\nHost: {host}\r\n\r\n")?;
    Ok(read_response(&mut link)?.status)
}

/// Waits for the supervisor to close the connection, and panics on timeout.
pub(super) fn wait_closed(tls: &mut TlsClient) {
    // The change propagates from the SPIRE server to the agent and then to the supervisor, each with its own delay.
    tls.tcp().set_read_timeout(Some(3 * TIMEOUT)).unwrap();
    assert!(tls.is_closed(), "the connection is still open");
}
