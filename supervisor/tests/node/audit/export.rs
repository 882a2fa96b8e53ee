//! The audit log as an auditor sees it: rotated, pruned, validated against its schema, and decided again by OPA.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::Command;
use std::time::SystemTime;

use nova_daemon::audit::rotations;
use nova_testkit::{
    Node, NodeOptions, POD_B, POD_X, Upstream, assert_matches_audit_schema, client_hello, supervisor_binary,
    wait_until, workspace_root,
};
use serde_json::{Value, json};

pub(super) fn start_node(audit: &'static str) -> Node {
    Node::start_with(NodeOptions { audit, log: "warn", ..NodeOptions::default() })
}

/// Returns the log's files, oldest first.
fn log_files(node: &Node) -> Vec<PathBuf> {
    let log = node.dir.path().join("audit.jsonl");
    rotations(&log).into_iter().rev().chain([log]).collect()
}

pub(super) fn read_log(node: &Node) -> String {
    log_files(node).iter().map(|file| fs::read_to_string(file).unwrap_or_default()).collect()
}

pub(super) fn stop(node: &Node) {
    node.terminate();
    assert_eq!(node.wait_exit(), Some(0));
}

/// Runs an `audit` subcommand in the node's directory. Returns whether it succeeded, and its report.
pub(super) fn audit(node: &Node, arguments: &str) -> (bool, Value) {
    let mut command = Command::new(supervisor_binary());
    let output = command.arg("audit").args(arguments.split(' ')).arg("--json").current_dir(&node.dir).output().unwrap();
    assert!(output.stderr.is_empty(), "{output:?}");
    (output.status.success(), serde_json::from_slice(&output.stdout).unwrap())
}

/// Sends allowed requests with long paths until the log has been rotated once more.
pub(super) fn fill_file(node: &Node) {
    let newest = || log_files(node).into_iter().nth_back(1);
    let before = newest();
    let mut client = node.connect_https();
    wait_until("the log is rotated", || {
        for _ in 0..20 {
            let request = format!("GET /v1/orders/{} HTTP/1.1\r\nHost: a\r\n\r\n", "a".repeat(4000));
            assert_eq!(client.round_trip(request).status, 200);
        }
        newest() != before
    });
}

pub(super) fn tcp_upstream(node: &Node) -> Upstream {
    Upstream::start(&node.addr(80, 5432), |mut stream| drop(stream.read(&mut [0; 16])))
}

#[test]
fn replay_and_recovery_span_rotations() {
    let mut node = start_node("rotate_bytes = 1048576");
    let _upstream = tcp_upstream(&node);
    let _tunnel = node.open_tunnel(POD_X, "tcp.test:5432");
    let open = node.expect_record(&[("kind", "open")]);
    let id = open["decision_id"].as_str().unwrap();
    fill_file(&node);
    fill_file(&node);
    assert!(node.cli(&["replay", id]).status.success());

    node.restart();
    node.expect_record(&[("kind", "lost"), ("decision_id", id)]);
}

#[test]
fn retained_denials_have_a_budget() {
    let node = start_node(
        "rotate_bytes = 1048576\nretain_bytes = 3000000\nretain_min_hours = 1\ndenials_per_second = 1000000\n\
         bytes_per_hour = 1500000",
    );
    let request = format!("GET http://denied.test/{} HTTP/1.1\r\nHost: denied.test\r\n\r\n", "a".repeat(8000));

    let mut link = node.connect_proxy(POD_X);
    for _ in 0..200 {
        assert_eq!(link.round_trip(&request).status, 403);
    }
    wait_until("denials are summarized", || read_log(&node).contains("summary"));

    node.connect_proxy(POD_B).round_trip(&request);
    node.expect_record(&[("kind", "request"), ("workload", "b")]);
    assert!(read_log(&node).len() < 500_000);
}

#[test]
fn verify_accepts_only_recorded_deletions() {
    let node = start_node("rotate_bytes = 1048576\nretain_bytes = 3000000");
    (0..3).for_each(|_| fill_file(&node));
    stop(&node);
    let (is_ok, report) = audit(&node, "verify audit.jsonl");
    assert!(is_ok && report["deleted_start"]["file"].is_string() && report["files"] == 3, "{report}");
    assert!(audit(&node, &format!("verify audit.jsonl --known {}", report["last"].as_str().unwrap())).0);

    // A hash from before the deletion cannot tell retention from an attacker.
    let (_, oldest) = audit(&node, &format!("verify {} --partial", log_files(&node)[0].display()));
    let known = format!("verify audit.jsonl --known {}", oldest["last"].as_str().unwrap());
    assert!(!audit(&node, &known).0 && audit(&node, &format!("{known} --partial")).0);

    node.write_file("emptied", b"");
    assert!(!audit(&node, "verify emptied").0);

    for file in &log_files(&node)[..2] {
        let aside = node.dir.path().join("aside");
        fs::rename(file, &aside).unwrap();
        assert!(!audit(&node, "verify audit.jsonl").0, "{file:?} is missing");
        fs::rename(aside, file).unwrap();
    }
}

