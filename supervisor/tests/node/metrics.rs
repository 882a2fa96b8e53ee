//! `nova-supervisor metrics`: what ends is counted, also where the audit log has no line of it.

use std::io::Read;
use std::process::Command;

use nova_testkit::{HTTPS, Node, Plan, RAW, until};

const ORDER: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

/// As an operator reads them.
fn metrics(node: &Node) -> String {
    let mut command = Command::new(nova_testkit::supervisor());
    command.arg("metrics").arg("--socket").arg(node.dir.path().join("admin.sock"));
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

#[test]
fn calls_are_counted_however_many_of_them_have_lines() {
    let node = Node::with(Plan { audit: "denials_per_second = 2", ..Plan::default() });
    for _ in 0..50 {
        // Reset, sometimes before it is seen to be connected, or closed without a byte.
        let refused = nova_testkit::dial(&node.ip(50), &format!("{}:{RAW}", node.ip(21)));
        assert!(!matches!(refused.and_then(|mut refused| refused.read(&mut [0; 1])), Ok(1)));
    }
    let mut tls = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    for _ in 0..3 {
        assert_eq!(tls.ask(ORDER).status, 200);
    }
    let denied = "nova_connections_total{workload=\"service-a\",direction=\"ingress\",verdict=\"deny\",reason=\"no_grant\"} 50\n";
    let served =
        "nova_requests_total{workload=\"service-a\",direction=\"ingress\",verdict=\"allow\",reason=\"rule\"} 3\n";
    let open = "nova_open_connections{workload=\"service-a\",pod=\"pod-a\"} 1\n";
    until("all of them are counted", || {
        let all = metrics(&node);
        [denied, served, open].iter().all(|line| all.contains(line))
    });
    let all = metrics(&node);
    assert!(all.contains("# TYPE nova_requests_total counter\n"), "{all}");
}
