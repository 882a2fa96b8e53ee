//! The addresses in an endpoints file are those of workloads, to which rules for addresses do not apply.

use nova_proto::hello::HelloKind;
use nova_proto::icmp::{Echo, Message};
use nova_testkit::metrics::get_from;
use nova_testkit::upstream::tls::{TlsUpstream, server_tls_config};
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, Upstream, assert_fields, boot_token, header, wait_until,
};
use serde_json::json;

const RULES: &str = "
  - {id: from-range, tenant: t, from: {cidr: NET.0/24}, to: {workload: service-a, port: https}}
  - {id: to-range, tenant: t, from: {workload: x}, to: {cidr: NET.64/26, port: 7000}}
  - {id: udp, tenant: t, from: {workload: x}, to: {cidr: NET.64/26, port: 7000, protocol: udp}}
  - {id: ping, tenant: t, from: {workload: x}, to: {cidr: NET.64/26, protocol: icmp}, icmp: {types: [echo], rate_per_s: 5}}
";

fn start() -> Node {
    Node::start_with(options())
}

/// Returns the options of a node whose file lists three pods of another node, each named after its state.
fn options() -> NodeOptions {
    let mut options = NodeOptions::default().with_rules(RULES);
    for (n, state) in [(70, "ready"), (71, "pending"), (72, "draining")] {
        options.endpoints += &format!(
            "\n  - {{workload_id: {state}, tenant: u, pod_uid: u-{n}, node: node-2, workload_ip: NET.{n}, \
             state: {state}, backend: {{hybrid: {{file: v.sock}}}}}}\n"
        );
    }
    options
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

#[test]
fn parent_proxy_reaches_no_workload() {
    let sections =
        "[[proxies]]\nname = \"corp\"\nurl = \"http://NET.60:3128\"\n[egress]\nproxy = \"corp\"\n".to_owned();
    let node = Node::start_with(NodeOptions { sections, ..options() });
    let proxy = Upstream::start(&node.addr(60, 3128), drop);

    assert_eq!(get(&node, &node.addr(70, 7000), "/"), 403);
    assert_eq!(proxy.accepted(), 0);

    assert_eq!(get(&node, &node.addr(73, 7000), "/"), 502);
    wait_until("the proxy is dialed for another address", || proxy.accepted() > 0);
}

const DB_RULES: &str = "
  - {id: x-to-db, tenant: t, from: {workload: x}, to: {workload: db, port: http}, http: {paths: [/rows]}}
  - {id: everything, tenant: t, from: {workload: x}, to: {cidr: NET.80/28, port: 8443}}
";

/// Starts a node whose file lists a ready and a pending pod of `db` on another node, at `NET.81` and `NET.82`.
fn start_with_db() -> Node {
    let mut options = NodeOptions::default().with_rules(DB_RULES);
    for (n, state) in [(81, "ready"), (82, "pending")] {
        options.endpoints += &format!(
            "\n  - {{workload_id: db, tenant: t, pod_uid: db-{n}, node: node-2, workload_ip: NET.{n}, state: {state}, \
             ports: [{{name: http, port: 8443, target_port: 8080, mode: mtls, protocol: http}}], \
             backend: {{hybrid: {{file: v.sock}}}}}}\n"
        );
    }
    Node::start_with(options)
}

fn start_pod(node: &Node, workload: &str, n: u8) -> TlsUpstream {
    TlsUpstream::start_ok(&node.addr(n, HTTPS_PORT), server_tls_config(&node.svid(workload), &[]))
}

fn get(node: &Node, authority: &str, path: &str) -> u16 {
    node.send_egress(format!("GET http://{authority}{path} HTTP/1.1\r\nHost: {authority}\r\n\r\n")).status
}

fn get_in_tunnel(node: &Node, authority: &str, host: &str, path: &str) -> u16 {
    node.open_tunnel(POD_X, authority).round_trip(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n")).status
}

#[test]
fn address_reaches_only_its_pod() {
    let node = start_with_db();
    let pods = [81, 82].map(|n| start_pod(&node, "db", n));
    let served = || pods.each_ref().map(|pod| pod.log.requests().len());

    for (n, expected) in [(82, [0, 10]), (81, [10, 10])] {
        let addr = node.addr(n, HTTPS_PORT);
        for _ in 0..5 {
            assert_eq!(get(&node, &addr, "/rows"), 200);
            assert_eq!(get_in_tunnel(&node, &addr, &addr, "/rows"), 200);
        }

        assert_eq!(get(&node, &addr, "/admin"), 403, "the workload's rule applies, and not the range's");
        assert_eq!(served(), expected);
    }

    let pending = node.addr(82, HTTPS_PORT);
    node.expect_records(
        10,
        &[("method", "GET"), ("rule", "x-to-db"), ("dest_host", "db.t.nova"), ("dest_addr", &pending)],
    );
}

#[test]
fn stale_address_reaches_no_other_identity() {
    let node = start_with_db();
    let replica = start_pod(&node, "db", 81);
    let impostor = start_pod(&node, "b", 82);

    assert_eq!(get(&node, &node.addr(82, HTTPS_PORT), "/rows"), 502);
    node.expect_record(&[("dest_host", "db.t.nova"), ("reason", "upstream_identity")]);
    assert_eq!([&replica, &impostor].map(|pod| pod.log.requests().len()), [0, 0]);
}

#[test]
fn only_workload_gets_public_host() {
    let rule = "\n  - {id: other, tenant: t, from: {workload: x}, to: {external: plain.test, port: 8443, addresses: [NET.80/32]}}\n";
    let node = Node::start_with(NodeOptions::default().with_rules(rule));
    let other = Upstream::http(&node.addr(80, HTTPS_PORT));

    for workload in ["service-a:8443", &node.addr(21, HTTPS_PORT)] {
        assert_eq!(get_in_tunnel(&node, workload, "www.example.com", "/v1/orders/1"), 200, "{workload}");
        assert_eq!(get_in_tunnel(&node, workload, "www.example.com", "/admin"), 403, "{workload}");
        assert_eq!(get_in_tunnel(&node, workload, "plain.test:8443", "/v1/orders/1"), 200, "{workload}");
    }
    assert_eq!(other.accepted(), 0, "the authority must not select the destination");

    assert_eq!(get_in_tunnel(&node, "plain.test:8080", "www.example.com", "/"), 400);
}

#[test]
fn alias_carries_no_authority_to_wildcard() {
    let rule = "\n  - {id: all, tenant: t, from: {workload: x}, to: {external: '*', port: 8443}, tls: none, http: {paths: ['/**']}}\n";
    let options = NodeOptions::default().with_rules(rule).with_host("cdn.example", "NET.80");
    let node = Node::start_with(options.edit_rule("x-to-a", json!({"to": {"aliases": ["cdn.example"]}})));
    let cdn = Upstream::http(&node.addr(80, HTTPS_PORT));

    assert_eq!(get_in_tunnel(&node, "cdn.example:8443", "evil.example", "/other"), 400);
    node.expect_record(&[("reason", "bad_destination"), ("detail", "authority_mismatch")]);
    assert_eq!(cdn.accepted(), 0);
}

#[test]
fn callee_decides_on_forwarding_headers() {
    let fields = "Host: www.example.com\r\nX-Forwarded-Proto: https\r\nX-Forwarded-Client-Cert: URI=spiffe://evil\r\n";

    for (proxy, expected) in [("NET.11", "https"), ("NET.12", "http")] {
        let ports = json!({"ports": {"https": {"trusted_proxies": [proxy]}}});
        let node = Node::start_with(NodeOptions::default().edit_endpoint("service-a", ports));

        let mut tunnel = node.open_tunnel(POD_X, "service-a:8443");
        assert_eq!(tunnel.round_trip(format!("GET /v1/orders/1 HTTP/1.1\r\n{fields}\r\n")).status, 200);

        let request = node.guest(POD_A).app.take_requests().concat();
        assert_eq!(header(&request, "x-forwarded-proto").as_deref(), Some(expected), "{request}");
        assert!(!request.contains("evil"), "{request}");
    }
}
