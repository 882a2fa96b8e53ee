//! `nova-supervisor metrics`: every connection and request is counted, even if its audit record is
//! throttled.

use std::io::Read;
use std::process::Command;

use nova_testkit::{HTTPS_PORT, Node, NodeOptions, RAW_PORT, wait_until};

const ORDER: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

/// Returns the output of the `metrics` command.
fn scrape_metrics(node: &Node) -> String {
    let mut command = Command::new(nova_testkit::supervisor_binary());
    command.arg("metrics").arg("--socket").arg(node.dir.path().join("admin.sock"));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn counts_throttled_audit_records() {
    let node = Node::start_with(NodeOptions { audit: "denials_per_second = 2", ..NodeOptions::default() });
    for _ in 0..50 {
        // The connection is reset, possibly before `connect` returns, or closed without data.
        let connection = nova_testkit::dial(&node.ip(50), &format!("{}:{RAW_PORT}", node.ip(21)));
        assert!(!matches!(connection.and_then(|mut connection| connection.read(&mut [0; 1])), Ok(1)));
    }
    let mut tls = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap();
    for _ in 0..3 {
        assert_eq!(tls.round_trip(ORDER).status, 200);
    }
    let denied = "nova_connections_total{workload=\"service-a\",direction=\"ingress\",verdict=\"deny\",reason=\"no_grant\"} 50\n";
    let served =
        "nova_requests_total{workload=\"service-a\",direction=\"ingress\",verdict=\"allow\",reason=\"rule\"} 3\n";
    let open = "nova_open_connections{workload=\"service-a\",pod=\"pod-a\"} 1\n";
    wait_until("all samples are reported", || {
        let metrics = scrape_metrics(&node);
        [denied, served, open].iter().all(|line| metrics.contains(line))
    });
    let metrics = scrape_metrics(&node);
    assert!(metrics.contains("# TYPE nova_requests_total counter\n"), "{metrics}");
}
