//! The OPA-format decision log: one event per decision, no secrets, and the same field names as the real OPA.

#[allow(dead_code, reason = "shared with the tests of the policy crate")]
#[path = "../../../policy/compiler/tests/opa/process/mod.rs"]
mod opa;

use std::collections::BTreeSet;
use std::io::Read;

use nova_engine::decision::Decision;
use nova_testkit::{Node, NodeOptions, POD_X, Upstream, decision_input, wait_for, wait_until};
use serde_json::{Value, json};

fn start_node() -> Node {
    Node::start_with(NodeOptions { audit: "opa_file = \"opa.jsonl\"", ..NodeOptions::default() })
}

fn read_events(node: &Node) -> Vec<Value> {
    let text = std::fs::read_to_string(node.dir.path().join("opa.jsonl")).unwrap_or_default();
    let complete = text.rfind('\n').map_or("", |end| &text[..end]);
    complete.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Sends allowed and denied traffic of every kind, then waits for all connections to close.
fn generate_traffic(node: &Node) {
    let _plain = node.plain_upstream();
    let _tcp = Upstream::start(&node.addr(80, 5432), |mut stream| drop(stream.read(&mut [0; 16])));
    let mut tls = node.connect_https();
    for path in ["/v1/orders/1?card=secret-in-query", "/admin"] {
        let secrets = "Authorization: Bearer secret-in-header\r\nCookie: secret-in-header";
        tls.round_trip(format!("GET {path} HTTP/1.1\r\nHost: a\r\n{secrets}\r\n\r\n"));
    }
    let mut link = node.connect_proxy(POD_X);
    for port in [8080, 8081] {
        let body = "secret-in-body";
        let head = format!("POST http://plain.test:{port}/p?secret-in-query HTTP/1.1\r\nHost: plain.test");
        link.round_trip(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
    }
    let tunnel = node.open_tunnel(POD_X, "tcp.test:5432");
    drop((tls, link, tunnel));
    node.wait_idle(&["x", "service-a"]);
    node.expect_record(&[("kind", "close")]);
}

#[test]
fn logs_one_redacted_event_per_decision() {
    let node = start_node();
    generate_traffic(&node);
    let is_decision = |record: &Value| record["input_hash"].is_string() && record["kind"] != "close";
    wait_until("the events are written", || {
        let decisions = node.audit_records().iter().filter(|record| is_decision(record)).count();
        decisions >= 6 && read_events(&node).len() >= decisions
    });
    let (records, events) = (node.audit_records(), read_events(&node));
    let events_with_id = |id: &Value| events.iter().filter(|event| event["decision_id"] == *id).collect::<Vec<_>>();
    for record in records.iter().filter(|record| is_decision(record)) {
        let matching = events_with_id(&record["decision_id"]);
        assert_eq!(matching.len(), 1, "{record}: {matching:#?}");
        let event = matching[0];
        assert_eq!(event["bundles"], json!({"nova": {"revision": record["revision"]}}));
        assert_eq!((&event["path"], &event["input"]), (&json!("nova/authz/decision"), &decision_input(record)));
        let result: Decision = serde_json::from_value(event["result"].clone()).unwrap();
        assert_eq!(result.allow, record["verdict"] == "allow", "{record}");
        assert_eq!(result.reason.as_str(), record["reason"].as_str().unwrap());
        assert_eq!(&*result.rule_id, record["rule"].as_str().unwrap_or_default());
        assert_eq!(event["labels"]["node"], "node-1");
        assert_eq!(event["labels"]["version"], env!("CARGO_PKG_VERSION"));
        let requested_by = if record["direction"] == "ingress" { record["src"].clone() } else { json!(node.ip(11)) };
        assert_eq!(event["requested_by"], requested_by);
        assert!(
            event["timestamp"].as_str() <= record["time"].as_str(),
            "the decision should precede its audit record: {event}"
        );
    }
    let decisions = records.iter().filter(|record| is_decision(record)).count();
    assert_eq!(events.len(), decisions, "only decisions should be logged");
    let request_ids: BTreeSet<_> = events.iter().map(|event| event["req_id"].as_u64().unwrap()).collect();
    assert_eq!(request_ids.len(), events.len());
    let ids: BTreeSet<_> = events.iter().map(|event| event["labels"]["id"].to_string()).collect();
    assert_eq!(ids.len(), 1, "all events should carry the same instance id");
    let text = std::fs::read_to_string(node.dir.path().join("opa.jsonl")).unwrap();
    assert!(!text.contains("secret") && text.contains("/v1/orders/1"), "{text}");
    use std::os::unix::fs::PermissionsExt;
    let mode = std::fs::metadata(node.dir.path().join("opa.jsonl")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

/// The decision log is only a copy of the audit log, so failing to write it must not affect traffic.
#[test]
fn only_warns_when_log_is_unwritable() {
    let node = Node::start_with(NodeOptions { audit: "opa_file = \"/dev/full\"", ..NodeOptions::default() });
    generate_traffic(&node);
    node.wait_for_warning("opa_file cannot be written");
    assert_eq!(node.ready()["ready"], true);
    let mut tls = node.connect_https();
    assert_eq!(tls.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);
}

/// Compares our field names with those that the real OPA logs for the same input and bundle.
#[test]
#[ignore = "interop: needs OPA"]
fn event_fields_match_real_opa() {
    let program = opa::find_opa();
    let node = start_node();
    generate_traffic(&node);
    wait_until("events are written", || read_events(&node).len() >= 6);
    let ours = read_events(&node);
    let dir = tempfile::tempdir().unwrap();
    std::fs::copy(node.dir.path().join("bundle.tar.gz"), dir.path().join("nova.tar.gz")).unwrap();
    // A second bundle with a mask policy, as OPA operators commonly use, so that OPA logs `erased`.
    let mask = dir.path().join("mask");
    std::fs::create_dir(&mask).unwrap();
    std::fs::write(mask.join(".manifest"), r#"{"roots": ["system"]}"#).unwrap();
    std::fs::write(mask.join("mask.rego"), "package system.log\n\nmask contains \"/input/source\"\n").unwrap();
    let arguments = ["-b", "nova.tar.gz", "--skip-verify", "--set", "decision_logs.console=true", "mask"];
    let server = opa::OpaServer::start(&program, dir.path(), &arguments).unwrap();
    let our_event = ours.iter().find(|event| event["input"]["direction"] == "egress").unwrap();
    let result: Value = server.client().query(&our_event["input"]).unwrap().unwrap();
    let opa_event = wait_for("OPA logs the decision", || {
        let text = std::fs::read_to_string(dir.path().join("opa.log")).unwrap_or_default();
        let mut logged = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        logged.rfind(|line| line["decision_id"].is_string())
    });
    let names = |value: &Value| value.as_object().unwrap().keys().cloned().collect::<BTreeSet<_>>();
    // Fields added by OPA's console logger, and `metrics`, which we do not collect.
    let console = ["level", "metrics", "msg", "time", "type"].map(str::to_owned);
    let mut expected: BTreeSet<_> = names(&opa_event).into_iter().filter(|name| !console.contains(name)).collect();
    assert!(expected.contains("erased"), "{opa_event}");
    // On a Unix socket, OPA logs neither a client address nor a request id.
    expected.extend(["requested_by", "req_id"].map(str::to_owned));
    for event in &ours {
        let mut actual = names(event);
        actual.insert("erased".to_owned());
        assert_eq!(actual, expected, "{event}\n{opa_event}");
    }
    assert_eq!(opa_event["path"], our_event["path"]);
    assert_eq!(names(&opa_event["result"]), names(&our_event["result"]));
    assert_eq!(result, our_event["result"], "OPA should reach the same decision");
    assert!(opa_event["labels"]["id"].is_string() && opa_event["labels"]["version"].is_string(), "{opa_event}");
    assert_eq!(opa_event["bundles"]["nova.tar.gz"], our_event["bundles"]["nova"], "the bundle revision should match");
}
