//! Supervisor startup and shutdown from the operator's point of view.

mod admin_socket;
mod config_check;
mod deployed;
mod memcheck;
mod passed_descriptors;
mod restart;
mod sandbox;

use std::os::unix::net::UnixDatagram;

use nova_testkit::{Node, NodeOptions, POD_A, TIMEOUT, serve_silent, supervisor_binary, wait_until};
use serde_json::json;

#[test]
fn second_start_leaves_first_untouched() {
    let identity = "source = \"dev\"\nbundle_out = \"ca.pem\"\n".to_owned();
    let node = Node::start_with(NodeOptions { identity, ..NodeOptions::default() });
    let ca = || std::fs::read_to_string(node.dir.path().join("ca.pem")).unwrap();
    let before = ca();
    let mut second = std::process::Command::new(supervisor_binary());
    let second = second.arg("run").arg("--config").arg(node.dir.path().join("supervisor.toml")).output();
    let second = second.unwrap();
    assert!(!second.status.success(), "{second:?}");
    assert_eq!(ca(), before, "the first supervisor's CA must not be overwritten");
}

#[test]
fn reports_not_ready_after_sigterm() {
    let node = Node::start_with(NodeOptions::default().edit_endpoint("service-a", json!({"drain_timeout_ms": 60_000})));
    // The app never responds, so the drain lasts until its timeout.
    node.guest(POD_A).serve(serve_silent);
    let mut tls = node.connect_https();
    tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a\r\n\r\n");
    wait_until("the app receives the request", || !node.app_requests().is_empty());
    assert_eq!(node.ready()["ready"], true);

    node.terminate();
    wait_until("the supervisor reports not ready", || node.ready()["ready"] == false);
    assert!(node.ready()["checks"].to_string().contains("shutting down"), "{}", node.ready());
}

#[test]
fn sends_periodic_watchdog_notifications() {
    let env = vec![("NOTIFY_SOCKET", "DIR/notify.sock"), ("WATCHDOG_USEC", "400000")];
    let node = Node::start_with(NodeOptions { env, ..NodeOptions::default() });
    let manager = UnixDatagram::bind(node.dir.path().join("notify.sock")).unwrap();
    manager.set_read_timeout(Some(TIMEOUT)).unwrap();

    let receive = || {
        let mut message = [0; 64];
        let length = manager.recv(&mut message).unwrap();
        String::from_utf8_lossy(&message[..length]).into_owned()
    };

    for _ in 0..3 {
        assert_eq!(receive(), "WATCHDOG=1");
    }

    node.terminate();
    wait_until("the supervisor reports that it is stopping", || receive() == "STOPPING=1");
}
