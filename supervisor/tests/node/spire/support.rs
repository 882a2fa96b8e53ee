//! A node whose SVIDs come from SPIRE, and callers with SVIDs of its trust domain.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;

use nova_testkit::spire::Spire;
use nova_testkit::{POD_A, POD_B, HTTPS_PORT, Node, TIMEOUT, NodeOptions, RULES, TlsClient, POD_X, dial, encode_hello, read_response, boot_token};
use rustls::ClientConfig;

pub(super) const TRUST_DOMAIN: &str = "nova.test";
/// Seconds. SPIRE dates SVIDs back by ten seconds and renews them at half their life: these after one or two.
pub(super) const SHORT_TTL: u32 = 12;
/// Nothing is renewed while a test runs.
pub(super) const LONG_TTL: u32 = 3600;
/// Who calls `b`, besides the rules of the plan.
const RULES_FOR_B: &str = "
  - {id: x-to-b, tenant: t, from: {workload: x}, to: {workload: b, port: https}, http: {methods: [GET], paths: ['/v1/orders/**']}}
  - {id: a-to-b, tenant: t, from: {workload: service-a}, to: {workload: b, port: https}, http: {methods: [GET], paths: ['/v1/orders/**']}}
";

/// SPIRE with entries of `ttl` seconds, and a node that serves with them.
pub(super) fn start_with_spire(ttl: u32) -> (Spire, Node) {
    let spire = Spire::start(TRUST_DOMAIN);
    for (workload, pod) in [("x", POD_X), ("service-a", POD_A), ("b", POD_B)] {
        spire.workload(workload, pod, ttl);
    }
    let node = Node::start_with(plan(&spire));
    (spire, node)
}

pub(super) fn plan(spire: &Spire) -> NodeOptions {
    NodeOptions {
        identity: spire.identity_config(),
        rules: format!("{RULES}{}", RULES_FOR_B.trim_start_matches('\n')),
        ..NodeOptions::default()
    }
}

/// mTLS to the workload at `NET.n`.
pub(super) fn connect(node: &Node, client_config: &Arc<ClientConfig>, octet: u8) -> io::Result<TlsClient> {
    let tcp = dial(&node.ip(99), &format!("{}:{HTTPS_PORT}", node.ip(octet)))?;
    TlsClient::handshake(tcp, Arc::clone(client_config), "service-a.t.nova")
}

/// One request on an open connection.
pub(super) fn get_status(tls: &mut TlsClient) -> io::Result<u16> {
    tls.write_all(b"GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n")?;
    Ok(tls.read_response()?.status)
}

/// One request on a connection of its own.
pub(super) fn call(node: &Node, client_config: &Arc<ClientConfig>, octet: u8) -> io::Result<u16> {
    get_status(&mut connect(node, client_config, octet)?)
}

/// A call of the guest `pod` to a workload, through both checks.
pub(super) fn call_from(node: &Node, pod: &str, workload: &str) -> io::Result<u16> {
    let host = format!("{workload}.t.nova:{HTTPS_PORT}");
    // A workload without an SVID may be cut off at any point.
    let mut link = node.guest(pod).try_connect()?;
    link.write_all(&encode_hello(1, false, boot_token(pod), ""))?;
    write!(link, "GET http://{host}/v1/orders/1 HTTP/1.1\r\nHost: {host}\r\n\r\n")?;
    Ok(read_response(&mut link)?.status)
}

/// Waits until the other end cuts the connection, and fails the test if it does not.
pub(super) fn wait_closed(tls: &mut TlsClient) {
    // Server, agent and supervisor learn of it one after the other, each in its own time.
    tls.tcp().set_read_timeout(Some(3 * TIMEOUT)).expect("set");
    match tls.read(&mut [0]) {
        Ok(0) => {}
        Err(error) if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
        other => panic!("still open: {other:?}"),
    }
}
