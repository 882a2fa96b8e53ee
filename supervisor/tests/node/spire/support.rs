//! A node whose SVIDs come from SPIRE, and callers with SVIDs of its trust domain.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;

use nova_testkit::spire::Spire;
use nova_testkit::{A, B, HTTPS, Node, PATIENCE, Plan, RULES, Tls, X, dial, hello, read_answer, token};
use rustls::ClientConfig;

pub(super) const DOMAIN: &str = "nova.test";
/// Seconds. SPIRE dates SVIDs back by ten seconds and renews them at half their life: these after one or two.
pub(super) const SHORT: u32 = 12;
/// Nothing is renewed while a test runs.
pub(super) const LONG: u32 = 3600;
/// Who calls `b`, besides the rules of the plan.
const CALLS_TO_B: &str = "
  - {id: x-to-b, tenant: t, from: {workload: x}, to: {workload: b, port: https}, http: {methods: [GET], paths: ['/v1/orders/**']}}
  - {id: a-to-b, tenant: t, from: {workload: service-a}, to: {workload: b, port: https}, http: {methods: [GET], paths: ['/v1/orders/**']}}
";

/// SPIRE with entries of `ttl` seconds, and a node that serves with them.
pub(super) fn stand(ttl: u32) -> (Spire, Node) {
    let spire = Spire::start(DOMAIN);
    for (workload, pod) in [("x", X), ("service-a", A), ("b", B)] {
        spire.workload(workload, pod, ttl);
    }
    let node = Node::with(plan(&spire));
    (spire, node)
}

pub(super) fn plan(spire: &Spire) -> Plan {
    Plan {
        identity: spire.identity(),
        rules: format!("{RULES}{}", CALLS_TO_B.trim_start_matches('\n')),
        ..Plan::default()
    }
}

/// mTLS to the workload at `NET.n`.
pub(super) fn connect(node: &Node, who: &Arc<ClientConfig>, n: u8) -> io::Result<Tls> {
    let tcp = dial(&node.ip(99), &format!("{}:{HTTPS}", node.ip(n)))?;
    Tls::over(tcp, Arc::clone(who), "service-a.t.nova")
}

/// One request on an open connection.
pub(super) fn ask(tls: &mut Tls) -> io::Result<u16> {
    tls.write_all(b"GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n")?;
    Ok(tls.answer()?.status)
}

/// One request on a connection of its own.
pub(super) fn call(node: &Node, who: &Arc<ClientConfig>, n: u8) -> io::Result<u16> {
    ask(&mut connect(node, who, n)?)
}

/// A call of the guest `pod` to a workload, through both checks.
pub(super) fn call_from(node: &Node, pod: &str, workload: &str) -> io::Result<u16> {
    let host = format!("{workload}.t.nova:{HTTPS}");
    // A workload without an SVID may be cut off at any point.
    let mut link = node.guest(pod).try_connect()?;
    link.write_all(&hello(1, false, token(pod), ""))?;
    write!(link, "GET http://{host}/v1/orders/1 HTTP/1.1\r\nHost: {host}\r\n\r\n")?;
    Ok(read_answer(&mut link)?.status)
}

/// Waits until the other end cuts the connection, and fails the test if it does not.
pub(super) fn wait_cut(tls: &mut Tls) {
    // Server, agent and supervisor learn of it one after the other, each in its own time.
    tls.tcp().set_read_timeout(Some(3 * PATIENCE)).expect("set");
    match tls.read(&mut [0]) {
        Ok(0) => {}
        Err(error) if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
        other => panic!("still open: {other:?}"),
    }
}
