//! Starting and stopping the supervisor, as an operator sees it.

use std::os::unix::net::UnixDatagram;

use nova_testkit::{POD_A, HTTPS_PORT, Node, TIMEOUT, NodeOptions, wait_until};
use serde_json::json;

#[test]
fn second_start_leaves_first_untouched() {
    let identity = "source = \"dev\"\nbundle_out = \"ca.pem\"\n".to_owned();
    let node = Node::start_with(NodeOptions { identity, ..NodeOptions::default() });
    let ca = || std::fs::read_to_string(node.dir.path().join("ca.pem")).expect("written at the start");
    let before = ca();
    let mut second = std::process::Command::new(nova_testkit::supervisor_binary());
    let second = second.arg("run").arg("--config").arg(node.dir.path().join("supervisor.toml")).output();
    let second = second.expect("it runs");
    assert!(!second.status.success(), "{second:?}");
    assert_eq!(ca(), before, "callers go on trusting the first");
}

#[test]
fn reports_not_ready_after_sigterm() {
    let node = Node::start_with(NodeOptions::default().edit_endpoint("service-a", json!({"drain_timeout_ms": 60_000})));
    // Its answer never comes, so the drain takes its whole time.
    node.guest(POD_A).serve(|mut link, app| {
        while let Ok(request) = nova_testkit::read_request(&mut link) {
            app.record(&request);
        }
    });
    let mut tls = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).expect("connected");
    tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a\r\n\r\n");
    wait_until("the app has it", || !node.guest(POD_A).app.requests().is_empty());
    let ready = || node.admin(&json!({"op": "ready"})).expect("an answer");
    assert_eq!(ready()["ready"], true);
    node.terminate();
    wait_until("it says so", || ready()["ready"] == false);
    assert!(ready()["checks"].to_string().contains("told to stop"), "{}", ready());
}

#[test]
fn sends_periodic_watchdog_notifications() {
    let env = vec![("NOTIFY_SOCKET", "DIR/notify.sock"), ("WATCHDOG_USEC", "400000")];
    let node = Node::start_with(NodeOptions { env, ..NodeOptions::default() });
    let manager = UnixDatagram::bind(node.dir.path().join("notify.sock")).expect("bound");
    manager.set_read_timeout(Some(TIMEOUT)).expect("set");
    for _ in 0..3 {
        let mut message = [0; 64];
        let length = manager.recv(&mut message).expect("a sign");
        assert_eq!(&message[..length], b"WATCHDOG=1");
    }
}
