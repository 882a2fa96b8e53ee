//! Black-box tests of `nova-policy explain` with the rules and workloads of several nodes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Output;

use serde_json::Value;

use crate::cli_support::{assert_error, assert_field, assert_success, exit_code, json, run, run_line};

const WORKLOADS: &str = "
tenants:
  shop: {ceilings: [{name: fence, deny: [{external: banned.example.com}]}]}
endpoints:
  - {workload_id: web, tenant: shop, pod_uid: web-1, workload_ip: 10.0.0.1, node: node-1}
  - {workload_id: job, tenant: shop, pod_uid: job-1, workload_ip: 10.0.0.2, node: node-1, labels: {track: canary}}
  - {workload_id: job, tenant: shop, pod_uid: job-2, workload_ip: 10.0.0.3, node: node-2}
  - workload_id: db
    tenant: shop
    pod_uid: db-1
    workload_ip: 10.0.0.4
    node: node-2
    ports: [{name: sql, port: 5432, mode: mtls, protocol: tcp}]
  - workload_id: api
    tenant: billing
    pod_uid: api-1
    workload_ip: 10.0.0.5
    node: node-2
    ports: [{name: http, port: 80, mode: mtls, protocol: http}]
";
const RULES: &str = "
rules:
  - {id: send, tenant: shop, from: {workload: '*'}, to: {tenant: billing, workload: api, port: http}, http: {methods: [GET, POST], paths: ['/**']}}
  - {id: accept, tenant: billing, from: {tenant: shop, workload: web}, to: {workload: api, port: http}, http: {methods: [GET], paths: ['/v1/**']}}
  - {id: canary, tenant: shop, from: {labels: {track: canary}}, to: {workload: db, port: sql}}
  - {id: bastion, tenant: shop, from: {cidr: 192.0.2.0/24}, to: {workload: db, port: sql}}
  - {id: maps, tenant: shop, from: {workload: web}, to: {external: maps.example.com, port: 443}}
  - {id: banned, tenant: shop, from: {workload: web}, to: {external: banned.example.com, port: 443}}
";
const SITE_MODULE: &str = r#"package nova.site

deny contains "closed" if input.path == "/v1/closed"
"#;

fn fixture() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("rules.yaml"), RULES).unwrap();
    fs::write(dir.path().join("endpoints.yaml"), WORKLOADS).unwrap();
    dir
}

fn explain_with(dir: &Path, pair: &str, options: &[&str]) -> Output {
    let args = ["explain", "--rules", "rules.yaml", "--workloads", "endpoints.yaml", "--pair", pair];
    run(dir, &[&args, options].concat())
}

fn explain(dir: &Path, pair: &str) -> Output {
    explain_with(dir, pair, &["--json"])
}

/// Returns each listed pair as `allow|deny FROM TO`.
fn pairs(output: &Output) -> BTreeSet<String> {
    let describe = |pair: &Value| {
        let verdict = if pair["allow"] == true { "allow" } else { "deny" };
        format!("{verdict} {} {}", pair["from"].as_str().unwrap(), pair["to"].as_str().unwrap())
    };
    json(output)["pairs"].as_array().unwrap_or_else(|| panic!("{output:?}")).iter().map(describe).collect()
}

#[track_caller]
fn assert_pairs(output: &Output, expected: &[&str]) {
    assert_eq!(pairs(output), expected.iter().map(|pair| (*pair).to_owned()).collect());
}

#[test]
fn checks_both_ends() {
    let dir = fixture();
    assert_field(&explain(dir.path(), "shop/web -> billing/api GET /v1/a"), 0, "/1/decision/rule_id", "accept");

    let denied = explain(dir.path(), "shop/web -> billing/api POST /v1/a");
    assert_field(&denied, 2, "/0/decision/allow", true);
    assert_field(&denied, 2, "/1/decision/reason", "l7_mismatch");
}

#[test]
fn bundle_says_which_end_it_lacks() {
    let dir = fixture();
    assert_success(&run_line(dir.path(), "keygen -o key.pem --public keys.json --key-id k1"));
    assert_success(&crate::cli_support::build(dir.path(), "b.tar.gz"));
    let explain = |pair| run(dir.path(), &["explain", "--bundle", "b.tar.gz", "--json", "--pair", pair]);

    assert_field(&explain("web -> billing/api POST /"), 0, "/unchecked/callee", "billing/api");
    assert_eq!(json(&explain("web -> maps.example.com:443")).get("unchecked"), None);
    assert_error(&explain("web -> *"), "--rules and --workloads");
}

