//! Connections that close without a byte, like a load balancer's TCP check.

use std::io::Write;
use std::time::Duration;

use nix::sys::signal::Signal;
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, RAW_PORT, dial};
use socket2::SockRef;

const PORTS: [u16; 4] = [HTTPS_PORT, 9001, 9002, 9003];
const OPAQUE_PORTS: [u16; 2] = [RAW_PORT, 9004];
const RULES: &str = "
  - {id: mixed, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: mixed}}
  - {id: mixed-raw, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: mixed-raw}}
";

#[test]
fn tcp_check_is_not_a_denial() {
    let options = NodeOptions::default()
        .with_port("{name: edge, port: 9001, target_port: 18080, mode: tls, protocol: http}")
        .with_port("{name: clear, port: 9002, target_port: 18080, mode: tcp, protocol: http}")
        .with_port("{name: mixed, port: 9003, target_port: 18080, mode: mtls, protocol: http}")
        .with_port("{name: mixed-raw, port: 9004, target_port: 18080, mode: mtls, protocol: tcp}");
    let node = Node::start_with(options.with_rules(RULES));
    let connect = |port| dial(&node.ip(50), &node.addr(21, port)).unwrap();

    // Each connection is closed by the time it is accepted, however slow this thread is.
    node.freeze();
    for port in PORTS {
        drop(connect(port));
        SockRef::from(&connect(port)).set_linger(Some(Duration::ZERO)).unwrap();
    }
    node.signal(Signal::SIGCONT);

    node.expect_records(2 * PORTS.len(), &[("kind", "connection"), ("verdict", "unused")]);
    let metrics = String::from_utf8(node.cli(&["metrics"]).stdout).unwrap();
    assert!(metrics.contains(r#"verdict="unused""#), "{metrics}");
    assert!(!metrics.contains("nova_denials_total{") && !metrics.contains(r#"reason="closed""#), "{metrics}");

    // One byte makes it a denial, and so does a port whose server may speak first.
    for port in PORTS {
        let _ = connect(port).write_all(b"x");
    }
    for port in OPAQUE_PORTS {
        drop(connect(port));
    }
    node.expect_records(PORTS.len() + OPAQUE_PORTS.len(), &[("kind", "connection"), ("verdict", "deny")]);
}
