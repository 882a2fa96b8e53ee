//! Differential test over random rule sets (overlapping ranges, suffixes and prefixes, every caller and condition type)
//! and hostile peers. regorus, Wasm, the reference evaluator behind `explain` and the real OPA must agree on every
//! input.

use std::time::{Duration, Instant};

use nova_engine::decision::Decision;
use nova_engine::engine::Evaluator;
use nova_engine::input::Input;
use nova_engine::reference;

use super::fixtures::{REGO, TestPolicies, compile_node_data};
use super::process;
use super::process::client::RemoteEngine;
use super::random_inputs::input;
use super::random_rules::{rules, workloads};

/// Total number of inputs per test.
const INPUT_COUNT: usize = 10_000;
const INPUTS_PER_RULE_SET: usize = 200;
/// Generous even for a slow machine, so that a stalled OPA cannot hang the test run.
const TEST_TIMEOUT: Duration = Duration::from_secs(300);

/// An xorshift64* generator, which yields the same inputs on every machine.
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        let value = self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33;
        usize::try_from(value).unwrap_or(0) % end
    }

    pub(crate) fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }

    pub(crate) fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }
}

/// Compares the engines on random inputs. `other` is an additional engine that decides each rule set's batch.
fn compare(mut other: impl FnMut(&TestPolicies, &[Input]) -> Vec<Decision>, seed: u64) {
    let mut random = Random(seed);
    let workloads = workloads();
    let start = Instant::now();

    let mut evaluated = 0;
    let mut allowed = 0;
    while evaluated < INPUT_COUNT {
        assert!(start.elapsed() < TEST_TIMEOUT, "only {evaluated} inputs evaluated after {TEST_TIMEOUT:?}");
        let rules = rules(&mut random);
        let policies = TestPolicies::new(compile_node_data(&rules, &workloads, "node-1"));
        let batch: Vec<Input> = (0..INPUTS_PER_RULE_SET).map(|_| input(&mut random)).collect();

        let mut rego = Evaluator::new();
        let mut wasm = Evaluator::new();
        for (input, other) in batch.iter().zip(other(&policies, &batch)) {
            let context = || format!("{}\n{rules}", serde_json::to_string(input).unwrap_or_default());
            let reference = reference::decide(policies.rego.data(), input);
            assert_eq!(rego.decide(&policies.rego, input), reference, "regorus differs: {}", context());
            assert_eq!(wasm.decide(&policies.wasm, input), reference, "opa-wasm differs: {}", context());
            assert_eq!(other, reference, "the additional engine differs: {}", context());
            allowed += usize::from(reference.allow);
        }

        evaluated += batch.len();
    }

    println!("{evaluated} inputs, {allowed} allowed, {:.0} s", start.elapsed().as_secs_f64());
    let is_balanced = allowed * 33 > evaluated && allowed * 2 < evaluated;
    assert!(is_balanced, "{allowed} of {evaluated} inputs allowed: the generator is skewed");
}

#[test]
fn engines_agree_on_random_inputs() {
    let reference = |policies: &TestPolicies, batch: &[Input]| {
        batch.iter().map(|input| reference::decide(policies.wasm.data(), input)).collect::<Vec<_>>()
    };
    compare(reference, 0x6e6f_7661);
}

#[test]
#[ignore = "variants: needs OPA"]
fn opa_agrees_on_random_inputs() {
    let program = process::find_opa();
    let dir = tempfile::tempdir().unwrap();
    let server = process::OpaServer::start(&program, dir.path(), &[REGO]).unwrap();
    let opa = |policies: &TestPolicies, batch: &[Input]| {
        server.client().put_data("nova", &policies.data).unwrap();
        let remote = policies.rego.with_engine(RemoteEngine::new(&server.socket));
        let mut evaluator = Evaluator::new();
        batch.iter().map(|input| evaluator.decide(&remote, input)).collect::<Vec<_>>()
    };
    compare(opa, 0x6f70_6121);
}
