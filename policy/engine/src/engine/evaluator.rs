//! Per-thread policy evaluator.

use super::{EngineInstance, Policy};
use crate::decision::{Decision, DecisionReason};
use crate::input::Input;
use crate::reference;

/// Evaluates policy on one thread, caching an engine instance for the most recently used policy.
#[derive(Default)]
pub struct Evaluator {
    cached: Option<CachedInstance>,
}

struct CachedInstance {
    policy: Policy,
    instance: Box<dyn EngineInstance>,
}

impl Evaluator {
    /// Creates an evaluator with no cached instance.
    pub fn new() -> Self {
        Self::default()
    }

    /// Evaluates `input`. An engine failure or invalid result is a denial with [`DecisionReason::EngineError`].
    pub fn decide(&mut self, policy: &Policy, input: &Input) -> Decision {
        // The bundle's Rego expects `tenant/name`, which a hand-written input may shorten to the name.
        let key = policy.data().find(input.subject()).map(|(key, _)| key).filter(|key| *key != input.subject());
        let rekeyed = key.map(|key| input.clone().with_workload(key));
        let result = self.run(policy, |instance| instance.decide(rekeyed.as_ref().unwrap_or(input)));
        let decision = result.and_then(Decision::validate_engine_output);
        let decision = decision.unwrap_or_else(|| Decision::deny(DecisionReason::EngineError));
        reference::enforce_condition_denials(decision, policy.data(), input)
    }

    /// Evaluates arbitrary JSON and returns the raw result, or `None` on failure. Used to compare engines.
    pub fn evaluate_raw(&mut self, policy: &Policy, input: &serde_json::Value) -> Option<serde_json::Value> {
        self.run(policy, |instance| instance.evaluate_raw(input))
    }

    /// Returns the cached instance to its policy's pool.
    pub(super) fn release_instance(&mut self) {
        if let Some(CachedInstance { policy, instance }) = self.cached.take() {
            policy.release_instance(instance);
        }
    }

    fn run<T>(&mut self, policy: &Policy, evaluate: impl FnOnce(&mut dyn EngineInstance) -> Option<T>) -> Option<T> {
        let mut cached = match self.cached.take() {
            Some(cached) if cached.policy.ptr_eq(policy) => cached,
            _ => CachedInstance { instance: policy.acquire_instance()?, policy: policy.clone() },
        };

        // On failure the instance is dropped, because its state can no longer be trusted.
        let result = evaluate(&mut *cached.instance)?;
        self.cached = Some(cached);
        Some(result)
    }
}
