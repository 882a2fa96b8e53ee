//! Black-box tests of `nova-policy simulate`, on logs in the supervisor's format.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::{Command, Output};
use std::time::Instant;

use flate2::Compression;
use flate2::write::GzEncoder;
use nova_engine::input::Input;
use serde_json::{Value, json};

use crate::cli_support::{assert_error, assert_field, exit_code, json, run_line};

const WORKLOADS: &str = "
endpoints:
  - {workload_id: x, tenant: t, pod_uid: x, workload_ip: 10.0.0.1, node: node-1}
  - workload_id: a
    tenant: t
    pod_uid: a
    workload_ip: 10.0.0.2
    node: node-2
    ports:
      - {name: https, port: 443, mode: mtls, protocol: http}
      - {name: web, port: 8443, mode: tls, protocol: http}
";
const RULES: &str = "
rules:
  - {id: x-to-a, tenant: t, from: {workload: x}, to: {workload: a, port: https}, http: {methods: [GET], paths: ['/new/**']}}
  - {id: x-to-web, tenant: t, from: {workload: x}, to: {external: web.test, port: 80}, http: {methods: [GET], paths: ['/**']}, tls: none}
  - id: admins
    tenant: t
    from: {jwt: {issuer: 'https://id.test', claims: {group: [admin]}}}
    to: {workload: a, port: web}
    http: {methods: [GET], paths: ['/**']}
";
const SIMULATE: &str = "simulate --rules rules.yaml --workloads endpoints.yaml";

fn fixture() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("rules.yaml"), RULES).unwrap();
    fs::write(dir.path().join("endpoints.yaml"), WORKLOADS).unwrap();
    dir
}

/// Returns a record of `input`. A `reason` of `rule` means that the rule `old` allowed it.
fn record(input: &Value, reason: &str) -> Value {
    let hash = serde_json::from_value::<Input>(input.clone()).unwrap().audit_hash();
    let mut record = json!({
        "time": "2026-01-01T00:00:00.000000Z", "kind": "request", "decision_id": "id-1", "revision": "node-1@1",
        "direction": input["direction"], "phase": input["phase"], "reason": reason, "input": input, "input_hash": hash,
    });

    if reason == "rule" {
        record["rule"] = "old".into();
    }

    record
}

fn request(host: &str, path: &str) -> Value {
    json!({
        "direction": "egress", "phase": "request", "source": "t/x", "dest_host": host, "dest_port": 443,
        "method": "GET", "path": path,
    })
}

fn with(mut value: Value, field: &str, content: impl Into<Value>) -> Value {
    value[field] = content.into();
    value
}

fn lines(records: &[Value]) -> String {
    records.iter().map(Value::to_string).collect::<Vec<_>>().join("\n") + "\n"
}

fn simulate(dir: &Path, log: &str, options: &str) -> Output {
    fs::write(dir.join("audit.jsonl"), log).unwrap();
    run_line(dir, &format!("{SIMULATE} audit.jsonl {options}"))
}

#[test]
fn exit_code_reflects_changes() {
    let dir = fixture();
    let unchanged = record(&request("a", "/new/1"), "rule");
    let allowed = record(&request("a", "/new/1"), "l7_mismatch");
    let denied = record(&request("a", "/old"), "rule");
    let run =
        |records: &[&Value]| simulate(dir.path(), &lines(&Vec::from_iter(records.iter().copied().cloned())), "--json");
    assert_field(&run(&[&unchanged]), 0, "/unchanged", 1);
    assert_field(&run(&[&unchanged, &allowed]), 4, "/newly_allowed/groups/0/rule", "x-to-a");
    assert_field(&run(&[&allowed, &denied]), 2, "/newly_denied/groups/0/reason", "l7_mismatch");
    assert_error(&run(&[]), "no call could be judged");
    assert_error(&run_line(dir.path(), &format!("{SIMULATE} missing.jsonl")), "cannot read missing.jsonl");

    fs::write(dir.path().join("rules.yaml"), "rules: [{id: broken}]").unwrap();
    assert_eq!(exit_code(&run(&[&unchanged])), Some(3));
}

