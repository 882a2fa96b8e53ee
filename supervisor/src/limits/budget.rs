//! How many connections the process can carry, and each endpoint's share of them.
//!
//! ```text
//! limit of open files
//! |-- 3/4: two descriptors for each connection of the budget, the caller's and one to the other side
//! |   |-- half: guaranteed      equal parts, one for each endpoint: nobody else can take them
//! |   '-- half: shared          whoever comes first
//! |-- 1/8: spare descriptors    equal parts as well: connections to the other side that wait in pools or are a caller's
//! |                             second and further ones (see `quota`); more of these take places of the budget
//! '-- 1/8: listeners and everything else
//! ```
//! The memory of connections is counted in [`Memory`], where no endpoint has a part of its own.
//!
//! Caps and rates of an endpoint hold for all instances of the node together: each live instance has its part.
//!
//! An endpoint uses its own part first. When another endpoint joins, the parts get smaller; connections that an
//! endpoint then has above its part stay until they end.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::memory::MemoryCounter;

/// The budget of the process.
#[derive(Debug)]
pub struct ConnectionBudget {
    connections: usize,
    spare: usize,
    endpoints: AtomicUsize,
    shared_used: AtomicUsize,
    live_slots: AtomicUsize,
    memory: Arc<MemoryCounter>,
}

/// The budget as an operator sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetSnapshot {
    /// All connections that the process may carry.
    pub connections: usize,
    /// Of them, those that belong to each endpoint alone.
    pub guaranteed: usize,
    /// Those that all endpoints share.
    pub shared: usize,
    /// Shared ones that are in use.
    pub shared_used: usize,
}

impl ConnectionBudget {
    /// The budget for a limit of `files` open files, and `memory` bytes for all connections together.
    #[must_use]
    pub fn from_limits(files: u64, memory: usize) -> Arc<Self> {
        let eighth = usize::try_from(files / 8).unwrap_or(usize::MAX);
        Self::new(eighth.saturating_mul(3), eighth, memory)
    }

    /// Without a limit, for an endpoint that stands alone.
    #[must_use]
    pub fn unlimited() -> Arc<Self> {
        Self::new(usize::MAX, usize::MAX, usize::MAX)
    }

    fn new(connections: usize, spare: usize, memory: usize) -> Arc<Self> {
        Arc::new(Self {
            connections,
            spare,
            endpoints: AtomicUsize::new(0),
            shared_used: AtomicUsize::new(0),
            live_slots: AtomicUsize::new(1),
            memory: MemoryCounter::with_limit(memory),
        })
    }

    /// The budget as of now.
    #[must_use]
    pub fn snapshot(&self) -> BudgetSnapshot {
        let guaranteed = self.guaranteed();
        BudgetSnapshot {
            connections: self.connections,
            guaranteed,
            shared: self.shared(guaranteed),
            shared_used: self.shared_used.load(Ordering::Relaxed),
        }
    }

    /// The memory that connections hold, and its limit.
    #[must_use]
    pub fn memory(&self) -> &Arc<MemoryCounter> {
        &self.memory
    }

    /// Says how many instances serve the same endpoints now; 0 (not set) counts as 1.
    pub fn set_live_slots(&self, live_slots: u32) {
        let live_slots = usize::try_from(live_slots.max(1)).unwrap_or(usize::MAX);
        self.live_slots.store(live_slots, Ordering::Relaxed);
    }

    /// How many instances serve the same endpoints, this one too.
    pub(super) fn live_slots(&self) -> usize {
        self.live_slots.load(Ordering::Relaxed)
    }

    fn guaranteed(&self) -> usize {
        self.connections / 2 / self.endpoints.load(Ordering::Relaxed).max(1)
    }

    fn shared(&self, guaranteed: usize) -> usize {
        self.connections - guaranteed * self.endpoints.load(Ordering::Relaxed)
    }
}

/// One endpoint's part of the budget.
#[derive(Debug)]
pub(crate) struct EndpointShare {
    budget: Arc<ConnectionBudget>,
    guaranteed_used: AtomicUsize,
    spare_used: AtomicUsize,
}

/// Where a connection's place came from, and goes back to.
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

    /// Takes a place for a connection; `None` when both the endpoint's own part and the shared part are used up.
    pub(crate) fn try_acquire(&self) -> Option<BudgetPool> {
        let guaranteed = self.budget.guaranteed();
        if try_increment(&self.guaranteed_used, guaranteed) {
            return Some(BudgetPool::Guaranteed);
        }
        try_increment(&self.budget.shared_used, self.budget.shared(guaranteed)).then_some(BudgetPool::Shared)
    }

    /// Whether no other instance serves the endpoint.
    pub(crate) fn is_sole_instance(&self) -> bool {
        self.budget.live_slots() == 1
    }

    /// One of the endpoint's spare descriptors; false when they are used up.
    pub(crate) fn try_acquire_spare(&self) -> bool {
        try_increment(&self.spare_used, self.budget.spare / self.budget.endpoints.load(Ordering::Relaxed).max(1))
    }

    pub(crate) fn release_spare(&self) {
        self.spare_used.fetch_sub(1, Ordering::Relaxed);
    }

    /// This instance's part of a cap or rate of the endpoint: at least 1, but 0 stays 0.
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

fn try_increment(used: &AtomicUsize, max: usize) -> bool {
    used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |used| (used < max).then_some(used + 1)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protects_guaranteed_share() {
        let budget = ConnectionBudget::new(40, 8, 0);
        let (greedy, quiet) = (EndpointShare::new(&budget), EndpointShare::new(&budget));
        let acquired: Vec<_> = std::iter::from_fn(|| greedy.try_acquire()).collect();
        assert_eq!(acquired.len(), 30, "its own ten and all that is shared");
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
        let (greedy, quiet) = (EndpointShare::new(&budget), EndpointShare::new(&budget));
        assert_eq!(std::iter::repeat_with(|| greedy.try_acquire_spare()).take_while(|acquired| *acquired).count(), 4);
        assert!(quiet.try_acquire_spare());
        greedy.release_spare();
        assert!(greedy.try_acquire_spare() && !greedy.try_acquire_spare());
    }

    #[test]
    fn divides_limits_among_instances() {
        let budget = ConnectionBudget::unlimited();
        let share = EndpointShare::new(&budget);
        assert_eq!(share.instance_share(900), 900, "alone until somebody says otherwise");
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
