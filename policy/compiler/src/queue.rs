//! The order in which a controller builds its bundles. Does no I/O.
//!
//! Each change waits in a lane of its own. Turns alternate between the smallest change, so that a revocation overtakes
//! a change for all nodes, and the oldest change of the next tenant, so that no tenant and no change starves.
//!
//! An item has at most one job at a time, so its results are published in order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

/// The owner of the work that no tenant has caused, such as renewals. No tenant has this name.
pub const NO_TENANT: &str = "";

/// Minimum number of jobs that one tenant may run at once. Jobs also wait for a disk or an API server.
const MIN_TENANT_JOBS: usize = 4;

/// The items that wait for a job, and those that have one.
pub struct WorkQueue<T> {
    lanes: BTreeMap<Change, VecDeque<T>>,
    /// The changes in whose lanes each item waits.
    waiting: BTreeMap<T, BTreeSet<Change>>,
    /// The tenant whose turn each running item has used.
    running: BTreeMap<T, Arc<str>>,
    /// One tenant can use every core, but only half of all jobs. The kernel then shares the cores between its slow jobs
    /// and those of another tenant.
    max_tenant_jobs: usize,
    change_count: u64,
    last_tenant: Arc<str>,
    is_turn_of_smallest: bool,
}

/// An item that has left the queue. Return it with [`WorkQueue::finish`] or [`WorkQueue::repeat`].
#[must_use]
pub struct Turn<T> {
    /// The item to run a job for.
    pub item: T,
    changes: BTreeSet<Change>,
}

/// The identity of a lane. Lanes are ordered by tenant, and then by age.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Change {
    tenant: Arc<str>,
    number: u64,
    /// The number of items that it was submitted with.
    size: usize,
}

impl<T: Clone + Ord> WorkQueue<T> {
    /// Creates a queue that runs up to `max_tenant_jobs` for one tenant, and twice as many in all.
    pub fn new(max_tenant_jobs: usize) -> Self {
        Self {
            lanes: BTreeMap::new(),
            waiting: BTreeMap::new(),
            running: BTreeMap::new(),
            max_tenant_jobs,
            change_count: 0,
            last_tenant: NO_TENANT.into(),
            is_turn_of_smallest: true,
        }
    }

    /// Queues the items that one change of `tenant` affects.
    pub fn submit(&mut self, tenant: &str, items: Vec<T>) {
        self.change_count += 1;
        let change = Change { tenant: tenant.into(), number: self.change_count, size: items.len() };
        for item in items {
            self.push(&change, item);
        }
    }

    /// Returns whether `item` waits or runs.
    pub fn contains(&self, item: &T) -> bool {
        self.waiting.contains_key(item) || self.running.contains_key(item)
    }

    /// Returns the number of jobs that have not finished.
    pub fn running_count(&self) -> usize {
        self.running.len()
    }

    /// Takes the next item that `is_ready` out of all lanes. Returns `None` if there is none, or no room for its job.
    pub fn pop(&mut self, is_ready: impl Fn(&T) -> bool) -> Option<Turn<T>> {
        if self.running.len() >= 2 * self.max_tenant_jobs {
            return None;
        }

        let (change, item) =
            if self.is_turn_of_smallest { self.next_of_smallest(&is_ready)? } else { self.next_in_turn(&is_ready)? };
        let tenant = Arc::clone(&change.tenant);
        let item = item.clone();

        if !self.is_turn_of_smallest {
            self.last_tenant = Arc::clone(&tenant);
        }
        self.is_turn_of_smallest = !self.is_turn_of_smallest;

        let changes = self.waiting.remove(&item)?;
        for change in &changes {
            self.remove_from_lane(change, &item);
        }

        self.running.insert(item.clone(), tenant);
        Some(Turn { item, changes })
    }

    /// Ends the job of an item.
    pub fn finish(&mut self, turn: Turn<T>) {
        self.running.remove(&turn.item);
    }

    /// Ends the job of an item that needs another, and returns it to the end of the lanes that it came from.
    pub fn repeat(&mut self, turn: Turn<T>) {
        for change in &turn.changes {
            self.push(change, turn.item.clone());
        }
        self.finish(turn);
    }

    fn push(&mut self, change: &Change, item: T) {
        let changes = self.waiting.entry(item.clone()).or_default();

        // Otherwise the queue would grow with each change, for as long as they arrive faster than they are published.
        if changes.iter().any(|other| other.tenant == change.tenant && other.size <= change.size) {
            return;
        }

        changes.insert(change.clone());
        self.lanes.entry(change.clone()).or_default().push_back(item);
    }

    fn remove_from_lane(&mut self, change: &Change, item: &T) {
        let Some(lane) = self.lanes.get_mut(change) else { return };
        if let Some(index) = lane.iter().position(|other| other == item) {
            lane.remove(index);
        }

        if lane.is_empty() {
            self.lanes.remove(change);
        }
    }

