//! What an honest decision takes of the budgets, and what happens to modules that are not ours.

#![allow(clippy::panic, reason = "a test that cannot go on")]

use nova_bundle::{KeyPair, SigningKey, WasmModule};
use nova_policy::compile::{Options, SourceText, compile_texts};
use nova_policy::publish::{Evaluation, Publish, bundle_for};

use super::*;
use crate::WASM;
use crate::condition::MAX_PATHS;
use crate::engine::Evaluator;

const CASE_RULES: &str = include_str!("../../../../compiler/tests/data/decision-rules.yaml");
const CASE_WORKLOADS: &str = include_str!("../../../../compiler/tests/data/decision-workloads.yaml");

/// Goes through the bundle's bytes because the compiler links its own copy of this crate's types.
fn load(rules: &str, evaluation: Evaluation) -> crate::Policy {
    let load_pem = |_: &str| Ok(include_bytes!("../../../../compiler/tests/data/partner-ca.pem").to_vec());
    let rules = SourceText { file: "rules.yaml", text: rules };
    let workloads = SourceText { file: "endpoints.yaml", text: CASE_WORKLOADS };
    let options = Options { node: "node-1".to_owned(), lab: false };
    let data = compile_texts(rules, workloads, &options, &load_pem).unwrap();
    let key = SigningKey::from_pem(KeyPair::eddsa().unwrap().private_pem.as_bytes()).unwrap();
    let publish = Publish { key: &key, key_id: "k", serial: 1, now: 1_800_000_000, expires_in: 60 };
    let bundle = bundle_for(&data, evaluation, &publish).unwrap();
    crate::Policy::load(crate::dangerous_unverified(&bundle).unwrap()).unwrap()
}

fn largest_rule() -> String {
    let paths: Vec<String> = (0..MAX_PATHS).map(|number| format!("'/repos/*/*/op{number}/*'")).collect();
    let route = "from: {workload: x}, to: {external: a.test, port: 443}";
    format!(
        "- {{id: large, tenant: t, {route}, http: {{paths: [{}]}}}}
",
        paths.join(", ")
    )
}

fn manifest(entrypoint: &str, module: &str) -> Manifest {
    let wasm = vec![WasmModule { entrypoint: entrypoint.to_owned(), module: module.to_owned() }];
    let mut manifest: Manifest = serde_json::from_str("{}").expect("a manifest");
    manifest.wasm = wasm;
    manifest
}

fn refused(wasm: &[u8], manifest: &Manifest) -> String {
    let made = Wasm::new(wasm, manifest, "{}".to_owned()).and_then(|engine| engine.machine().map(drop));
    made.expect_err("it is refused").to_string()
}

#[test]
fn modules_that_are_not_compiled_policies_are_refused() {
    let ours = manifest(WASM_ENTRY_POINT, "/policy.wasm");
    assert!(Wasm::new(WASM, &ours, "{}".to_owned()).is_ok_and(|engine| engine.machine().is_ok()));
    for (wasm, manifest, why) in [
        (WASM, manifest(WASM_ENTRY_POINT, "/other.wasm"), "the manifest does not say"),
        (WASM, manifest("nova/authz/other", "/policy.wasm"), "the manifest does not say"),
        (&WASM[..WASM.len() / 2], ours.clone(), "policy.wasm"),
        (b"", ours.clone(), "policy.wasm"),
        (b"(module)", ours.clone(), "policy.wasm"),
        // The smallest module there is: it exports nothing.
        (b"\0asm\x01\0\0\0", ours.clone(), "env.memory"),
        (&[0; MAX_MODULE + 1], ours, "at most"),
    ] {
        let got = refused(wasm, &manifest);
        assert!(got.contains(why), "{got}");
    }
}

#[test]
fn an_honest_decision_takes_little_of_its_budget() {
    for rules in [CASE_RULES, largest_rule().as_str()] {
        let policy = load(rules, Evaluation::Wasm);
        let mut machine = instance(&serde_json::json!({ "nova": policy.data() }).to_string());
        let mut most = 0;
        for vector in policy.loaded.vectors.iter().cloned() {
            assert_eq!(machine.decide(&vector.input), Some(vector.want), "{:?}", vector.input);
            most = most.max(DECISION_FUEL - machine.store.get_fuel().expect("fuel is on"));
        }
        println!("the longest decision took {most} instructions");
        assert!(most * 4 < DECISION_FUEL, "{most} instructions: raise DECISION_FUEL");
        assert!(policy.self_test().is_ok());
    }
}

fn instance(data: &str) -> Instance {
    let module = compile(WASM).expect("compiles");
    let mut store = Store::new(module.engine(), StoreLimitsBuilder::new().build());
    store.limiter(|limits| limits);
    store.set_fuel(LOAD_FUEL).expect("fuel is on");
    store.fuel_async_yield_interval(Some(TIME_CHECK)).expect("fuel is on");
    let data: serde_json::Value = serde_json::from_str(data).expect("JSON");
    let start = async { Runtime::new(&mut store, &module).await?.with_data(&mut store, &data).await };
    let policy = run(LOAD_TIME, start).expect("in time").expect("it starts");
    Instance { store, policy }
}

#[test]
fn a_decision_over_its_budget_is_denied_and_the_next_one_is_not() {
    let small = load(CASE_RULES, Evaluation::Rego);
    // Far more rules of one pair than `bundle build` lets through: every one is looked at.
    let entry = |rank: u32| serde_json::json!({"suffix": ".test", "port": 443, "rules": [{"id": "r", "rank": rank}]});
    let entries: Vec<_> = (0..30_000).map(entry).collect();
    let text = serde_json::json!({"nova": {"egress": {"service-a": {"suffix": entries}}}}).to_string();
    let rego = [("authz.rego".to_owned(), crate::REGO.to_owned())];
    let engines: [Box<dyn Engine>; 2] = [
        Box::new(crate::engine::rego::Rego::new(&rego, &text).expect("it loads")),
        Box::new(Wasm::new(WASM, &manifest(WASM_ENTRY_POINT, WASM_FILE), text).expect("it loads")),
    ];
    let ask = |source: &str| {
        let text = format!(
            r#"{{"direction":"egress","phase":"connect","source":"{source}","dest_host":"a.test","dest_port":443}}"#
        );
        serde_json::from_str(&text).expect("an input")
    };
    for engine in engines {
        let served = std::sync::Arc::new(crate::engine::Served::new(engine));
        let policy = crate::engine::Policy { loaded: std::sync::Arc::clone(&small.loaded), served };
        let mut evaluator = Evaluator::new();
        for _ in 0..2 {
            let over = evaluator.decide(&policy, &ask("service-a"));
            assert_eq!((over.allow, over.reason.as_str()), (false, "engine_error"), "{}", policy.engine_name());
            assert_eq!(evaluator.decide(&policy, &ask("x")).reason.as_str(), "no_grant", "{}", policy.engine_name());
        }
    }
}

#[test]
fn machines_wait_for_the_threads_that_need_them() {
    let policy = load(CASE_RULES, Evaluation::Wasm);
    let waiting = || policy.served.ready().len();
    assert_eq!(waiting(), 1);
    policy.warm(3).expect("it warms");
    policy.self_test().expect("self-test");
    assert_eq!(waiting(), 3);
    let mut evaluator = Evaluator::new();
    let input = policy.loaded.vectors[0].input.clone();
    let _ = evaluator.decide(&policy, &input);
    assert_eq!(waiting(), 2);
}