#[test]
#[ignore = "needs interop tools (Python with jsonschema)"]
fn records_match_schema() {
    let mut node = start_node("rotate_bytes = 1048576\nretain_days = 1\ndenials_per_second = 1");
    let _upstream = tcp_upstream(&node);
    fill_file(&node);
    drop(node.open_tunnel(POD_X, "tcp.test:5432"));
    node.expect_record(&[("kind", "close")]);
    let _tunnel = node.open_tunnel(POD_X, "tcp.test:5432");
    node.expect_records(2, &[("kind", "open")]);
    let trace = "traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    node.connect_https().round_trip(format!("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n{trace}\r\n\r\n"));

    wait_until("denials are summarized", || {
        node.connect_https().round_trip("GET /admin HTTP/1.1\r\nHost: a\r\n\r\n");
        !node.audit_matching(|record| record["kind"] == "summary").is_empty()
    });

    node.restart();
    node.expect_record(&[("kind", "lost")]);
    stop(&node);
    File::open(&log_files(&node)[0]).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    File::options().append(true).open(node.dir.path().join("audit.jsonl")).unwrap().write_all(b"{}\n").unwrap();
    node.restart();
    node.expect_record(&[("kind", "deleted")]);
    stop(&node);
    node.write_file("records", read_log(&node).replace("\n{}\n", "\n").as_bytes());
    let kinds = "close connection deleted lost open request rotated summary torn";
    assert_matches_audit_schema(&node.dir.path().join("records"), kinds);
}

/// Sends `count` requests in each direction, with all combinations of methods and paths.
pub(super) fn send_requests(node: &Node, count: usize) {
    let methods = ["GET", "POST", "PUT", "DELETE", "PATCH"];
    let plain = ["/v1/orders/", "/v1/orders/a/", "/admin/", "/v2/caf%C3%A9"];

    // These are rare, because their denials close the connection.
    let ambiguous = ["/v1/orders/%2F", "/v1/orders//", "/v1/%252e"];
    let mut client = node.connect_https();
    let mut link = node.connect_proxy(POD_X);
    for n in 0..count {
        let paths = if n % 47 == 0 { &ambiguous[..] } else { &plain };
        let method = methods[n % methods.len()];
        let path = paths[n % paths.len()];
        let host = if n % 11 == 0 { "other.test" } else { "plain.test" };

        let response = client.round_trip(format!("{method} {path}{n} HTTP/1.1\r\nHost: a\r\n\r\n"));
        if response.status == 400 {
            client = node.connect_https();
        }

        let response =
            link.round_trip(format!("{method} http://{host}:8080{path}{n} HTTP/1.1\r\nHost: {host}:8080\r\n\r\n"));
        if response.status == 400 {
            link = node.connect_proxy(POD_X);
        }
    }
}

