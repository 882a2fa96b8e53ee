//! A site's own Rego: site modules, and bundles with another policy.

mod book;
mod bundles;
mod checks;
mod decisions;
mod foreign;

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use nova_bundle::{Claims, KeyPair, SigningKey};
use nova_engine::data::NodeData;
use nova_engine::input::Input;
use nova_engine::path::CanonicalPath;
use nova_engine::{LoadError, Policy};
use nova_model::host::Host;
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};
use nova_policy::publish::{EngineKind, PublishOptions, build_tested_bundle};
use nova_testkit::programs::installed;
use serde_json::{Value, json};

const DENY_ALL: &str = r#"deny contains "closed" if input.direction"#;
const DENY_ADMIN: &str = r#"deny contains "no admin" if startswith(input.path, "/admin/")"#;

const WORKLOADS: &str = "
trust_domain: n
tenants: {open: {audit: true}}
endpoints:
- {workload_id: x, tenant: t, pod_uid: x1, workload_ip: 10.0.0.1, labels: {track: canary}}
- {workload_id: x, tenant: t, pod_uid: x2, workload_ip: 10.0.0.2}
- {workload_id: z, tenant: open, pod_uid: z, workload_ip: 10.0.0.3}
- {workload_id: a, tenant: t, pod_uid: a, workload_ip: 10.0.0.4, ports: [{name: web, port: 443, mode: mtls, protocol: http}]}
";
const RULES: &str = "
- {id: a, tenant: t, from: {workload: x}, to: {workload: a, port: web, aliases: [a, other.test]}}
- {id: canary, tenant: t, from: {labels: {track: canary}}, to: {external: canary.test, port: 443}}
- {id: api, tenant: t, from: {workload: x}, to: {external: api.test, port: 443}, http: {methods: [GET]}}
- {id: store, tenant: t, from: {workload: x}, to: {external: store.test, port: 443}, http: {literal_paths: true}}
- {id: plain, tenant: t, from: {workload: x}, to: {external: '*', port: 80}}
- {id: web, tenant: t, from: {workload: x}, to: {external: web.test, port: 8080}, http: {methods: ['*'], paths: ['/**']}, tls: none}
- {id: trial, tenant: t, from: {workload: x}, to: {external: trial.test, port: 443}, http: {paths: [/a]}, audit: true}
- {id: udp, tenant: t, from: {workload: x}, to: {external: udp.test, port: 123, protocol: udp}}
- {id: ping, tenant: t, from: {workload: x}, to: {cidr: 10.9.0.0/16, protocol: icmp}, icmp: {types: [echo], rate_per_s: 5}}
- {id: mcp, tenant: t, from: {workload: x}, to: {external: mcp.test, port: 443}, http: {paths: [/mcp]}, mcp: {tools: ['*']}}
";

/// Returns a site module with these rules, which start in line 2.
pub(crate) fn module(rules: &str) -> String {
    format!("package nova.site\n{rules}\n")
}

/// Compiles [`RULES`] with the site modules `0.rego`, `1.rego` and so on.
fn data(modules: &[&str]) -> NodeData {
    let rules = SourceText { file: "rules", text: RULES };
    let workloads = SourceText { file: "workloads", text: WORKLOADS };
    let options = CompileOptions { node: "n1".to_owned(), lab: false };

    let mut data = compile_texts(rules, workloads, &options, &|_| Ok(Vec::new())).unwrap();
    data.set_site_modules((0..).zip(modules).map(|(index, rules)| (format!("{index}.rego"), module(rules))).collect());
    data
}

fn policy(modules: &[&str]) -> Policy {
    publish(&data(modules), EngineKind::Rego)
}

fn publish(data: &NodeData, engine: EngineKind) -> Policy {
    let options = PublishOptions { key: &key(), key_id: "k", serial: 1, now: 0, expires_in: 60 };
    let bundle = build_tested_bundle(data, engine, &options).unwrap();
    Policy::load(nova_engine::dangerous_unverified(&bundle).unwrap()).unwrap()
}

/// Loads a bundle that another tool has made of `data` and `modules`.
fn foreign(data: &NodeData, modules: &[&str]) -> Result<Policy, LoadError> {
    load_files(&foreign_files(data, modules))
}

fn foreign_files(data: &NodeData, modules: &[&str]) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::from([
        (".manifest".to_owned(), br#"{"metadata": {"serial": 1, "expires": 1}}"#.to_vec()),
        ("data.json".to_owned(), json!({"nova": data}).to_string().into_bytes()),
    ]);
    files.extend((0..).zip(modules).map(|(index, text)| (format!("src/{index}.rego"), text.as_bytes().to_vec())));
    files
}

fn load_files(files: &BTreeMap<String, Vec<u8>>) -> Result<Policy, LoadError> {
    let bundle = nova_bundle::build(files, &key(), &Claims::default()).unwrap();
    Policy::load(nova_engine::dangerous_unverified(&bundle).unwrap())
}

/// Returns OPA's result for `query`, or null if it is undefined or a conflict.
fn opa_eval(modules: &[&str], input: &Value, query: &str) -> Value {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(installed("opa"));
    command.current_dir(&dir).args(["eval", "--input", "input.json", query]);

    fs::write(dir.path().join("input.json"), input.to_string()).unwrap();
    for (index, text) in modules.iter().enumerate() {
        let name = format!("{index}.rego");
        fs::write(dir.path().join(&name), text).unwrap();
        command.args(["--data", &name]);
    }

    let output: Value = serde_json::from_slice(&command.output().unwrap().stdout).unwrap();
    let error = &output["errors"][0];
    assert!(error.is_null() || error["code"] == "eval_conflict_error", "{modules:?}: {error}");
    output["result"][0]["expressions"][0]["value"].clone()
}

fn key() -> SigningKey {
    SigningKey::from_pem(KeyPair::eddsa().unwrap().private_pem.as_bytes()).unwrap()
}

fn host(name: &str) -> Host {
    Host::parse(name).unwrap()
}

fn path(text: &str) -> CanonicalPath {
    CanonicalPath::parse(text.as_bytes()).unwrap()
}

fn get(name: &str, target: &str) -> Input {
    Input::egress_request("t/x", &host(name), 443, "GET", &path(target))
}
