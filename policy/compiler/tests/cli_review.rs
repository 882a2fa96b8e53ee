//! Tests of the `review` and `approve` commands.

use std::path::Path;
use std::process::Output;

use crate::cli_support::{assert_error, assert_field, assert_rejected, assert_success, exit_code, json, run_line};

const LIVE: &str = "- {id: r, tenant: t, from: {workload: x}, to: {workload: a, port: web}, http: {methods: [GET]}}";
const TABLE: &str = "endpoints: [{workload_id: a, tenant: t, pod_uid: pod-a, workload_ip: 10.64.3.21, \
    ports: [{name: web, port: 443, mode: mtls, protocol: http}]}]";

/// Creates the live rules, three successors and three keys: `author` signs bundles, `boss` approves changes and `guest`
/// is trusted for neither.
fn review_fixture() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for key in ["author", "boss", "guest"] {
        assert_success(&run_line(dir.path(), &format!("keygen -o {key}.pem --public {key}.json --key-id {key}")));
    }

    for (name, end) in [("live", "]"), ("calm", "], paths: [/a]"), ("held", ", DELETE]"), ("bad", "], paths: [a]")] {
        std::fs::write(dir.path().join(format!("{name}.yaml")), LIVE.replace(']', end)).unwrap();
    }

    dir
}

fn review(dir: &Path, next: &str, extra_args: &str) -> Output {
    run_line(dir, &format!("review --live live.yaml --next {next}.yaml {extra_args}"))
}

fn approve(dir: &Path, review: &Output, key: &str) -> Output {
    std::fs::write(dir.join("review.json"), &review.stdout).unwrap();
    run_line(dir, &format!("approve --held review.json --key {key}.pem --key-id {key} -o approval.json"))
}

#[test]
fn review_exits_3_on_risky_change() {
    let dir = review_fixture();
    let dir = dir.path();
    assert_field(&review(dir, "held", "--json"), 3, "/held/0/risks/0/kind", "new_write_method");
    assert_field(&review(dir, "calm", "--json"), 0, "/verdict", "publish");
    assert_eq!(exit_code(&review(dir, "bad", "--json")), Some(2));

    let text = String::from_utf8(review(dir, "held", "--change 1").stdout).unwrap();
    assert!(text.starts_with("HELD: rule/t/r\n  new_write_method: allows DELETE\n"), "{text}");
    assert!(text.lines().all(|line| line.len() <= 80), "{text}");
}

#[test]
fn review_compares_workload_tables() {
    let dir = review_fixture();
    let dir = dir.path();
    std::fs::write(dir.join("before.yaml"), TABLE.replace("protocol: http", "protocol: tcp")).unwrap();
    std::fs::write(dir.join("after.yaml"), TABLE).unwrap();
    let output = review(dir, "live", "--json --live-workloads before.yaml --next-workloads after.yaml");
    assert_field(&output, 3, "/held/0/object", "port/t/a/web");
}

#[test]
fn binds_approval_to_approver_and_change() {
    let dir = review_fixture();
    let dir = dir.path();
    assert_rejected(&approve(dir, &review(dir, "calm", "--json --change 1"), "boss"), "nothing_held");
    assert_error(&approve(dir, &review(dir, "held", "--json"), "boss"), "--change ID");

    let held = review(dir, "held", "--json --change 1");
    let check = |approvers: &str, change: u32| {
        let keys = format!("--approvers {approvers}.json --keys author.json");
        review(dir, "held", &format!("--json --change {change} --approval approval.json {keys}"))
    };

    for (key, approvers, change, expected) in [
        ("author", "author", 1, "signs bundles"),
        ("guest", "boss", 1, "not in the keys file"),
        ("boss", "boss", 2, "different or an earlier change"),
    ] {
        assert_success(&approve(dir, &held, key));
        let output = check(approvers, change);
        assert_eq!(exit_code(&output), Some(3));
        assert!(json(&output)["held"][0]["refused"].as_str().unwrap().contains(expected), "{output:?}");
    }

    assert_field(&check("boss", 1), 0, "/approved/rule~1t~1r", "boss");
    assert_error(&review(dir, "held", "--change 1 --approval approval.json --approvers boss.json"), "--keys");
}
