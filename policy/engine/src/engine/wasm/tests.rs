//! Tests for Wasm engine budgets and for rejection of invalid modules.

use nova_bundle::{KeyPair, SigningKey, WasmModule};
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};
use nova_policy::publish::{EngineKind, PublishOptions, build_bundle_with_engine};

use super::*;
use crate::WASM;
use crate::condition::MAX_PATHS;
use crate::engine::Evaluator;

const CASE_RULES: &str = include_str!("../../../../compiler/tests/data/decision-rules.yaml");
const CASE_WORKLOADS: &str = include_str!("../../../../compiler/tests/data/decision-workloads.yaml");

/// Goes through the bundle's bytes because the compiler links its own copy of this crate's types.
fn load(rules: &str, evaluation: EngineKind) -> crate::Policy {
    let load_pem = |_: &str| Ok(include_bytes!("../../../../compiler/tests/data/partner-ca.pem").to_vec());
    let rules = SourceText { file: "rules.yaml", text: rules };
    let workloads = SourceText { file: "endpoints.yaml", text: CASE_WORKLOADS };
    let options = CompileOptions { node: "node-1".to_owned(), lab: false };
    let data = compile_texts(rules, workloads, &options, &load_pem).unwrap();
    let key = SigningKey::from_pem(KeyPair::eddsa().unwrap().private_pem.as_bytes()).unwrap();
    let publish = PublishOptions { key: &key, key_id: "k", serial: 1, now: 1_800_000_000, expires_in: 60 };
    let bundle = build_bundle_with_engine(&data, evaluation, &publish).unwrap();
    crate::Policy::load(crate::dangerous_unverified(&bundle).unwrap()).unwrap()
}

fn largest_rule() -> String {
    let paths: Vec<String> = (0..MAX_PATHS).map(|number| format!("'/repos/*/*/op{number}/*'")).collect();
    let route = "from: {workload: x}, to: {external: a.test, port: 443}";
    format!("- {{id: large, tenant: t, {route}, http: {{paths: [{}]}}}}\n", paths.join(", "))
}

fn manifest(entrypoint: &str, module: &str) -> Manifest {
    let wasm = vec![WasmModule { entrypoint: entrypoint.to_owned(), module: module.to_owned() }];
    Manifest { wasm, ..serde_json::from_str("{}").unwrap() }
}

fn load_error(wasm: &[u8], manifest: &Manifest) -> String {
    let result = WasmEngine::new(wasm, manifest, "{}".to_owned()).and_then(|engine| engine.instantiate().map(drop));
    result.expect_err("module must be rejected").to_string()
}

#[test]
fn rejects_invalid_modules() {
    let valid = manifest(WASM_ENTRY_POINT, "/policy.wasm");
    assert!(WasmEngine::new(WASM, &valid, "{}".to_owned()).is_ok_and(|engine| engine.instantiate().is_ok()));

    for (wasm, manifest, expected) in [
        (WASM, manifest(WASM_ENTRY_POINT, "/other.wasm"), "manifest does not list"),
        (WASM, manifest("nova/authz/other", "/policy.wasm"), "manifest does not list"),
        (&WASM[..WASM.len() / 2], valid.clone(), "policy.wasm"),
        (b"", valid.clone(), "policy.wasm"),
        (b"(module)", valid.clone(), "policy.wasm"),
        // The smallest valid module, with no exports.
        (b"\0asm\x01\0\0\0", valid.clone(), "env.memory"),
        (&[0; MAX_MODULE_BYTES + 1], valid, "over the limit"),
    ] {
        let error = load_error(wasm, &manifest);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn stays_well_within_fuel_budget() {
    for rules in [CASE_RULES, largest_rule().as_str()] {
        let policy = load(rules, EngineKind::Wasm);
        let mut instance = new_instance(&serde_json::json!({ "nova": policy.data() }).to_string());
        let mut max_fuel = 0;
        for vector in policy.loaded.vectors.iter().cloned() {
            assert_eq!(instance.decide(&vector.input), Some(vector.want), "{:?}", vector.input);
            max_fuel = max_fuel.max(DECISION_FUEL - instance.store.get_fuel().unwrap());
        }

        println!("the costliest decision took {max_fuel} instructions");
        assert!(max_fuel * 4 < DECISION_FUEL, "{max_fuel} instructions: raise DECISION_FUEL");
        assert!(policy.self_test().is_ok());
    }
}

fn new_instance(data: &str) -> WasmInstance {
    let module = compile(WASM).unwrap();
    let mut store = Store::new(module.engine(), StoreLimitsBuilder::new().build());
    store.limiter(|limits| limits);
    store.set_fuel(LOAD_FUEL).unwrap();
    store.fuel_async_yield_interval(Some(YIELD_INTERVAL_FUEL)).unwrap();
    let data: serde_json::Value = serde_json::from_str(data).unwrap();
    let start = async { Runtime::new(&mut store, &module).await?.with_data(&mut store, &data).await };
    let policy = poll_with_timeout(LOAD_TIMEOUT, start).unwrap().unwrap();
    WasmInstance { store, policy }
}

#[test]
fn denies_over_budget_then_recovers() {
    let small = load(CASE_RULES, EngineKind::Rego);

    // Far more rules for one pair than `bundle build` allows. Each one has to be evaluated.
    let entry = |rank: u32| serde_json::json!({"suffix": ".test", "port": 443, "rules": [{"id": "r", "rank": rank}]});
    let entries: Vec<_> = (0..30_000).map(entry).collect();
    let data = serde_json::json!({"workloads": {"t/a": {"tenant": "t"}}, "egress": {"t/a": {"suffix": entries}}});
    let text = serde_json::json!({"nova": data}).to_string();
    let rego = [("authz.rego".to_owned(), crate::REGO.to_owned())];

    let engines: [Box<dyn Engine>; 2] = [
        Box::new(crate::engine::rego::RegoEngine::new(&rego, &text).unwrap()),
        Box::new(WasmEngine::new(WASM, &manifest(WASM_ENTRY_POINT, WASM_FILE), text).unwrap()),
    ];

    let input_from = |source: &str| Input::egress_connect(source, &"a.test".parse().unwrap(), 443);
    for engine in engines {
        let pool = std::sync::Arc::new(crate::engine::InstancePool::new(engine));
        let policy = crate::engine::Policy { pool, ..small.clone() };

        let mut evaluator = Evaluator::new();
        let name = policy.engine_name();
        for _ in 0..2 {
            let over_budget = evaluator.decide(&policy, &input_from("t/a"));
            assert_eq!((over_budget.allow, over_budget.reason.as_str()), (false, "engine_error"), "{name}");
            assert_eq!(evaluator.decide(&policy, &input_from("x")).reason.as_str(), "no_grant", "{name}");
        }
    }
}

#[test]
fn pools_idle_instances() {
    let policy = load(CASE_RULES, EngineKind::Wasm);
    let idle_count = || policy.pool.idle().len();
    assert_eq!(idle_count(), 1);

    policy.warm(3).unwrap();
    policy.self_test().unwrap();
    assert_eq!(idle_count(), 3);

    let mut evaluator = Evaluator::new();
    let input = policy.loaded.vectors[0].input.clone();
    let _ = evaluator.decide(&policy, &input);
    assert_eq!(idle_count(), 2);
}

#[tokio::test]
async fn decides_without_cooperative_budget() {
    let mut instance = new_instance("{}");
    while tokio::task::coop::has_budget_remaining() {
        tokio::task::coop::consume_budget().await;
    }
    assert!(instance.decide(&Input::egress_connect("t/a", &"a.test".parse().unwrap(), 443)).is_some());
}