#[test]
fn reads_gzip_and_standard_input() {
    let dir = fixture();
    let log = lines(&[record(&request("a", "/old"), "rule")]);
    let mut gzip = GzEncoder::new(File::create(dir.path().join("audit.1.gz")).unwrap(), Compression::fast());
    gzip.write_all(log.as_bytes()).and_then(|()| gzip.try_finish()).unwrap();
    fs::write(dir.path().join("audit"), log).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_nova-policy"));
    command.current_dir(&dir).args(SIMULATE.split(' ')).args(["--json", "audit.1.gz", "audit", "-"]);
    let output = command.stdin(File::open(dir.path().join("audit.1.gz")).unwrap()).output().unwrap();
    assert_field(&output, 2, "/newly_denied/groups/0/count", 3);
}

#[test]
fn reports_records_that_cannot_be_judged() {
    let ingress = json!({
        "direction": "ingress", "phase": "request", "target": "t/a", "port": "web", "src_ip": "10.0.0.9",
        "method": "GET", "path": "/",
    });

    let tunnel = json!({"direction": "egress", "phase": "opaque", "source": "t/x", "dest_host": "a", "dest_port": 443});
    let valid = record(&request("a", "/new/1"), "rule");
    let cases = [
        ("summarized", json!({"kind": "summary", "count": 1})),
        ("no_decision", json!({"kind": "request", "reason": "malformed"})),
        ("no_decision", record(&request("a", "/old"), "engine_error")),
        ("invalid_input", with(valid.clone(), "input", request("a", "/new/redacted"))),
        ("unknown_workload", record(&with(request("a", "/"), "source", "t/gone"), "no_grant")),
        ("unknown_workload", record(&request("gone.t.nova", "/"), "rule")),
        ("unseen_requests", record(&tunnel, "rule")),
        ("unseen_token", record(&ingress, "no_grant")),
        ("unseen_token", record(&with(ingress, "jwt", json!({"issuer": "https://id.test"})), "rule")),
    ];

    let mut cases: Vec<_> = cases.iter().map(|(cause, record)| (*cause, record.to_string())).collect();
    cases.extend([("unreadable", valid.to_string()[..50].to_owned()), ("unreadable", "x".repeat(3 << 20))]);

    let dir = fixture();
    for (cause, line) in cases {
        let output = simulate(dir.path(), &format!("{line}\n{valid}\n"), "--json");
        assert_field(&output, 0, &format!("/unjudged/{cause}/count"), 1);
        assert_field(&output, 0, "/unchanged", 1);
    }
}

#[test]
fn escapes_and_wraps_log_content() {
    let hostile = format!("\x1b[2J\n\u{202e}{}", "é".repeat(1000));
    let denied = record(&request("a", &format!("/{}", "p".repeat(200))), "rule");
    let output =
        simulate(fixture().path(), &lines(&[with(with(denied, "rule", &*hostile), "decision_id", hostile)]), "");
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains("t/x -> a:443") && text.contains(r"was rule \u{1b}[2J\n\u{202e}"), "{text}");

    let is_plain = |line: &str| line.len() <= 80 && line.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    assert!(text.lines().all(is_plain) && text.lines().count() < 30, "{text}");
}

#[test]
fn bounds_groups_and_examples() {
    let paths = (0..10).map(|n| request("a", &format!("/old/{n}")));
    let hosts = (0..10_010).map(|n| request(&format!("h{n}.test"), "/"));
    let records: Vec<_> = paths.chain(hosts).map(|input| record(&input, "rule")).collect();
    let denied = json(&simulate(fixture().path(), &lines(&records), "--json"))["newly_denied"].take();
    assert_eq!((denied["count"].as_u64(), denied["groups"].as_array().map(Vec::len)), (Some(10_020), Some(10_000)));
    assert_eq!(denied["groups"][0]["count"], 10);
    assert_eq!(denied["groups"][0]["example_paths"], json!(["/old/0", "/old/1", "/old/2"]));
}

