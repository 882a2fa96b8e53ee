//! Per-thread cache of policy decisions, partitioned by endpoint. A decision depends only on the bundle and the input,
//! so entries stay valid until another bundle is activated.
//!
//! Requests whose paths no rule can tell apart share an entry; [`nova_engine::fold`] has the argument. Each of them
//! still gets its own input, for its permit and its audit record.
//!
//! An input has all that the policy can read of a bearer token, which includes no time. The token itself is checked
//! before every decision, so an entry is of no use to one that has expired or lost its key.
//!
//! Clients control request paths and tokens, so the cache is bounded and isolates its partitions: one endpoint cannot
//! evict another's decisions, and denials never evict grants. The bound also limits the cost of hash collisions, so a
//! fast, randomly seeded hash is sufficient.

mod table;

use std::collections::HashMap;
use std::sync::Arc;

use foldhash::fast::RandomState;
use nova_engine::decision::DecisionReason;
use nova_engine::engine::Policy;
use nova_engine::input::{Input, Token};

use self::table::DecisionTable;
use super::outcome::Evaluation;

/// Maximum number of grants, and separately of denials, per endpoint.
const MAX_ENTRIES: usize = 512;
/// Maximum combined length of a cached input's path, methods and tool. With [`MAX_ENTRIES`], this bounds an endpoint to
/// about two megabytes.
const MAX_INPUT_LEN: usize = 256;
/// Maximum size of a cached input's token, in bytes. It has room for about 20 group IDs, and at most triples that bound.
const MAX_TOKEN_SIZE: usize = 2048;
/// The bytes that a string of a token occupies besides its text: a pointer, reference counts and the allocator's header.
const STRING_OVERHEAD: usize = 48;
/// More than the number of busy endpoints on any node. Beyond it, the least recently used endpoint is evicted.
const MAX_ENDPOINTS: usize = 256;

/// Decisions of one bundle, keyed by endpoint and query. A query is an input before the decider has completed it, which
/// it does in the same way for all queries of an endpoint.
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
    granted: DecisionTable,
    denied: DecisionTable,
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

    /// Looks up the endpoint's decision for `query` under the current bundle.
    pub(super) fn get(&mut self, endpoint: &str, query: &Input) -> Option<Evaluation> {
        if is_uncacheable(query) {
            return None;
        }

        self.clock += 1;
        let decisions = self.endpoints.get_mut(endpoint)?;
        decisions.last_used = self.clock;
        decisions.granted.get(query).or_else(|| decisions.denied.get(query))
    }

    /// Caches a decision of the current bundle, unless it is an engine error.
    pub(super) fn insert(&mut self, endpoint: &str, query: &Input, evaluation: &Evaluation) {
        let decision = evaluation.decision();
        if decision.reason == DecisionReason::EngineError || is_uncacheable(query) {
            return;
        }

        if !self.endpoints.contains_key(endpoint) {
            self.evict_if_full();
            let decisions = EndpointDecisions { last_used: self.clock, ..EndpointDecisions::default() };
            self.endpoints.insert(endpoint.into(), decisions);
        }

        let Some(policy) = &self.local else { return };
        let Some(decisions) = self.endpoints.get_mut(endpoint) else { return };
        let table = if decision.allow { &mut decisions.granted } else { &mut decisions.denied };
        if table.len() >= MAX_ENTRIES {
            *table = DecisionTable::default();
        }

        table.insert(policy, query, evaluation);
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

/// Returns whether `input` is too large.
fn is_uncacheable(input: &Input) -> bool {
    let chosen = [input.path(), input.method(), input.mcp_method(), input.mcp_tool()];
    let len: usize = chosen.into_iter().flatten().map(str::len).sum();
    len > MAX_INPUT_LEN || input.token().is_some_and(|token| token_size(token) > MAX_TOKEN_SIZE)
}

fn token_size(token: &Token) -> usize {
    // Exhaustive, so that a new field cannot be forgotten.
    let Token { issuer, subject, claims } = token;

    let claims = claims.iter().flat_map(|(name, values)| values.iter().chain([name]));
    claims.chain(subject).chain([issuer]).map(|text| text.len() + STRING_OVERHEAD).sum()
}

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
