//! Restart after SIGKILL. The state on disk suffices to serve again, and interrupted connections get a closing audit
//! record.

use std::fs;
use std::io::Write;

use nova_testkit::{Node, NodeOptions, POD_A, POD_X, Upstream, has_fields, wait_until};
use serde_json::{Value, json};

/// Log message written once all endpoints are serving.
const SERVING_MESSAGE: &str = "all READY endpoints are serving";

fn is_lost(record: &Value) -> bool {
    record["kind"] == "lost"
}

#[test]
fn audits_lost_connections_once() {
    let mut node = Node::start();
    node.guest(POD_A).serve(|mut link, _| drop(link.read_remaining()));
    let _tcp =
        Upstream::start(&node.addr(80, 5432), |mut stream| drop(std::io::copy(&mut stream, &mut std::io::sink())));

    let connect_raw = || {
        let mut raw = node.connect_raw();
        raw.write_all(b"x").unwrap();
        raw
    };

    // A connection that closes before the kill must not be reported as lost.
    drop(connect_raw());
    node.wait_for_record(|record| record["kind"] == "close");
    let _raw = connect_raw();
    let mut tunnel = node.open_tunnel(POD_X, "tcp.test:5432");
    tunnel.send("x");
    let opened = node.wait_for_records(3, |record| record["kind"] == "open");
    node.restart();

    let lost_records = node.wait_for_records(2, is_lost);
    for record in &lost_records {
        let open = opened.iter().find(|open| open["decision_id"] == record["decision_id"]).unwrap();
        for field in ["workload", "pod_uid", "direction", "rule", "verdict", "src", "dest_host", "input_hash"] {
            assert_eq!(record[field], open[field], "{field}: {record}");
        }
        assert!(["bytes_in", "duration_us", "close"].iter().all(|field| record[*field].is_null()), "{record}");
        let replayed = node.admin(&json!({"op": "replay", "decision_id": record["decision_id"]})).unwrap();
        assert_eq!(replayed["then"]["rule"], record["rule"], "{replayed}");
    }

    assert!(lost_records.iter().any(|record| record["direction"] == "ingress"));
    assert!(lost_records.iter().any(|record| has_fields(record, &[("direction", "egress")])));

    node.restart();
    node.terminate();
    node.wait_exit();
    node.wait_for_records(2, is_lost);
}

#[test]
fn restarts_without_bundle_file() {
    let mut node = Node::start_with(NodeOptions { log: "info", ..NodeOptions::default() });
    wait_until("the first supervisor logs that it is serving", || node.log().contains(SERVING_MESSAGE));
    fs::remove_file(node.dir.path().join("bundle.tar.gz")).unwrap();
    node.restart();
    let mut client = node.connect_https();
    assert_eq!(client.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);

    wait_until("the second supervisor logs that it is serving", || node.log().contains(SERVING_MESSAGE));
    let log = node.log();
    let matches: Vec<_> = log.lines().filter(|line| line.contains(SERVING_MESSAGE)).collect();
    assert!(matches.len() == 1 && matches[0].contains("endpoints=3") && matches[0].contains("seconds="), "{matches:?}");
}
