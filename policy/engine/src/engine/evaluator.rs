//! What a thread decides with.

use super::{EngineInstance, Policy};
use crate::decision::{Decision, DecisionReason};
use crate::input::Input;
use crate::reference;

/// Decides for one thread. It keeps the machine of the last policy it was asked with.
#[derive(Default)]
pub struct Evaluator {
    cached: Option<CachedInstance>,
}

struct CachedInstance {
    policy: Policy,
    instance: Box<dyn EngineInstance>,
}

impl Evaluator {
    /// An evaluator without a policy yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Decides.
    pub fn decide(&mut self, policy: &Policy, input: &Input) -> Decision {
        let result = self.run(policy, |instance| instance.decide(input));
        let decision = result.and_then(Decision::validate_engine_output);
        let decision = decision.unwrap_or_else(|| Decision::deny(DecisionReason::EngineError));
        reference::enforce_condition_denials(decision, policy.data(), input)
    }

    /// The engine's answer to any JSON, whether it is an input or not; none when it failed. For comparing engines.
    pub fn evaluate_raw(&mut self, policy: &Policy, input: &serde_json::Value) -> Option<serde_json::Value> {
        self.run(policy, |instance| instance.evaluate_raw(input))
    }

    /// Gives the machine to the next thread that needs one for this policy.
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
        // A machine that failed is dropped: nothing of its state is trusted again.
        let result = evaluate(&mut *cached.instance)?;
        self.cached = Some(cached);
        Some(result)
    }
}