/// Runs the guide's `opa eval` loop on the directory `export`.
fn decide_with_opa(node: &Node) -> Value {
    let guide = fs::read_to_string(workspace_root().join("docs/operations/audit-log.md")).unwrap();
    let script = guide.split("```").find(|block| block.contains("opa eval")).unwrap().strip_prefix("sh").unwrap();
    let output = Command::new("sh").args(["-ec", script]).current_dir(&node.dir).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
#[ignore = "needs interop tools (OPA, jq)"]
fn opa_agrees_with_export() {
    check_agreement(600);
}

#[test]
#[ignore = "needs interop tools (OPA, jq)"]
fn opa_repeats_site_denials() {
    let node = start_node("");
    let module = "package nova.site\ndeny contains 1 if input.path == \"/v1/orders/admin\"\n";
    node.publish_modified(nova_testkit::RULES, |data| data.set_site_modules([("s.rego".into(), module.into())].into()));

    for (name, status) in [("1", 200), ("admin", 403), ("admin;v=1", 403)] {
        let request = format!("GET /v1/orders/{name} HTTP/1.1\r\nHost: a\r\n\r\n");
        assert_eq!(node.connect_https().round_trip(request).status, status);
    }

    stop(&node);
    let (_, summary) = audit(&node, "export audit.jsonl --bundles store --out export");
    assert_eq!(decide_with_opa(&node), json!({"agreed": summary["decisions"]["exported"], "disagreements": []}));
}

#[test]
#[ignore = "long: takes a minute"]
fn opa_agrees_with_10000_records() {
    check_agreement(10_000);
}

/// Makes at least `total` decisions under several revisions, and has OPA make them again.
fn check_agreement(total: usize) {
    let base = NodeOptions::default;
    let hosts = vec![("dep.test".to_owned(), "0.0.0.0".to_owned())];
    let audit_keys = "rotate_bytes = 1048576\ndenials_per_second = 1000000\nbytes_per_hour = 1000000000000";
    let node = Node::start_with(NodeOptions { audit: audit_keys, log: "warn", hosts, ..base() });
    let _upstreams = (node.plain_upstream(), tcp_upstream(&node));
    let audited = base().edit_rule("x-to-a", json!({"audit": true})).edit_rule("x-to-plain", json!({"audit": true}));
    let narrow = json!({"http": {"methods": ["DELETE"], "paths": ["/admin/**"]}});
    fill_file(&node);
    for rules in [base().rules, audited.rules, base().edit_rule("x-to-a", narrow).rules] {
        node.publish(&rules);
        send_requests(&node, total.div_ceil(6));
        let mut tunnel = node.open_tunnel(POD_X, "tcp.test:5432");
        tunnel.write_all(&client_hello("evil.test")).unwrap();
        tunnel.wait_closed();

        // The policy allows the name, but not the address that it resolves to.
        let request = "GET http://dep.test:5432/ HTTP/1.1\r\nHost: dep.test:5432\r\n\r\n";
        assert_eq!(node.connect_proxy(POD_X).round_trip(request).status, 403);
        assert!(
            !node.try_ingress(&node.svid("b"), "GET / HTTP/1.1\r\nHost: a\r\n\r\n").is_ok_and(|it| it.status == 200)
        );
    }
    stop(&node);
    let records: Vec<Value> = read_log(&node).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for (direction, verdict) in
        ["ingress", "egress"].iter().flat_map(|d| ["allow", "deny", "would_deny"].map(|v| (*d, v)))
    {
        let count = records.iter().filter(|it| it["direction"] == direction && it["verdict"] == verdict).count();
        assert!(count >= total / 100, "{count} {direction} {verdict}");
    }
    assert!(records.iter().any(|it| it["verdict"] == "deny" && it["policy_reason"] == "rule"));

    let (is_ok, summary) = audit(&node, "export audit.jsonl --bundles store --out export");
    let with_input = records.iter().filter(|record| record["input_hash"].is_string()).count();
    let duplicates = records.iter().filter(|record| record["kind"] == "open").count();
    let decisions = with_input - duplicates;
    assert!(is_ok && decisions >= total && summary["chain"]["files"].as_u64() > Some(1), "{summary}");
    let skipped = json!({"no_decision": records.len() - with_input, "duplicate": duplicates});
    assert_eq!(summary["decisions"], json!({"exported": decisions, "revisions": 4, "skipped": skipped}));
    assert_eq!(decide_with_opa(&node), json!({"agreed": decisions, "disagreements": []}));

    let find = |verdict: &str| records.iter().find(|it| it["verdict"] == verdict && it["phase"] == "request").unwrap();
    detects_forgeries(&node, find("allow"), find("deny"), find("would_deny"));
}

/// Checks that OPA finds changed results, and that the export names the records it cannot use.
fn detects_forgeries(node: &Node, allowed: &Value, denied: &Value, audited: &Value) {
    let forgeries = [
        (denied, json!({"verdict": "allow"})),
        (denied, json!({"verdict": "allow", "reason": "rule", "rule": "x-to-a"})),
        (denied, json!({"verdict": "error"})),
        (allowed, json!({"verdict": "deny"})),
        (allowed, json!({"rule": "other"})),
        (audited, json!({"verdict": "allow"})),
        (allowed, json!({"path": "/other"})),
        (allowed, json!({"revision": "unknown"})),
        (allowed, json!({"input_hash": null, "input": null})),
        (allowed, json!({"input_hash": null, "input": null, "reason": "done"})),
        (allowed, json!({"verdict": "error", "reason": "reset", "policy_reason": "rule", "credential": "stolen"})),
        (allowed, json!({})),
    ];

    let lines = forgeries.map(|(record, changes)| {
        let mut fields = record.as_object().unwrap().clone();
        fields.extend(changes.as_object().unwrap().clone());
        fields.remove("previous");
        let text = Value::Object(fields).to_string();
        format!("{},\"previous\":{}}}\n", text.strip_suffix('}').unwrap(), record["previous"])
    });

    node.write_file("forged", lines.concat().as_bytes());
    fs::remove_dir_all(node.dir.path().join("export")).unwrap();
    let (is_ok, summary) = audit(node, "export forged --bundles store --out export");
    assert!(!is_ok && summary["decisions"]["skipped"] == json!({"bad_input": 3, "no_bundle": 1}), "{summary}");

    let skipped = fs::read_to_string(node.dir.path().join("export/skipped.jsonl")).unwrap();
    assert!(skipped.contains("forged:7") && skipped.contains("forged:8"), "{skipped}");

    let report = decide_with_opa(node);
    assert!(report["agreed"] == 1 && report["disagreements"].as_array().unwrap().len() == 7, "{report}");
}
