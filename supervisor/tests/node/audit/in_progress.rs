//! Requests that last longer than a second.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nova_testkit::{
    Node, NodeOptions, POD_A, POD_X, TlsClient, Upstream, assert_fields, assert_matches_audit_schema, read_head,
    wait_for, wait_until,
};
use rustls::{ServerConnection, StreamOwned};
use serde_json::{Value, json};

use super::decision_log::print_decisions;
use super::export::{audit, stop};
use super::simulate::simulate;

/// Starts a request whose response stalls, and returns its client and its `open` record.
fn start_slow_request(node: &Node) -> (TlsClient, Value) {
    let mut client = node.connect_https();
    client.send("GET /v1/orders/slow HTTP/1.1\r\nHost: a\r\n\r\n");
    read_head(&mut client).unwrap();

    let open = wait_for("the request is logged", || node.in_progress_records().pop());
    (client, open)
}

fn is_listed(node: &Node) -> bool {
    node.connections().iter().any(|entry| entry["target"] == "GET a:8443/v1/orders/slow")
}

#[test]
fn counts_slow_request_once() {
    let node = Node::start();
    let release = node.guest(POD_A).serve_slow_response();
    let (client, open) = start_slow_request(&node);

    assert_fields(&open, &[("verdict", "allow"), ("rule", "x-to-a"), ("path", "/v1/orders/slow")]);
    assert!(open["close"].is_null() && is_listed(&node), "{open}");

    let replayed = node.admin(&json!({"op": "replay", "decision_id": open["decision_id"]})).unwrap();
    assert_eq!(replayed["then"]["rule"], "x-to-a", "{replayed}");

    release.send(()).unwrap();
    let last = node.expect_record(&[("kind", "request"), ("close", "done")]);
    assert_eq!((&last["decision_id"], &last["bytes_out"]), (&open["decision_id"], &json!(4)));
    assert!(!is_listed(&node));

    node.expect_sums("nova_requests_total", &["result"], &[("success", 1)]);
    assert!(node.sum_by("nova_streams_total", &[]).is_empty());

    drop(client);
    node.expect_record(&[("kind", "connection"), ("phase", "connect")]);
    stop(&node);

    // The connection is the other decision.
    assert_eq!(simulate(&node, "rules: []").newly_denied.count, 2);
    assert_eq!(print_decisions(&node, "audit.jsonl").stdout.lines().count(), 2);

    let (_, summary) = audit(&node, "export audit.jsonl --bundles store --out export");
    assert_eq!(
        (&summary["decisions"]["exported"], &summary["decisions"]["skipped"]["duplicate"]),
        (&json!(2), &json!(1))
    );
}

#[test]
#[ignore = "needs interop tools (Python with jsonschema)"]
fn slow_request_matches_schema() {
    let node = Node::start();
    let release = node.guest(POD_A).serve_slow_response();
    let (client, _) = start_slow_request(&node);

    release.send(()).unwrap();
    node.expect_record(&[("kind", "request"), ("close", "done")]);

    drop(client);
    node.expect_record(&[("kind", "connection"), ("phase", "connect")]);
    stop(&node);

    assert_matches_audit_schema(&node.dir.path().join("audit.jsonl"), "connection open request");
}

#[test]
fn restart_marks_request_as_lost() {
    let mut node = Node::start();
    let release = node.guest(POD_A).serve_slow_response();

    let (_finished, first) = start_slow_request(&node);
    release.send(()).unwrap();
    node.expect_record(&[("kind", "request")]);

    let mut client = node.connect_https();
    client.send("GET /v1/orders/slow HTTP/1.1\r\nHost: a\r\n\r\n");
    wait_until("both requests are logged", || node.in_progress_records().len() == 2);
    node.restart();

    let lost = node.expect_record(&[("kind", "lost")]);
    assert_fields(&lost, &[("verdict", "allow"), ("path", "/v1/orders/slow")]);
    assert_ne!(lost["decision_id"], first["decision_id"]);
}

#[test]
fn open_record_has_verdict_of_audit_mode() {
    let node = Node::start_with(NodeOptions::default().edit_rule("x-to-a", json!({"audit": true})));
    node.guest(POD_A).serve(nova_testkit::serve_silent);

    let mut client = node.connect_https();
    client.send("GET /admin HTTP/1.1\r\nHost: a\r\n\r\n");

    let open = wait_for("the request is logged", || node.in_progress_records().pop());
    assert_fields(&open, &[("verdict", "would_deny"), ("path", "/admin")]);
}

#[test]
fn logs_request_while_its_retry_dials() {
    let node = Node::start_with(NodeOptions { workers: 1, ..NodeOptions::default() });
    let config = node.web_tls_config("api.test", &["http/1.1"]);

    // The first connection closes after reading its second request, and the next handshake stalls.
    let is_first = AtomicBool::new(true);
    let _upstream = Upstream::start(&node.addr(80, 9443), move |mut tcp| {
        if !is_first.swap(false, Ordering::SeqCst) {
            return drop(tcp.read_to_end(&mut Vec::new()));
        }

        let mut tls = StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), tcp);
        read_head(&mut tls).unwrap();
        tls.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        read_head(&mut tls).unwrap();
    });

    let get = |path| format!("GET http://api.test:9443{path} HTTP/1.1\r\nHost: api.test:9443\r\n\r\n");
    let mut link = node.connect_proxy(POD_X);
    assert_eq!(link.round_trip(get("/v1/first")).status, 204);
    link.send(get("/v1/second"));

    let is_second = |record: &Value| record["path"] == "/v1/second";
    wait_until("the request is logged", || node.in_progress_records().iter().any(is_second));
}
