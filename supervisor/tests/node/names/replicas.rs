//! Workloads that resolve through the replica addresses of the endpoint source, without DNS.

use nova_testkit::{Node, NodeOptions, wait_until, yaml_patch};
use serde_json::json;

use super::support::{connect, get, options, resolve_all, start_dns, start_echo};

/// A workload that runs only on another node.
const REMOTE: &str = "
  - workload_id: db
    tenant: t
    pod_uid: pod-db
    node: node-2
    backend: {hybrid: {file: v.sock}}
    workload_ip: NET.80
    ports: [{name: raw, port: 8080, target_port: 8080, mode: mtls, protocol: tcp}]
";
const RULE: &str = "
  - {id: x-to-db, tenant: t, from: {workload: x}, to: {workload: db, port: raw}}
";

fn fleet() -> NodeOptions {
    let options = options().with_host("service-a.t.nova", "");
    let rules = format!("{}{RULE}", options.rules);
    NodeOptions { endpoints: format!("{}{REMOTE}", options.endpoints), rules, ..options }
}

fn wait_for_addresses(node: &Node, workload: &str, addresses: &[&str]) {
    let expected = json!({"workload": workload, "addresses": addresses});
    let listed = || node.admin(&json!({"op": "replicas"})).unwrap();
    wait_until("the addresses are listed", || listed().as_array().unwrap().contains(&expected));
}

#[test]
fn follows_moved_pod_without_dns() {
    let node = Node::start_with(fleet());
    let dns = start_dns(&node, |query| resolve_all(query, "169.254.169.254"));

    // The servers have no SVID, so the supervisor dials them but never opens the tunnel.
    let [old, new] = [80, 81].map(|n| start_echo(&node.addr(n, 8080)));
    assert_eq!(connect(&node, "db:8080"), 502);

    wait_until("the first address is dialed", || old.accepted() > 0);
    node.edit_endpoint("db", json!({"workload_ip": node.ip(81)}));
    wait_for_addresses(&node, "t/db", &[&node.ip(81)]);
    wait_until("the new address is dialed", || connect(&node, "db:8080") == 502 && new.accepted() > 0);
    assert_eq!(dns.count(), 0);

    let table = String::from_utf8(node.cli(&["replicas"]).stdout).unwrap();
    assert!(table.lines().any(|line| line.contains("t/db") && line.contains(&node.ip(81))), "{table}");
}

#[test]
fn fails_without_ready_replica() {
    let node = Node::start_with(fleet().edit_endpoint("db", json!({"state": "draining"})));
    let dns = start_dns(&node, |query| resolve_all(query, "169.254.169.254"));
    assert_eq!(connect(&node, "db:8080"), 502);
    node.expect_record(&[("reason", "resolve_failed"), ("detail", "no_ready_replica")]);
    assert_eq!(dns.count(), 0, "DNS must not revive a replica that is not ready");
}

#[test]
fn guards_replica_addresses() {
    let node = Node::start_with(fleet().edit_endpoint("db", json!({"workload_ip": "192.0.2.1"})));
    assert_eq!(connect(&node, "db:8080"), 403);
    node.expect_record(&[("reason", "address_forbidden"), ("detail", "reserved")]);
}

#[test]
fn prefers_static_hosts() {
    let node = Node::start_with(fleet().with_host("db.t.nova", "NET.82"));
    let [listed, fixed] = [80, 82].map(|n| start_echo(&node.addr(n, 8080)));
    assert_eq!(connect(&node, "db:8080"), 502);
    wait_until("the static address is dialed", || fixed.accepted() > 0);
    assert_eq!(listed.accepted(), 0);
}

#[test]
fn adds_local_endpoints_to_listed_addresses() {
    // The table lists service-a only with a replica that is not ready. Its local row names no node.
    let options = fleet().edit_rule("x-to-db", json!(null));
    let node = Node::start_with(options);
    let dns = start_dns(&node, |query| resolve_all(query, "169.254.169.254"));
    node.edit_endpoint("db", json!({"workload_id": "service-a", "state": "pending"}));
    wait_for_addresses(&node, "t/service-a", &[]);
    assert_eq!(get(&node, "http://service-a:8443/v1/orders/1").status, 200);
    assert_eq!(dns.count(), 0);
}

#[test]
fn invalid_row_does_not_freeze_addresses() {
    let node = Node::start_with(fleet());
    let valid = std::fs::read_to_string(node.dir.path().join("endpoints.yaml")).unwrap();
    let moved = yaml_patch::edit_endpoint(&valid, "db", json!({"workload_ip": node.ip(81)}));
    let broken = yaml_patch::edit_endpoint(&moved, "b", json!({"workload_ip": "nowhere"}));
    node.write_file("endpoints.yaml", broken.as_bytes());
    wait_for_addresses(&node, "t/db", &[&node.ip(81)]);
    node.write_file("endpoints.yaml", b"unknown_key: 1");
    node.wait_for_warning("unknown_key");
    wait_for_addresses(&node, "t/db", &[&node.ip(81)]);
}