#[test]
fn lists_callers() {
    let dir = fixture();
    let to_api = ["allow shop/web billing/api:http", "deny shop/db billing/api:http", "deny shop/job billing/api:http"];
    assert_pairs(&explain(dir.path(), "* -> billing/api"), &to_api);

    // Only one pod of job has the label.
    assert_pairs(
        &explain(dir.path(), "* -> db:5432"),
        &["allow shop/job shop/db:sql", "allow 192.0.2.0/24 shop/db:sql"],
    );
    assert_pairs(&explain(dir.path(), "* -> maps.example.com:443"), &["allow shop/web maps.example.com:443"]);
    assert_eq!(exit_code(&explain(dir.path(), "* -> billing/api POST /v1/a")), Some(2));

    assert_error(&explain(dir.path(), "* -> db:80"), "has no port 80, only: sql");
    assert_error(&explain(dir.path(), "* -> dbb"), "not a workload of the table");
    assert_error(&explain(dir.path(), "* -> *"), "one end only");
}

#[test]
fn lists_destinations_with_their_requests() {
    let dir = fixture();
    let expected = [
        "allow shop/web billing/api:http",
        "allow shop/web maps.example.com:443",
        "deny shop/web banned.example.com:443",
    ];
    assert_pairs(&explain(dir.path(), "web -> *"), &expected);

    let text = String::from_utf8(explain_with(dir.path(), "web -> *", &[]).stdout).unwrap();
    for line in ["caller: rule send: GET, POST /**", "callee: rule accept: GET /v1/**", "denied with ceiling"] {
        assert!(text.contains(line), "{text}");
    }
}

#[test]
fn applies_audit_mode_and_site_modules() {
    let dir = fixture();
    fs::write(dir.path().join("site.rego"), SITE_MODULE).unwrap();
    let with_site = |pair| exit_code(&explain_with(dir.path(), pair, &["--site-rego", "site.rego"]));
    assert_eq!(with_site("* -> billing/api GET /v1/open"), Some(0));
    assert_eq!(with_site("* -> billing/api GET /v1/closed"), Some(2));

    fs::write(dir.path().join("endpoints.yaml"), WORKLOADS.replace("{ceilings", "{audit: true, ceilings")).unwrap();
    let output = explain(dir.path(), "* -> db");
    assert!(pairs(&output).contains("allow shop/web shop/db:sql"), "{output:?}");
    assert_field(&output, 0, "/audit_mode", true);
}

/// Adds one rule, which is written as a flow mapping.
fn add_rule(dir: &Path, rule: &str) {
    let rules = fs::read_to_string(dir.join("rules.yaml")).unwrap();
    fs::write(dir.join("rules.yaml"), format!("{rules}  - {rule}\n")).unwrap();
}

#[test]
fn keeps_tenants_with_one_rule_id_apart() {
    let dir = fixture();
    add_rule(dir.path(), "{id: maps, tenant: billing, from: {workload: api}, to: {external: '*.test.com', port: 443}}");

    assert_pairs(&explain(dir.path(), "api -> *"), &["allow billing/api *.test.com:443"]);
    assert!(pairs(&explain(dir.path(), "web -> *")).contains("allow shop/web maps.example.com:443"));
}

#[test]
fn follows_aliases_and_addresses() {
    let dir = fixture();
    let to = "{tenant: billing, workload: api, port: http, aliases: [docs.example.com]}";
    add_rule(dir.path(), &format!("{{id: docs, tenant: shop, from: {{workload: db}}, to: {to}}}"));

    assert_field(&explain(dir.path(), "db -> docs.example.com:80 GET /"), 2, "/1/decision/reason", "no_grant");
    assert_pairs(&explain(dir.path(), "* -> docs.example.com:80"), &["deny shop/db billing/api:http"]);
    assert_field(&explain(dir.path(), "web -> 10.0.0.5:80 GET /v1/a"), 0, "/1/decision/rule_id", "accept");
    assert!(pairs(&explain(dir.path(), "* -> 10.0.0.5:80")).contains("allow shop/web billing/api:http"));

    // No callee decides a call to a port that it lacks.
    let missing = explain(dir.path(), "web -> billing/api:81 GET /v1/a");
    assert_field(&missing, 2, "/decision/reason", "no_grant");
    assert_eq!(json(&missing).get("unchecked"), None);
}

#[test]
fn selects_destinations_by_protocol() {
    let dir = fixture();
    add_rule(
        dir.path(),
        "{id: ntp, tenant: shop, from: {workload: web}, to: {external: t.example.com, port: 123, protocol: udp}}",
    );

    assert!(pairs(&explain(dir.path(), "web -> *")).contains("allow shop/web t.example.com:123/udp"));
    assert_pairs(&explain(dir.path(), "web -> *:123 GET /"), &[]);
    assert_pairs(&explain(dir.path(), "web -> *:443/udp"), &[]);
    assert_error(&explain(dir.path(), "* -> t.example.com"), "specify the port");
}

#[test]
fn lists_tenant_without_workloads() {
    let dir = fixture();
    add_rule(dir.path(), "{id: new, tenant: shop, from: {tenant: new, workload: '*'}, to: {workload: db, port: sql}}");
    assert!(pairs(&explain(dir.path(), "* -> db")).contains("allow new/* shop/db:sql"));
}
