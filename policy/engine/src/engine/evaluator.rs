//! Per-thread policy evaluator.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::{EngineInstance, Policy};
use crate::decision::{Decision, DecisionReason};
use crate::input::Input;
use crate::reference;
use crate::site::SitePolicy;

/// Evaluates policy on one thread, caching an engine instance for the most recently used policy.
#[derive(Default)]
pub struct Evaluator {
    cached: Option<CachedInstance>,
}

struct CachedInstance {
    policy: Policy,
    instance: Box<dyn EngineInstance>,
    site: SitePolicy,
}

impl Evaluator {
    /// Creates an evaluator with no cached instance.
    pub fn new() -> Self {
        Self::default()
    }

    /// Evaluates `input` with the bundle's policy and then its site modules. A failure, a panic or an invalid result is
    /// a denial with [`DecisionReason::EngineError`].
    pub fn decide(&mut self, policy: &Policy, input: &Input) -> Decision {
        let rekeyed = with_full_name(policy, input);
        let input = rekeyed.as_ref().unwrap_or(input);
        let decision = self.run_engine(policy, input, !policy.loaded.is_built_in);

        match &mut self.cached {
            Some(cached) => cached.site.narrow(policy.data(), input, decision),
            // The engine has failed, so this is a denial.
            None => decision,
        }
    }

    /// Evaluates `input` without the site modules, which the test vectors do not cover.
    pub(super) fn decide_by_engine(&mut self, policy: &Policy, input: &Input) -> Decision {
        let rekeyed = with_full_name(policy, input);
        self.run_engine(policy, rekeyed.as_ref().unwrap_or(input), false)
    }

    /// Evaluates arbitrary JSON and returns the raw result, or `None` on failure. Used to compare engines.
    pub fn evaluate_raw(&mut self, policy: &Policy, input: &serde_json::Value) -> Option<serde_json::Value> {
        self.run(policy, |instance| instance.evaluate_raw(input))
    }

    /// Returns the cached instance to its policy's pool.
    pub(super) fn release_instance(&mut self) {
        if let Some(CachedInstance { policy, instance, .. }) = self.cached.take() {
            policy.release_instance(instance);
        }
    }

    fn run_engine(&mut self, policy: &Policy, input: &Input, is_strict: bool) -> Decision {
        let result = self.run(policy, |instance| instance.decide(input));
        let decision = result.and_then(Decision::validate_engine_output);
        let decision = decision.unwrap_or_else(|| Decision::deny(DecisionReason::EngineError));
        reference::enforce_condition_denials(decision, policy.data(), input, is_strict)
    }

    fn run<T>(&mut self, policy: &Policy, evaluate: impl FnOnce(&mut dyn EngineInstance) -> Option<T>) -> Option<T> {
        let mut cached = match self.cached.take() {
            Some(cached) if cached.policy.ptr_eq(policy) => cached,
            _ => CachedInstance {
                instance: policy.acquire_instance()?,
                policy: policy.clone(),
                site: policy.loaded.site.clone(),
            },
        };

        // After a failure or a panic the instance is dropped, because its state can no longer be trusted.
        let result = catch_unwind(AssertUnwindSafe(|| evaluate(&mut *cached.instance))).ok().flatten()?;
        self.cached = Some(cached);
        Some(result)
    }
}

/// Rego expects `tenant/name`, which a hand-written input may shorten to the name. Returns `None` if nothing changes.
fn with_full_name(policy: &Policy, input: &Input) -> Option<Input> {
    let (key, _) = policy.data().find(input.subject())?;
    (key != input.subject()).then(|| input.clone().with_workload(key))
}
