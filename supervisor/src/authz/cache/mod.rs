//! Per-thread cache of policy decisions, partitioned by endpoint. A decision depends only on the bundle and the input,
//! so entries stay valid until another bundle is activated.
//!
//! Clients control request paths, so the cache is bounded and isolates its partitions: one endpoint cannot evict
//! another's decisions, and denials never evict grants. The bound also limits the cost of hash collisions, so a fast,
//! randomly seeded hash is sufficient.

use std::collections::HashMap;
use std::sync::Arc;

use foldhash::fast::RandomState;
use nova_engine::decision::{Decision, DecisionReason};
use nova_engine::engine::Policy;
use nova_engine::input::Input;

/// Maximum number of grants, and separately of denials, per endpoint.
const MAX_ENTRIES: usize = 512;
/// Maximum combined length of a cached input's path, methods and tool. With [`MAX_ENTRIES`], this bounds an endpoint to
/// about half a megabyte.
const MAX_INPUT_LEN: usize = 256;
/// More than the number of busy endpoints on any node. Beyond it, the least recently used endpoint is evicted.
const MAX_ENDPOINTS: usize = 256;

/// Decisions of one bundle, keyed by endpoint and complete input.
#[derive(Default)]
pub(super) struct DecisionCache {
    /// The bundle shared by all threads. Holding it prevents another bundle from reusing its address.
    shared: Option<Arc<Policy>>,
    /// A clone with a thread-local reference count, which avoids cache-line contention between cores.
    local: Option<Arc<Policy>>,
    endpoints: HashMap<Box<str>, EndpointDecisions, RandomState>,
    /// Number of lookups so far.
    clock: u64,
}

#[derive(Default)]
struct EndpointDecisions {
    granted: HashMap<Arc<Input>, Decision, RandomState>,
    denied: HashMap<Arc<Input>, Decision, RandomState>,
    /// The value of `clock` at the last lookup.
    last_used: u64,
}

impl DecisionCache {
    /// Switches to the `active` bundle and returns this thread's handle to it. Clears the cache if the bundle has
    /// changed.
    pub(super) fn sync_policy(&mut self, active: Option<&Arc<Policy>>) -> Option<Arc<Policy>> {
        if self.is_outdated(active) {
            self.endpoints.clear();
            self.shared = active.cloned();
            self.local = active.map(|policy| Arc::new(Policy::clone(policy)));
        }
        self.local.clone()
    }

    /// Returns whether the cache belongs to a bundle other than `active`.
    pub(super) fn is_outdated(&self, active: Option<&Arc<Policy>>) -> bool {
        self.shared.as_ref().map(Arc::as_ptr) != active.map(Arc::as_ptr)
    }

    /// Looks up the endpoint's decision for `input` under the current bundle.
    pub(super) fn get(&mut self, endpoint: &str, input: &Input) -> Option<(Arc<Input>, Decision)> {
        self.clock += 1;
        let decisions = self.endpoints.get_mut(endpoint)?;
        decisions.last_used = self.clock;
        let (input, decision) =
            decisions.granted.get_key_value(input).or_else(|| decisions.denied.get_key_value(input))?;
        Some((Arc::clone(input), decision.clone()))
    }

    /// Caches a decision of the current bundle. Engine errors are not cached, nor are decisions involving a token,
    /// which must not outlive it.
    #[allow(clippy::mutable_key_type, reason = "an input caches its hash, which is excluded from comparison")]
    pub(super) fn insert(&mut self, endpoint: &str, input: &Arc<Input>, decision: &Decision) {
        let chosen = [input.path(), input.method(), input.mcp_method(), input.mcp_tool()];
        let len: usize = chosen.into_iter().flatten().map(str::len).sum();
        if decision.reason == DecisionReason::EngineError || input.token().is_some() || len > MAX_INPUT_LEN {
            return;
        }

        if !self.endpoints.contains_key(endpoint) {
            self.evict_if_full();
            let decisions = EndpointDecisions { last_used: self.clock, ..EndpointDecisions::default() };
            self.endpoints.insert(endpoint.into(), decisions);
        }

        let Some(decisions) = self.endpoints.get_mut(endpoint) else { return };
        let entries = if decision.allow { &mut decisions.granted } else { &mut decisions.denied };
        if entries.len() >= MAX_ENTRIES {
            entries.clear();
        }

        entries.insert(Arc::clone(input), decision.clone());
    }

    /// Evicts the least recently used endpoint if the cache is full.
    fn evict_if_full(&mut self) {
        if self.endpoints.len() < MAX_ENDPOINTS {
            return;
        }
        let oldest = self.endpoints.iter().min_by_key(|(_, decisions)| decisions.last_used);
        if let Some(oldest) = oldest.map(|(name, _)| name.clone()) {
            self.endpoints.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests;
