//! Rules for addresses do not apply to the workloads of an endpoints file.

use nova_testkit::metrics::get_from;
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, Upstream, assert_fields, wait_until};
use serde_json::json;

const RULES: &str = "
  - {id: from-range, tenant: t, from: {cidr: NET.0/24}, to: {workload: service-a, port: https}}
  - {id: to-range, tenant: t, from: {workload: x}, to: {cidr: NET.64/26, port: 7000}}
";

/// Starts a node whose file lists three pods of another node, each named after its state.
fn start() -> Node {
    let mut options = NodeOptions::default().with_rules(RULES);
    for (n, state) in [(70, "ready"), (71, "pending"), (72, "draining")] {
        options.endpoints += &format!(
            "\n  - {{workload_id: {state}, tenant: u, pod_uid: u-{n}, node: node-2, workload_ip: NET.{n}, \
             state: {state}, backend: {{hybrid: {{file: v.sock}}}}}}\n"
        );
    }
    Node::start_with(options)
}

/// Returns whether a plaintext request from `NET.from` reaches `service-a`.
fn is_admitted(node: &Node, from: u8) -> bool {
    get_from(&node.ip(from), &node.addr(21, HTTPS_PORT), "/").is_ok_and(|response| response.status == 200)
}

#[test]
fn range_admits_no_workload() {
    let node = start();
    assert!(is_admitted(&node, 73));
    assert!(is_admitted(&node, 21), "a process on the host has the address that it connects to");

    // The first is `b`, on this node.
    for from in [31, 70, 71, 72] {
        assert!(!is_admitted(&node, from), "{from}");
    }
}

#[test]
fn range_reaches_no_remote_workload() {
    let node = start();

    for (to, status) in [(70, 403), (71, 403), (72, 403), (73, 200)] {
        let addr = node.addr(to, 7000);
        let _server = Upstream::http(&addr);

        let response = node.send_egress(format!("GET http://{addr}/ HTTP/1.1\r\nHost: {addr}\r\n\r\n"));
        assert_eq!(response.status, status, "{to}");
        if status == 403 {
            assert_fields(&node.egress_record(&response), &[("detail", "nova_pod")]);
        }
    }
}

#[test]
fn only_valid_file_releases_address() {
    let node = start();

    node.edit_endpoint("ready", json!({"workload_ip": "nowhere"}));
    node.wait_for_warning("nowhere");
    assert!(!is_admitted(&node, 70));

    node.edit_endpoint("ready", json!({"workload_ip": node.ip(73)}));
    wait_until("the address is released", || is_admitted(&node, 70));
    assert!(!is_admitted(&node, 73));
}
