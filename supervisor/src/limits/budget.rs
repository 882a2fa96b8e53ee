//! The process-wide connection budget and each endpoint's share of it.
//!
//! ```text
//! open file limit
//! |-- 3/4: connections, two descriptors each (client and upstream)
//! |   |-- half: guaranteed      split equally and reserved for each endpoint
//! |   '-- half: shared          first come, first served
//! |-- 1/8: spare descriptors    also split equally: upstream connections that are pooled or beyond a
//! |                             client's first (see `quota`); any excess counts as connections
//! '-- 1/8: listeners and everything else
//! ```
//!
//! Idle upstream connections beyond the spares may fill the shared pool up to half.
//!
//! Connection memory is tracked separately, with no per-endpoint guarantee.
//!
//! An endpoint's limits and rates apply to the node as a whole, so they are divided among the live instances.
//!
//! An endpoint uses its guaranteed share first. Shares shrink when an endpoint is added, but existing connections above
//! the new share stay open.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::memory::MemoryCounter;

/// The process-wide budget of connections, spare descriptors and memory.
#[derive(Debug)]
pub struct ConnectionBudget {
    connections: usize,
    spare: usize,
    endpoints: AtomicUsize,
    shared_used: AtomicUsize,
    live_slots: AtomicUsize,
    /// Whether this instance is connected to another. It counts while `live_slots` is 0.
    has_peer: AtomicBool,
    memory: Arc<MemoryCounter>,
}

/// A point-in-time view of the budget, for the admin socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetSnapshot {
    /// Maximum connections in the process.
    pub connections: usize,
    /// Connections reserved for each endpoint.
    pub guaranteed: usize,
    pub shared: usize,
    pub shared_used: usize,
}

impl ConnectionBudget {
    /// Derives the budget from the open file limit and the total bytes of connection memory.
    pub(crate) fn from_limits(files: u64, memory: usize) -> Arc<Self> {
        let eighth = usize::try_from(files / 8).unwrap_or(usize::MAX);
        Self::new(eighth.saturating_mul(3), eighth, memory)
    }

    /// Creates a budget with no limits, for a standalone endpoint.
    pub(crate) fn unlimited() -> Arc<Self> {
        Self::new(usize::MAX, usize::MAX, usize::MAX)
    }

    fn new(connections: usize, spare: usize, memory: usize) -> Arc<Self> {
        Arc::new(Self {
            connections,
            spare,
            endpoints: AtomicUsize::new(0),
            shared_used: AtomicUsize::new(0),
            live_slots: AtomicUsize::new(0),
            has_peer: AtomicBool::new(false),
            memory: MemoryCounter::with_limit(memory),
        })
    }

    pub fn snapshot(&self) -> BudgetSnapshot {
        let guaranteed = self.guaranteed();
        BudgetSnapshot {
            connections: self.connections,
            guaranteed,
            shared: self.shared(guaranteed),
            shared_used: self.shared_used.load(Ordering::Relaxed),
        }
    }

    pub fn memory(&self) -> &Arc<MemoryCounter> {
        &self.memory
    }

    /// Sets how many instances serve the same endpoints. 0 means unknown.
    pub(crate) fn set_live_slots(&self, live_slots: u32) {
        let live_slots = usize::try_from(live_slots).unwrap_or(usize::MAX);
        self.live_slots.store(live_slots, Ordering::Relaxed);
    }

    /// Sets whether another instance has the same endpoint source. A count from the node agent takes precedence.
    pub(crate) fn set_has_peer(&self, has_peer: bool) {
        self.has_peer.store(has_peer, Ordering::Relaxed);
    }

    /// Returns how many instances serve the same endpoints, including this one.
    pub(super) fn live_slots(&self) -> usize {
        match self.live_slots.load(Ordering::Relaxed) {
            0 => 1 + usize::from(self.has_peer.load(Ordering::Relaxed)),
            reported => reported,
        }
    }

    fn guaranteed(&self) -> usize {
        self.connections / 2 / self.endpoints.load(Ordering::Relaxed).max(1)
    }

    fn borrowable(&self) -> usize {
        self.connections / 4
    }

