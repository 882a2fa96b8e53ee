//! The engine's last decisions, per thread and endpoint. A decision is a function of bundle and input, so it stays
//! right until another bundle is active.
//!
//! Callers choose paths, so everything here is bounded, and only the endpoint that reaches a bound pays for it: its
//! inputs never push out another endpoint's decisions, and its denials never push out its grants.

use std::collections::HashMap;
use std::sync::Arc;

use nova_engine::decision::{Decision, DecisionReason};
use nova_engine::engine::Policy;
use nova_engine::input::Input;

/// Most grants, and most denials, that are kept for one endpoint.
const ANSWERS: usize = 512;
/// Longest path and method together, in bytes, of an input that is kept: with [`ANSWERS`], half a megabyte per endpoint.
const TEXT_MAX: usize = 256;
/// Most endpoints in memory; no node has more busy ones. One more pushes out the one that was looked up longest ago.
const ENDPOINTS: usize = 256;

/// Answers of one bundle, by endpoint and whole input.
#[derive(Default)]
pub(super) struct Memory {
    /// The bundle as all threads share it. Held, so that no other bundle can be allocated at its address.
    shared: Option<Arc<Policy>>,
    /// The same bundle with a reference count of this thread's own: cores that change one count wait for each other.
    own: Option<Arc<Policy>>,
    endpoints: HashMap<Box<str>, Answers>,
    /// Number of lookups so far.
    clock: u64,
}

/// What is kept of one endpoint.
#[derive(Default)]
struct Answers {
    granted: HashMap<Arc<Input>, Decision>,
    denied: HashMap<Arc<Input>, Decision>,
    /// [`Memory::clock`] at the last lookup.
    asked: u64,
}

impl Memory {
    /// Switches to `live`, the active bundle, and gives this thread's handle to it. Another bundle empties the memory.
    pub(super) fn follow(&mut self, live: Option<&Arc<Policy>>) -> Option<Arc<Policy>> {
        if self.shared.as_ref().map(Arc::as_ptr) != live.map(Arc::as_ptr) {
            self.endpoints.clear();
            self.shared = live.cloned();
            self.own = live.map(|policy| Arc::new(Policy::clone(policy)));
        }
        self.own.clone()
    }

    /// The answer to an equal input of this endpoint on the bundle of the last [`Memory::follow`].
    pub(super) fn recall(&mut self, endpoint: &str, input: &Input) -> Option<(Arc<Input>, Decision)> {
        self.clock += 1;
        let answers = self.endpoints.get_mut(endpoint)?;
        answers.asked = self.clock;
        let (input, decision) = answers.granted.get_key_value(input).or_else(|| answers.denied.get_key_value(input))?;
        Some((Arc::clone(input), decision.clone()))
    }

    /// Keeps a decision of the bundle of the last [`Memory::follow`]. An engine failure is not kept, and neither is a
    /// decision about a token, which must not outlive the token.
    #[allow(clippy::mutable_key_type, reason = "an input keeps its own hash, which is no part of what is compared")]
    pub(super) fn keep(&mut self, endpoint: &str, input: &Arc<Input>, decision: &Decision) {
        let text = input.path().map_or(0, str::len) + input.method().map_or(0, str::len);
        if decision.reason == DecisionReason::EngineError || input.token().is_some() || text > TEXT_MAX {
            return;
        }
        if !self.endpoints.contains_key(endpoint) {
            self.make_room();
            self.endpoints.insert(endpoint.into(), Answers { asked: self.clock, ..Answers::default() });
        }
        let Some(answers) = self.endpoints.get_mut(endpoint) else { return };
        let kept = if decision.allow { &mut answers.granted } else { &mut answers.denied };
        if kept.len() >= ANSWERS {
            kept.clear();
        }
        kept.insert(Arc::clone(input), decision.clone());
    }

    /// Forgets the endpoint that was looked up longest ago, if there is no room for another one.
    fn make_room(&mut self) {
        if self.endpoints.len() < ENDPOINTS {
            return;
        }
        let oldest = self.endpoints.iter().min_by_key(|(_, answers)| answers.asked).map(|(name, _)| name.clone());
        if let Some(oldest) = oldest {
            self.endpoints.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests;
