//! Summaries of repeated calls, once the budget is spent.

use std::io::{Read, Write};

use nova_testkit::{Node, NodeOptions, POD_X, Upstream, has_fields, wait_until};
use serde_json::{Value, json};

use super::assert_unique_ids;
use super::export::{audit, stop};
use super::simulate::simulate;

const RULES: &str = "
rules:
  - {id: read, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: ['/v1/**']}}
  - {id: db, tenant: t, from: {workload: x}, to: {external: tcp.test, port: 5432, addresses: [NET.80/32]}}
";
/// Full records of this many requests would take more than the budget.
const REQUESTS: u64 = 2000;

/// Returns a node on which `x` and `service-a` have both spent their budgets on one repeated request.
fn spent_node() -> Node {
    let audit = "bytes_per_hour = 1000000";
    let node = Node::start_with(NodeOptions { audit, rules: RULES.to_owned(), ..NodeOptions::default() });
    let path = "p".repeat(100);
    let request = format!("GET http://service-a:8443/v1/{path}?q HTTP/1.1\r\nHost: service-a:8443\r\n\r\n");

    let mut link = node.connect_proxy(POD_X);
    for _ in 0..REQUESTS {
        assert_eq!(link.round_trip(&request).status, 200);
    }
    node
}

pub(super) fn counter(node: &Node, name: &str, workload: &str) -> u64 {
    let text = node.metrics();
    let prefix = format!(r#"{name}{{workload="{workload}",tenant="t"}} "#);
    text.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap().parse().unwrap()
}

/// Returns the workload's records of this kind, and the summaries that replace such records.
fn records(node: &Node, workload: &str, kind: &str) -> Vec<Value> {
    node.audit_matching(|record| {
        record["workload"] == workload && (record["kind"] == kind || record["repeated_kind"] == kind)
    })
}

fn sum(records: &[Value], field: &str) -> u64 {
    records.iter().filter_map(|record| record[field].as_u64()).sum()
}

fn calls(records: &[Value]) -> u64 {
    records.iter().map(|record| record["count"].as_u64().unwrap_or(1)).sum()
}

#[test]
fn summarizes_repeated_requests() {
    let node = spent_node();
    node.wait_for_warning("repeated calls of t/service-a, t/x are summarized");
    assert_eq!(node.endpoint("x").unwrap()["audit_budget"], json!({"is_summarized": true, "is_throttled": false}));

    for workload in ["x", "service-a"] {
        wait_until("every request is counted", || calls(&records(&node, workload, "request")) == REQUESTS);
        let records = records(&node, workload, "request");
        assert_eq!(sum(&records, "query_bytes"), REQUESTS);
        assert_eq!(counter(&node, "nova_audit_summarized_total", workload), sum(&records, "count"));
        assert_eq!(counter(&node, "nova_audit_throttled_total", workload), 0);

        let results = node.sum_by("nova_requests_total", &["workload", "result"]);
        assert_eq!(results[&format!("{workload} success")], REQUESTS);

        let summary = records.iter().find(|record| record["kind"] == "summary").unwrap();
        let full = node.wait_for_record(|record| record["decision_id"] == summary["repeated_id"]);
        assert_eq!(summary["input_hash"], full["input_hash"]);
        assert!(node.cli(&["replay", summary["repeated_id"].as_str().unwrap()]).status.success());
    }
}

#[test]
fn summaries_can_be_decided_again() {
    let node = spent_node();
    stop(&node);

    let outcome = simulate(&node, &RULES.replace("GET", "PUT"));
    assert_eq!(outcome.newly_denied.count, 2 * REQUESTS);
    assert!(outcome.unjudged.is_empty(), "{:?}", outcome.unjudged);

    assert!(sum(&records(&node, "x", "request"), "count") > 0);
    let (is_complete, report) = audit(&node, "export audit.jsonl --bundles store --out export");
    assert!(is_complete, "{report}");
    assert_eq!(report["decisions"]["exported"], node.audit_matching(|record| record["input_hash"].is_string()).len());
}

#[test]
fn summarizes_short_streams() {
    const STREAMS: u64 = 100;

    let node = spent_node();
    let _db = Upstream::start(&node.addr(80, 5432), |mut stream| {
        drop(stream.read(&mut [0]));
        drop(stream.write_all(b"hi"));
    });

    for _ in 0..STREAMS {
        let mut tunnel = node.open_tunnel(POD_X, "tcp.test:5432");
        tunnel.finish();
        assert_eq!(tunnel.read_remaining().unwrap(), b"hi");
    }

    wait_until("every stream is counted", || calls(&records(&node, "x", "close")) == STREAMS);
    wait_until("every connection is counted", || calls(&records(&node, "x", "connection")) == STREAMS + 1);
    assert_eq!(sum(&records(&node, "x", "close"), "bytes_out"), 2 * STREAMS);
    assert!(sum(&records(&node, "x", "close"), "count") > 0);
    assert!(sum(&records(&node, "x", "connection"), "count") > 0);
    assert_unique_ids(&node.audit_matching(|record| record["kind"] != "summary"));

    let opens = records(&node, "x", "open").len();
    let _lasting = node.open_tunnel(POD_X, "tcp.test:5432");
    node.wait_for_records(opens + 1, |record| has_fields(record, &[("kind", "open")]));
}