    fn shared(&self, guaranteed: usize) -> usize {
        self.connections - guaranteed * self.endpoints.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
pub(crate) struct EndpointShare {
    budget: Arc<ConnectionBudget>,
    guaranteed_used: AtomicUsize,
    spare_used: AtomicUsize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BudgetPool {
    Guaranteed,
    Shared,
}

impl EndpointShare {
    pub(crate) fn new(budget: &Arc<ConnectionBudget>) -> Self {
        budget.endpoints.fetch_add(1, Ordering::Relaxed);
        Self { budget: Arc::clone(budget), guaranteed_used: AtomicUsize::new(0), spare_used: AtomicUsize::new(0) }
    }

    /// Reserves one connection, or returns `None` if both the guaranteed share and the shared pool are exhausted.
    pub(crate) fn try_acquire(&self) -> Option<BudgetPool> {
        let guaranteed = self.budget.guaranteed();
        if try_increment(&self.guaranteed_used, guaranteed) {
            return Some(BudgetPool::Guaranteed);
        }
        try_increment(&self.budget.shared_used, self.budget.shared(guaranteed)).then_some(BudgetPool::Shared)
    }

    /// Reserves a connection of the shared pool for an idle upstream connection, unless half of the pool is in use.
    pub(crate) fn try_borrow(&self) -> bool {
        try_increment(&self.budget.shared_used, self.budget.borrowable())
    }

    /// Returns whether an idle upstream connection may keep its place in the shared pool.
    pub(crate) fn may_keep_borrowing(&self) -> bool {
        self.budget.shared_used.load(Ordering::Relaxed) <= self.budget.borrowable()
    }

    /// Returns whether this is the only instance serving the endpoint.
    pub(crate) fn is_sole_instance(&self) -> bool {
        self.budget.live_slots() == 1
    }

    /// Reserves one of the endpoint's spare descriptors, returning `false` if none is left.
    pub(crate) fn try_acquire_spare(&self) -> bool {
        try_increment(&self.spare_used, self.budget.spare / self.budget.endpoints.load(Ordering::Relaxed).max(1))
    }

    pub(crate) fn release_spare(&self) {
        self.spare_used.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns this instance's share of a node-wide limit or rate: at least 1, unless `total` is 0.
    pub(crate) fn instance_share(&self, total: u64) -> u64 {
        let slots = self.budget.live_slots() as u64;
        if total == 0 { 0 } else { (total / slots).max(1) }
    }

    pub(crate) fn release(&self, pool: BudgetPool) {
        match pool {
            BudgetPool::Guaranteed => self.guaranteed_used.fetch_sub(1, Ordering::Relaxed),
            BudgetPool::Shared => self.budget.shared_used.fetch_sub(1, Ordering::Relaxed),
        };
    }
}

impl Drop for EndpointShare {
    fn drop(&mut self) {
        self.budget.endpoints.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Increments `used` unless it has reached `max`, and returns whether it did.
pub(crate) fn try_increment(used: &AtomicUsize, max: usize) -> bool {
    used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |used| (used < max).then_some(used + 1)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protects_guaranteed_share() {
        let budget = ConnectionBudget::new(40, 8, 0);
        let greedy = EndpointShare::new(&budget);
        let quiet = EndpointShare::new(&budget);
        let acquired: Vec<_> = std::iter::from_fn(|| greedy.try_acquire()).collect();
        assert_eq!(acquired.len(), 30, "10 guaranteed plus the whole shared pool");

        for _ in 0..10 {
            assert_eq!(quiet.try_acquire(), Some(BudgetPool::Guaranteed));
        }

        assert_eq!(quiet.try_acquire(), None);
        assert_eq!(budget.snapshot(), BudgetSnapshot { connections: 40, guaranteed: 10, shared: 20, shared_used: 20 });

        for pool in acquired {
            greedy.release(pool);
        }

        assert_eq!(quiet.try_acquire(), Some(BudgetPool::Shared));
    }

    #[test]
    fn grants_share_on_full_node() {
        let budget = ConnectionBudget::new(40, 8, 0);
        let first = EndpointShare::new(&budget);
        assert_eq!(std::iter::from_fn(|| first.try_acquire()).count(), 40);
        let second = EndpointShare::new(&budget);
        assert_eq!(std::iter::from_fn(|| second.try_acquire()).count(), 10);
        drop(second);
        assert_eq!(budget.snapshot().guaranteed, 20);
    }

    #[test]
    fn splits_spare_descriptors_equally() {
        let budget = ConnectionBudget::new(40, 8, 0);
        let greedy = EndpointShare::new(&budget);
        let quiet = EndpointShare::new(&budget);
        assert_eq!(std::iter::repeat_with(|| greedy.try_acquire_spare()).take_while(|acquired| *acquired).count(), 4);
        assert!(quiet.try_acquire_spare());
        greedy.release_spare();
        assert!(greedy.try_acquire_spare() && !greedy.try_acquire_spare());
    }

    #[test]
    fn divides_limits_among_instances() {
        let budget = ConnectionBudget::unlimited();
        let share = EndpointShare::new(&budget);
        assert_eq!(share.instance_share(900), 900, "defaults to a single instance");
        for (slots, expected) in [(0, 900), (1, 900), (2, 450), (7, 128), (1000, 1), (u32::MAX, 1)] {
            budget.set_live_slots(slots);
            assert_eq!((share.instance_share(900), share.instance_share(0)), (expected, 0), "{slots}");
        }
    }

    #[test]
    fn reserves_quarter_of_file_limit() {
        assert_eq!(ConnectionBudget::from_limits(1024, 0).snapshot().connections, 384);
        assert_eq!(ConnectionBudget::from_limits(0, 0).snapshot().connections, 0);
    }
}
