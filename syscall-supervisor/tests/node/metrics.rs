//! The metrics server.

use nova_proto::hello::HelloKind;
use nova_testkit::free_port;
use nova_testkit::metrics::{assert_documented, get, get_from, wait_for};

use crate::test_node::{GETPID, NodeOptions, POD_A, TestNode};

fn start() -> (TestNode, String) {
    let port = free_port();
    (TestNode::new(NodeOptions { metrics_port: Some(port), ..NodeOptions::default() }), format!("127.0.0.1:{port}"))
}

#[test]
fn exports_documented_metrics() {
    let (node, address) = start();
    node.approve("a", 1, &["getpid"]);
    assert_eq!(node.connect_guest(POD_A).syscall(GETPID), 0);
    assert!(node.connect_guest_with(POD_A, [8; 16], HelloKind::Syscalls).is_closed());
    let rejected = r#"nova_syscall_rejected_connections_total{workload="a",tenant="t",reason="wrong_token"} 1"#;
    wait_for(&address, &["nova_syscall_decision_duration_seconds_count 1", rejected]);
    assert_documented("nova-syscall-supervisor", &get(&address, "/metrics").text());
}

#[test]
fn readyz_agrees_with_ready_command() {
    let (node, address) = start();
    assert_eq!((get(&address, "/readyz").status, node.admin("ready", &[]).status.code()), (200, Some(0)));
    std::fs::rename(node.path("guests"), node.path("moved")).unwrap();
    let response = get(&address, "/readyz");
    assert_eq!((response.status, node.admin("ready", &[]).status.code()), (503, Some(1)));
    assert!(response.text().starts_with("endpoints: "), "{}", response.text());
    assert_eq!(get(&address, "/healthz").status, 200);
}

#[test]
fn rejects_workload_clients() {
    let (_node, address) = start();
    assert_eq!(get(&address, "/metrics").status, 200);
    get_from("127.0.0.21", &address, "/metrics").unwrap_err();
}
