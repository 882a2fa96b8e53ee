//! Starting and stopping the supervisor, as an operator sees it.

use std::os::unix::net::UnixDatagram;

use nova_testkit::{A, HTTPS, Node, PATIENCE, Plan, until};
use serde_json::json;

#[test]
fn a_second_start_by_mistake_changes_nothing_of_the_first() {
    let identity = "source = \"dev\"\nbundle_out = \"ca.pem\"\n".to_owned();
    let node = Node::with(Plan { identity, ..Plan::default() });
    let ca = || std::fs::read_to_string(node.dir.path().join("ca.pem")).expect("written at the start");
    let before = ca();
    let mut second = std::process::Command::new(nova_testkit::supervisor());
    let second = second.arg("run").arg("--config").arg(node.dir.path().join("supervisor.toml")).output();
    let second = second.expect("it runs");
    assert!(!second.status.success(), "{second:?}");
    assert_eq!(ca(), before, "callers go on trusting the first");
}

#[test]
fn a_supervisor_that_was_told_to_stop_is_not_ready() {
    let node = Node::with(Plan::default().edit_endpoint("service-a", json!({"drain_timeout_ms": 60_000})));
    // Its answer never comes, so the drain takes its whole time.
    node.guest(A).serve(|mut link, app| {
        while let Ok(request) = nova_testkit::read_request(&mut link) {
            app.saw(&request);
        }
    });
    let mut tls = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a\r\n\r\n");
    until("the app has it", || !node.guest(A).app.seen().is_empty());
    let ready = || node.ask(&json!({"op": "ready"})).expect("an answer");
    assert_eq!(ready()["ready"], true);
    node.terminate();
    until("it says so", || ready()["ready"] == false);
    assert!(ready()["checks"].to_string().contains("told to stop"), "{}", ready());
}

#[test]
fn the_service_manager_gets_one_sign_of_life_after_the_other() {
    let env = vec![("NOTIFY_SOCKET", "DIR/notify.sock"), ("WATCHDOG_USEC", "400000")];
    let node = Node::with(Plan { env, ..Plan::default() });
    let manager = UnixDatagram::bind(node.dir.path().join("notify.sock")).expect("bound");
    manager.set_read_timeout(Some(PATIENCE)).expect("set");
    for _ in 0..3 {
        let mut sign = [0; 64];
        let length = manager.recv(&mut sign).expect("a sign");
        assert_eq!(&sign[..length], b"WATCHDOG=1");
    }
}