    fn next_of_smallest(&self, is_ready: &impl Fn(&T) -> bool) -> Option<(&Change, &T)> {
        let mut changes = Vec::from_iter(self.lanes.keys());
        changes.sort_unstable_by_key(|change| (change.size, change.number));
        changes.into_iter().find_map(|change| self.next_of(change, is_ready))
    }

    fn next_in_turn(&self, is_ready: &impl Fn(&T) -> bool) -> Option<(&Change, &T)> {
        let last = Change { tenant: Arc::clone(&self.last_tenant), number: u64::MAX, size: 0 };
        let later = self.lanes.range((Excluded(&last), Unbounded));
        let earlier = self.lanes.range((Unbounded, Included(&last)));
        later.chain(earlier).find_map(|(change, _)| self.next_of(change, is_ready))
    }

    fn next_of<'a>(&'a self, change: &'a Change, is_ready: &impl Fn(&T) -> bool) -> Option<(&'a Change, &'a T)> {
        let tenant_jobs = self.running.values().filter(|tenant| **tenant == change.tenant).count();
        if tenant_jobs >= self.max_tenant_jobs {
            return None;
        }

        let item = self.lanes.get(change)?.iter().find(|item| !self.running.contains_key(item) && is_ready(item))?;
        Some((change, item))
    }
}

impl<T: Clone + Ord> Default for WorkQueue<T> {
    /// Creates a queue in which one tenant can use every core.
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self::new(cores.max(MIN_TENANT_JOBS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn submit(queue: &mut WorkQueue<usize>, tenant: &str, items: std::ops::Range<usize>) {
        queue.submit(tenant, items.collect());
    }

    fn run_next(queue: &mut WorkQueue<usize>) -> Option<usize> {
        let turn = queue.pop(|_| true)?;
        let item = turn.item;
        queue.finish(turn);
        Some(item)
    }

    /// Runs jobs until none of `items` is left, and returns their number.
    fn jobs_until_done(queue: &mut WorkQueue<usize>, items: std::ops::Range<usize>) -> usize {
        let mut count = 0;
        while items.clone().any(|item| queue.contains(&item)) {
            run_next(queue).unwrap();
            count += 1;
        }
        count
    }

    #[test]
    fn small_change_overtakes_any_number_of_larger_ones() {
        let mut queue = WorkQueue::new(1);
        for tenant in ["a", "b", "c", "d"] {
            submit(&mut queue, tenant, 0..1000);
            submit(&mut queue, tenant, 0..500);
        }

        submit(&mut queue, "a", 990..1000);
        assert!(jobs_until_done(&mut queue, 990..1000) <= 20);
    }

    #[test]
    fn small_changes_starve_no_other() {
        for tenant in ["flood", "other"] {
            let mut queue = WorkQueue::new(1);
            submit(&mut queue, tenant, 0..10);

            for item in 100..140 {
                submit(&mut queue, "flood", item..item + 1);
                run_next(&mut queue);
            }
            assert!((0..10).all(|item| !queue.contains(&item)), "{tenant}");
        }
    }

    #[test]
    fn slow_tenant_leaves_room_for_another() {
        let mut queue = WorkQueue::new(2);
        for item in 0..10 {
            submit(&mut queue, "slow", item..item + 1);
        }

        let slow = Vec::from_iter(std::iter::from_fn(|| queue.pop(|_| true)));
        assert_eq!(slow.len(), 2);

        submit(&mut queue, "other", 100..110);
        assert_eq!(jobs_until_done(&mut queue, 100..110), 10);
    }

    #[test]
    fn item_has_one_job_at_a_time() {
        let mut queue = WorkQueue::new(2);
        submit(&mut queue, "a", 0..1);
        let first = queue.pop(|_| true).unwrap();

        submit(&mut queue, "b", 0..1);
        assert!(queue.pop(|_| true).is_none());

        queue.finish(first);
        assert_eq!(run_next(&mut queue), Some(0));
        assert_eq!(run_next(&mut queue), None);
    }

    #[test]
    fn repeated_item_keeps_its_priority() {
        let mut queue = WorkQueue::new(1);
        submit(&mut queue, "a", 0..100);
        submit(&mut queue, "a", 99..100);

        let turn = queue.pop(|_| true).unwrap();
        assert_eq!(turn.item, 99);

        queue.repeat(turn);
        assert_eq!(jobs_until_done(&mut queue, 99..100), 2);
    }

    #[test]
    fn repeated_change_takes_no_room() {
        let mut queue = WorkQueue::new(1);
        for _ in 0..10 {
            submit(&mut queue, "a", 0..100);
        }
        assert_eq!(queue.lanes.values().map(VecDeque::len).sum::<usize>(), 100);
    }
}
