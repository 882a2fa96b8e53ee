//! Rules for addresses do not apply to the workloads of an endpoints file.

use nova_proto::hello::HelloKind;
use nova_proto::icmp::{Echo, Message};
use nova_testkit::metrics::get_from;
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_X, Upstream, assert_fields, boot_token, wait_until};
use serde_json::json;

const RULES: &str = "
  - {id: from-range, tenant: t, from: {cidr: NET.0/24}, to: {workload: service-a, port: https}}
  - {id: to-range, tenant: t, from: {workload: x}, to: {cidr: NET.64/26, port: 7000}}
  - {id: udp, tenant: t, from: {workload: x}, to: {cidr: NET.64/26, port: 7000, protocol: udp}}
  - {id: ping, tenant: t, from: {workload: x}, to: {cidr: NET.64/26, protocol: icmp}, icmp: {types: [echo], rate_per_s: 5}}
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
fn udp_reaches_no_remote_workload() {
    let node = start();

    let _flow = node.guest(POD_X).dial(HelloKind::Udp as u8, boot_token(POD_X), &node.addr(70, 7000));
    node.expect_record(&[("reason", "address_forbidden"), ("detail", "nova_pod")]);
}

#[test]
fn ping_reaches_no_remote_workload() {
    let node = start();
    let echo = Echo { destination: node.ip(70).parse().unwrap(), id: 1, sequence: 1 };

    let mut pings = node.guest(POD_X).dial(HelloKind::Icmp as u8, boot_token(POD_X), "");
    pings.send(Message::Request(echo).encode());
    node.expect_record(&[("reason", "address_forbidden"), ("detail", "nova_pod")]);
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