/// Prints the time for `NOVA_SIMULATE_RECORDS` records with distinct paths. Use a release build for a million.
#[test]
fn replays_many_distinct_paths() {
    let count: u64 = std::env::var("NOVA_SIMULATE_RECORDS").map_or(1000, |text| text.parse().unwrap());
    let dir = fixture();
    let mut log = BufWriter::new(File::create(dir.path().join("audit.jsonl")).unwrap());
    for n in 0..count {
        let path = format!("/{}/orders/{n}", if n % 2 == 0 { "old" } else { "new" });
        writeln!(log, "{}", record(&request("a.t.nova", &path), "rule")).unwrap();
    }

    log.flush().unwrap();
    let started = Instant::now();
    let output = run_line(dir.path(), &format!("{SIMULATE} --json audit.jsonl"));
    println!("replayed {count} records in {:.1?}", started.elapsed());
    assert_field(&output, 2, "/newly_denied/groups/0/count", count.div_ceil(2));
}

#[test]
fn simulates_site_modules() {
    let dir = fixture();
    let dir = dir.path();
    fs::write(dir.join("s.rego"), crate::site::module(r#"deny contains 1 if input.path == "/new/a""#)).unwrap();

    for (reason, option, code) in
        [("rule", "--site-rego s.rego", 2), ("site_denied", "--site-rego s.rego", 0), ("site_denied", "", 4)]
    {
        fs::write(dir.join("log"), format!("{}\n", record(&request("a", "/new/a"), reason))).unwrap();
        assert_eq!(exit_code(&run_line(dir, &format!("{SIMULATE} {option} log"))), Some(code), "{reason} {option}");
    }
}

#[test]
fn judges_plaintext_and_port() {
    let dir = fixture();
    let rules = "
  - {id: any, tenant: t, from: {workload: x}, to: {external: '*', port: 8080}}
  - {id: git, tenant: t, from: {workload: x}, to: {external: git.test, port: 22}}
  - {id: api, tenant: t, from: {workload: x}, to: {external: api.test, port: 443}, http: {}}
";
    fs::write(dir.path().join("rules.yaml"), format!("{RULES}{rules}")).unwrap();

    let plain = |port: u16| with(request("api.test", "/"), "dest_port", port);
    let ssh =
        json!({"direction": "egress", "phase": "opaque", "source": "t/x", "dest_host": "git.test", "dest_port": 22});
    let denied_ssh = with(with(record(&ssh, "tls_required"), "rule", "old"), "verdict", "deny");

    for (record, expected) in [
        (record(&plain(8080), "rule"), "1 newly denied"),
        (denied_ssh, "1 newly allowed"),
        (record(&plain(80), "no_grant"), "1 newly allowed"),
    ] {
        let text = String::from_utf8(simulate(dir.path(), &lines(&[record]), "").stdout).unwrap();
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn lists_use_of_every_rule() {
    let dir = fixture();
    let old = with(record(&request("a", "/new/1"), "rule"), "tenant", "t");
    let new = with(old.clone(), "time", "2026-02-01T00:00:00.5Z");
    let denied = with(record(&request("a", "/old"), "l7_mismatch"), "time", "2026-03-01T00:00:00Z");

    // Its input is redacted, but the record still shows that the rule is needed.
    let redacted = with(with(old.clone(), "rule", "x-to-web"), "input_hash", Value::Null);

    let namesake = with(with(redacted.clone(), "rule", "admins"), "tenant", "other");

    let log = lines(&[new, old, denied, redacted, namesake]);
    let expected = json!({
        "first_call": "2026-01-01T00:00:00Z",
        "last_call": "2026-03-01T00:00:00Z",
        "rules": {
            "t/admins": {"egress": 0, "ingress": 0, "last_used": null},
            "t/x-to-a": {"egress": 2, "ingress": 0, "last_used": "2026-02-01T00:00:00Z"},
            "t/x-to-web": {"egress": 1, "ingress": 0, "last_used": "2026-01-01T00:00:00Z"},
        },
    });
    assert_field(&simulate(dir.path(), &log, "--json"), 0, "/usage", expected);

    let text = String::from_utf8(simulate(dir.path(), &log, "").stdout).unwrap();
    assert!(text.lines().nth(2).is_some_and(|line| line.contains("never") && line.ends_with("admins")), "{text}");
}
