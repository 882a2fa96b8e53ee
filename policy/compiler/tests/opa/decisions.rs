//! Runs the decision vectors on every engine and on the real OPA, comparing every field of the decision.

use std::collections::BTreeSet;

use nova_engine::engine::{Evaluator, Policy};
use nova_engine::explain::{Explanation, RuleEvaluation, explain};
use nova_engine::input::Input;
use serde::Deserialize;
use serde_json::{Value, json};

use super::fixtures::{REGO, compile_node_data};
use super::process::client::RemoteEngine;
use super::{fixtures, process};

#[derive(Deserialize)]
struct Suite {
    name: String,
    rules: Value,
    workloads: Value,
    cases: Vec<Case>,
}

#[derive(Deserialize)]
struct Case {
    name: String,
    input: Value,
    /// Expected decision. `allow` and `audit` are derived from the reason; `rule` and `credential` default to empty.
    want: Expected,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Expected {
    reason: String,
    #[serde(default)]
    rule: String,
    #[serde(default)]
    credential: String,
}

impl Expected {
    fn to_json(&self) -> Value {
        json!({
            "allow": matches!(self.reason.as_str(), "rule" | "connect" | "would_deny"),
            "audit": self.reason == "would_deny",
            "rule_id": self.rule,
            "credential": self.credential,
            "reason": self.reason,
        })
    }
}

const NODE: &str = "node-1";

fn load_suites() -> Vec<Suite> {
    // All workloads in the vectors belong to tenant `t`.
    let text = include_str!("../data/decisions.json");
    let text = text.replace(r#""source": ""#, r#""source": "t/"#).replace(r#""target": ""#, r#""target": "t/"#);
    let suites: Vec<Suite> = serde_json::from_str(&text).unwrap();
    let cases: usize = suites.iter().map(|suite| suite.cases.len()).sum();
    assert!(cases > 500, "only {cases} cases");
    suites
}

fn compile(suite: &Suite) -> fixtures::TestPolicies {
    // JSON is valid YAML, so the vectors embed the rule and workload files directly.
    fixtures::TestPolicies::new(compile_node_data(&suite.rules.to_string(), &suite.workloads.to_string(), NODE))
}

fn assert_cases(suite: &Suite, policy: &Policy) {
    let mut evaluator = Evaluator::new();
    let engine = policy.engine_name();
    let mut mismatches = Vec::new();
    for case in &suite.cases {
        let actual = evaluator.evaluate_raw(policy, &case.input);
        let expected = case.want.to_json();
        if actual.as_ref() != Some(&expected) {
            mismatches
                .push(format!("{}/{}: {engine} returned {actual:?}, expected {expected:?}", suite.name, case.name));
        }
    }

    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[test]
fn engines_match_decision_vectors() {
    for suite in load_suites() {
        let policies = compile(&suite);
        assert_eq!((policies.rego.engine_name(), policies.wasm.engine_name()), ("regorus", "opa-wasm"));
        for policy in [&policies.rego, &policies.wasm] {
            assert_cases(&suite, policy);
            assert!(policy.self_test().is_ok_and(|vectors| vectors > 0), "{}", suite.name);
        }
    }
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn opa_matches_decision_vectors() {
    let program = process::find_opa();
    for suite in load_suites() {
        let policies = compile(&suite);
        let dir = tempfile::tempdir().unwrap();
        let server = process::OpaServer::start(&program, dir.path(), &[REGO]).unwrap();
        server.client().put_data("nova", &policies.data).unwrap();
        let remote = policies.rego.with_engine(RemoteEngine::new(&server.socket));
        assert_eq!(remote.engine_name(), "opa-server");
        assert_cases(&suite, &remote);
        assert!(remote.self_test().is_ok(), "{}", suite.name);
    }
}

/// Returns the ids of the rules in the document `nova/authz/<path>`, as evaluated by OPA. `candidates` is a set; the
/// other documents are maps keyed by rank.
fn rules_at(server: &process::OpaServer, path: &str, input: &Value) -> BTreeSet<String> {
    let result: Option<Value> = server.client().query_path(&format!("nova/authz/{path}"), input).unwrap();
    let id = |rule: &Value| rule["id"].as_str().unwrap().to_owned();
    match result {
        None => BTreeSet::new(),
        Some(Value::Array(rules)) => rules.iter().map(id).collect(),
        Some(Value::Object(rules)) => rules.values().map(id).collect(),
        Some(other) => panic!("{path}: {other}"),
    }
}

fn explained_rules(explanation: &Explanation, predicate: fn(&RuleEvaluation) -> bool) -> BTreeSet<String> {
    explanation.rules.iter().filter(|rule| predicate(rule)).map(|rule| rule.rule.clone()).collect()
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn opa_agrees_with_explanations() {
    let program = process::find_opa();
    let mut explanations = 0;
    for suite in load_suites() {
        let policies = compile(&suite);
        let dir = tempfile::tempdir().unwrap();
        let server = process::OpaServer::start(&program, dir.path(), &[REGO]).unwrap();
        server.client().put_data("nova", &policies.data).unwrap();

        let mut opa = (policies.rego.with_engine(RemoteEngine::new(&server.socket)), Evaluator::new());
        for case in &suite.cases {
            // Vectors that are not a valid `Input` cannot be explained.
            let Ok(input) = serde_json::from_value::<Input>(case.input.clone()) else { continue };
            let explanation = explain(&policies.rego, &input);
            let context = format!("{}/{}\n{explanation}", suite.name, case.name);
            assert_eq!(
                nova_engine::reference::decide(policies.rego.data(), &input),
                opa.1.decide(&opa.0, &input),
                "{context}"
            );

            let input_json = serde_json::to_value(&input).unwrap();
            let candidates = rules_at(&server, "candidates", &input_json);
            assert_eq!(explained_rules(&explanation, |rule| rule.candidate), candidates, "candidates of {context}");

            let consistent = explanation.rules.iter().all(|rule| rule.matches == rule.tests.iter().all(|test| test.ok));
            assert!(consistent && (explanation.decision.allow || !explanation.hint.is_empty()), "{context}");

            explanations += 1;
            let path = match case.input["phase"].as_str() {
                Some("request") => "matched",
                Some("opaque") => "opaque",
                // In the connect phase, any usable rule for the pair is acceptable.
                _ => continue,
            };

            let matched = rules_at(&server, path, &input_json);
            assert_eq!(explained_rules(&explanation, |rule| rule.matches), matched, "{context}");
        }
    }

    assert!(explanations > 500, "only {explanations} explanations checked");
}
