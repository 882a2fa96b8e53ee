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
const MAX_ENTRIES: usize = 512;
/// Longest path and method together, in bytes, of an input that is kept: with [`ANSWERS`], half a megabyte per endpoint.
const MAX_INPUT_LEN: usize = 256;
/// Most endpoints in memory; no node has more busy ones. One more pushes out the one that was looked up longest ago.
const MAX_ENDPOINTS: usize = 256;

/// Answers of one bundle, by endpoint and whole input.
#[derive(Default)]
pub(super) struct DecisionCache {
    /// The bundle as all threads share it. Held, so that no other bundle can be allocated at its address.
    shared: Option<Arc<Policy>>,
    /// The same bundle with a reference count of this thread's own: cores that change one count wait for each other.
    local: Option<Arc<Policy>>,
    endpoints: HashMap<Box<str>, EndpointDecisions>,
    /// Number of lookups so far.
    clock: u64,
}

/// What is kept of one endpoint.
#[derive(Default)]
struct EndpointDecisions {
    granted: HashMap<Arc<Input>, Decision>,
    denied: HashMap<Arc<Input>, Decision>,
    /// [`Memory::clock`] at the last lookup.
    last_used: u64,
}

impl DecisionCache {
    /// Switches to `live`, the active bundle, and gives this thread's handle to it. Another bundle empties the memory.
    pub(super) fn sync_policy(&mut self, active: Option<&Arc<Policy>>) -> Option<Arc<Policy>> {
        if self.shared.as_ref().map(Arc::as_ptr) != active.map(Arc::as_ptr) {
            self.endpoints.clear();
            self.shared = active.cloned();
            self.local = active.map(|policy| Arc::new(Policy::clone(policy)));
        }
        self.local.clone()
    }

    /// The answer to an equal input of this endpoint on the bundle of the last [`Memory::follow`].
    pub(super) fn get(&mut self, endpoint: &str, input: &Input) -> Option<(Arc<Input>, Decision)> {
        self.clock += 1;
        let decisions = self.endpoints.get_mut(endpoint)?;
        decisions.last_used = self.clock;
        let (input, decision) = decisions.granted.get_key_value(input).or_else(|| decisions.denied.get_key_value(input))?;
        Some((Arc::clone(input), decision.clone()))
    }

    /// Keeps a decision of the bundle of the last [`Memory::follow`]. An engine failure is not kept, and neither is a
    /// decision about a token, which must not outlive the token.
    #[allow(clippy::mutable_key_type, reason = "an input keeps its own hash, which is no part of what is compared")]
    pub(super) fn insert(&mut self, endpoint: &str, input: &Arc<Input>, decision: &Decision) {
        let len = input.path().map_or(0, str::len) + input.method().map_or(0, str::len);
        if decision.reason == DecisionReason::EngineError || input.token().is_some() || len > MAX_INPUT_LEN {
            return;
        }
        if !self.endpoints.contains_key(endpoint) {
            self.evict_if_full();
            self.endpoints.insert(endpoint.into(), EndpointDecisions { last_used: self.clock, ..EndpointDecisions::default() });
        }
        let Some(decisions) = self.endpoints.get_mut(endpoint) else { return };
        let entries = if decision.allow { &mut decisions.granted } else { &mut decisions.denied };
        if entries.len() >= MAX_ENTRIES {
            entries.clear();
        }
        entries.insert(Arc::clone(input), decision.clone());
    }

    /// Forgets the endpoint that was looked up longest ago, if there is no room for another one.
    fn evict_if_full(&mut self) {
        if self.endpoints.len() < MAX_ENDPOINTS {
            return;
        }
        let oldest = self.endpoints.iter().min_by_key(|(_, decisions)| decisions.last_used).map(|(name, _)| name.clone());
        if let Some(oldest) = oldest {
            self.endpoints.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests;
