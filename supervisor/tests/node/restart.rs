//! A supervisor that was killed, and the next one: what it finds on disk is enough, and what was open has its end in the log.

use std::fs;
use std::io::Write;

use nova_testkit::{A, HTTPS, Node, Plan, RAW, Upstream, X, is, read_head, until};
use serde_json::{Value, json};

/// What the log says when everything serves.
const SERVES: &str = "all endpoints that are READY serve";

fn lost(line: &Value) -> bool {
    line["kind"] == "lost"
}

#[test]
fn what_a_killed_supervisor_left_open_is_lost_and_that_is_said_once() {
    let mut node = Node::start();
    node.guest(A).serve(|mut link, _| drop(link.rest()));
    let _tcp = Upstream::start(&format!("{}:5432", node.ip(80)), |mut stream| {
        drop(std::io::copy(&mut stream, &mut std::io::sink()))
    });
    let raw = || {
        let mut raw = nova_testkit::dial(&node.ip(99), &format!("{}:{RAW}", node.ip(21))).expect("connected");
        raw.write_all(b"x").expect("sent");
        raw
    };
    // One that ends before the end.
    drop(raw());
    node.audited_once(|line| line["kind"] == "close");
    let _raw = raw();
    let mut tunnel = node.proxy(X);
    tunnel.send("CONNECT tcp.test:5432 HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(read_head(&mut tunnel).expect("an answer").starts_with("HTTP/1.1 200"));
    tunnel.send("x");
    let opened = node.audited(3, |line| line["kind"] == "open");
    node.restart();
    let found = node.audited(2, lost);
    for line in &found {
        let open = opened.iter().find(|open| open["decision_id"] == line["decision_id"]).expect("its beginning");
        for field in ["workload", "pod_uid", "direction", "rule", "verdict", "src", "dest_host", "input_hash"] {
            assert_eq!(line[field], open[field], "{field}: {line}");
        }
        assert!(["bytes_in", "duration_us", "close"].iter().all(|field| line[*field].is_null()), "{line}");
        let replayed = node.ask(&json!({"op": "replay", "decision_id": line["decision_id"]})).expect("an answer");
        assert_eq!(replayed["then"]["rule"], line["rule"], "{replayed}");
    }
    assert!(
        found.iter().any(|line| line["direction"] == "ingress")
            && found.iter().any(|line| is(line, &[("direction", "egress")]))
    );
    node.restart();
    node.terminate();
    node.wait_exit();
    node.audited(2, lost);
}

#[test]
fn the_next_supervisor_needs_no_file_of_policy_and_says_when_it_serves() {
    let mut node = Node::with(Plan { log: "info", ..Plan::default() });
    until("it says so", || node.log().contains(SERVES));
    fs::remove_file(node.dir.path().join("bundle.tar.gz")).expect("it was there");
    node.restart();
    let mut caller = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    assert_eq!(caller.ask("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);
    until("it says so again", || node.log().contains(SERVES));
    let log = node.log();
    let said: Vec<_> = log.lines().filter(|line| line.contains(SERVES)).collect();
    assert!(said.len() == 1 && said[0].contains("endpoints=3") && said[0].contains("seconds="), "{said:?}");
}
