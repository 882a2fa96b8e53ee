//! Fuzzes the policy crate's text inputs: decision inputs, queries, gate states, approvals, verification keys
//! and caller maps. Nothing may panic, and the engine and the reference evaluator must agree.
#![no_main]

use std::sync::OnceLock;

use libfuzzer_sys::fuzz_target;
use nova_bundle::{KeyPair, SigningKey, VerifyKeys, VerifyOptions};
use nova_engine::decision::DecisionReason;
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::explain::explain;
use nova_engine::input::Input;
use nova_engine::query::Query;
use nova_engine::verify;
use nova_model::Table;
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};
use nova_policy::import::{AllowedCallers, generate_rules};
use nova_policy::publish::{PublishOptions, build_bundle};
use nova_policy::review::{Approval, Gate, Held};
use nova_policy::rules::{RuleSet, parse_sources};
use nova_policy::simulate::Simulation;

const RULES: &str = include_str!("../../../policy/compiler/tests/data/decision-rules.yaml");
const WORKLOADS: &str = include_str!("../../../policy/compiler/tests/data/decision-workloads.yaml");
const NOW: u64 = 1_800_000_000;

fuzz_target!(|text: &str| {
    let policy = policy();
    if let Ok(input) = serde_json::from_str::<Input>(text) {
        check_decision(policy, &input);
    }
    if let Ok(Ok(inputs)) = text.parse::<Query>().map(|query| query.inputs(policy, &|_| Vec::new())) {
        inputs.iter().for_each(|input| check_decision(policy, input));
    }
    let _ = serde_json::from_str::<Gate>(text);
    let _ = serde_json::from_str::<Held>(text);
    let _ = serde_json::from_str::<Approval>(text);
    let _ = VerifyKeys::from_json(text);
    simulate(text);
    if let Ok(callers) = AllowedCallers::from_json(text) {
        let _ = generate_rules(&callers, "t", "https");
    }
});

fn check_decision(policy: &Policy, input: &Input) {
    let decision = Evaluator::new().decide(policy, input);
    // An input with thousands of names exhausts the engine's budget, which results in a denial.
    let expected = nova_engine::reference::decide(policy.data(), input);
    assert!(decision.reason == DecisionReason::EngineError || expected == decision);
    let _ = explain(policy, input);
    let text = serde_json::to_string(input).unwrap();
    assert_eq!(serde_json::from_str::<Input>(&text).ok().as_ref(), Some(input));
}

fn simulate(log: &str) {
    static SOURCES: OnceLock<(RuleSet, Table)> = OnceLock::new();
    let (rules, table) = SOURCES.get_or_init(|| {
        let load = |_: &str| Ok(include_bytes!("../../../policy/compiler/tests/data/partner-ca.pem").to_vec());
        let rules = parse_sources(&[SourceText { file: "r", text: RULES }], false, &load).rules;
        (rules, nova_model::parse("w", WORKLOADS).unwrap())
    });

    let (mut simulation, _) = Simulation::new(rules, table.clone(), Default::default());
    log.lines().for_each(|line| simulation.replay(line.as_bytes()));
    assert!(serde_json::to_string(&simulation.finish()).unwrap().is_ascii());
}

fn policy() -> &'static Policy {
    static POLICY: OnceLock<Policy> = OnceLock::new();
    POLICY.get_or_init(|| {
        let options = CompileOptions { node: "node-1".to_owned(), lab: false };
        let load = |_: &str| Ok(include_bytes!("../../../policy/compiler/tests/data/partner-ca.pem").to_vec());
        let source = |file, text| SourceText { file, text };
        let data = compile_texts(source("r", RULES), source("w", WORKLOADS), &options, &load).unwrap();
        let pair = KeyPair::eddsa().unwrap();
        let key = SigningKey::from_pem(pair.private_pem.as_bytes()).unwrap();
        let publish_options = PublishOptions { key: &key, key_id: "k", serial: 1, now: NOW, expires_in: 60 };
        let bundle = build_bundle(&data, &publish_options).unwrap();
        let mut keys = VerifyKeys::default();
        keys.insert("k", pair.algorithm, pair.public_pem);
        let options =
            VerifyOptions { keys: &keys, key_id: None, scope: "node-1", now: NOW, stale_grace: 0, newer_than: None };
        Policy::load(verify(&bundle, &options).unwrap()).unwrap()
    })
}
