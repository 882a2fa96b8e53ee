//! Malicious policies compiled by the real OPA. Evaluation must be aborted with a denial, and the next decision must
//! get a fresh engine instance.

use std::collections::BTreeMap;

use nova_engine::engine::{Evaluator, Policy};
use nova_policy::publish::EngineKind;

use super::fixtures::{NOW, Signer, connect, node_data, unpack};
use super::process;

/// A single module for all attacks, selected by `input.source`, because compiling a module takes seconds in a debug
/// build.
const MALICIOUS_POLICY: &str = r#"package nova.authz

import rego.v1

decision := {"n": count([1 | some i in numbers.range(1, 100000); some j in numbers.range(1, 100000); i == j])} if {
	input.source == "runs-for-minutes"
}

decision := {"n": count([x | some i in numbers.range(1, 3000); some j in numbers.range(1, 3000); x := [i, j]])} if {
	input.source == "fills-the-memory"
}

decision := {"allow": true} if input.source == "contradicts-itself"

decision := {"allow": false} if {
	input.source == "contradicts-itself"
	input.dest_port == 443
}

decision := "allow" if input.source == "returns-a-string"

decision := {"allow": true, "audit": false, "rule_id": "", "credential": "", "reason": "no_grant"} if {
	input.source == "allows-without-grant"
}
"#;
const ATTACKS: [&str; 6] = [
    "runs-for-minutes",
    "fills-the-memory",
    "contradicts-itself",
    "is-undefined",
    "returns-a-string",
    "allows-without-grant",
];

/// Loads the malicious policy, on the Wasm engine if `wasm` is given.
fn load(wasm: Option<Vec<u8>>) -> Policy {
    let data = node_data();
    let mut manifest = serde_json::json!({"revision": "harm", "roots": ["nova"], "rego_version": 1, "metadata": {"serial": 1, "expires": NOW + 60}});

    let mut files = BTreeMap::from([
        ("data.json".to_owned(), serde_json::json!({ "nova": data }).to_string().into_bytes()),
        ("nova/authz.rego".to_owned(), MALICIOUS_POLICY.as_bytes().to_vec()),
    ]);

    if let Some(wasm) = wasm {
        manifest["wasm"] = serde_json::json!([{"entrypoint": "nova/authz/decision", "module": "/policy.wasm"}]);
        files.insert("policy.wasm".to_owned(), wasm);
    }

    files.insert(".manifest".to_owned(), manifest.to_string().into_bytes());
    let signer = Signer::new();
    signer.load(&signer.sign(&files, "node-1"), "node-1").unwrap()
}

/// Asserts that every attack is denied within the budget, repeatedly, without affecting another policy on the same
/// thread.
fn assert_denies_attacks(policy: &Policy, healthy: &Policy) {
    let input_from = |source: &str| connect(source, "service-a.t.nova");
    let engine = policy.engine_name();
    let mut evaluator = Evaluator::new();
    for attack in ATTACKS.iter().chain(&ATTACKS) {
        let decision = evaluator.decide(policy, &input_from(attack));
        assert_eq!((decision.allow, decision.reason.as_str()), (false, "engine_error"), "{engine}: {attack}");
        assert!(evaluator.decide(healthy, &input_from("x")).allow);
    }
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn malicious_policies_fail_closed() {
    let healthy = Signer::new().policy(&node_data(), EngineKind::Rego);
    assert_denies_attacks(&load(None), &healthy);
    let wasm = compile_to_wasm(&process::find_opa(), "a.rego", MALICIOUS_POLICY);
    assert_denies_attacks(&load(Some(wasm)), &healthy);
}

/// Compiles Rego to Wasm with OPA. The file name is embedded in the module.
pub(crate) fn compile_to_wasm(program: &std::path::Path, name: &str, rego: &str) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(name), rego).unwrap();
    let build = ["build", "-t", "wasm", "-e", "nova/authz/decision", "-o", "b.tar.gz", name];
    process::run(program, dir.path(), &build).unwrap();
    unpack(&std::fs::read(dir.path().join("b.tar.gz")).unwrap())
        .remove("policy.wasm")
        .expect("OPA wrote no policy.wasm")
}
