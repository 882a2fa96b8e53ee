//! Metrics that each thread updates without contention.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::ops::AddAssign;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use foldhash::fast::RandomState;
use thread_local::ThreadLocal;

use super::histogram::{Buckets, Histogram};
use super::snapshot::MetricsSnapshot;

/// From a cache hit to a policy evaluation that stalls its thread.
const DECISION_BUCKETS: Buckets = Buckets([1, 5, 10, 25, 50, 100, 250, 500, 1_000, 5_000, 25_000, 100_000]);

/// Per-thread counters of type `V`, keyed by workload and by a bounded label set `L`.
pub struct WorkloadCounters<L: Send, V: Send>(ThreadLocal<Shard<ByWorkload<L, V>>>);

type ByWorkload<L, V> = HashMap<Box<str>, HashMap<L, V, RandomState>, RandomState>;

impl<L: Send, V: Send> Default for WorkloadCounters<L, V> {
    fn default() -> Self {
        Self(ThreadLocal::new())
    }
}

impl<L, V> WorkloadCounters<L, V>
where
    L: Clone + Eq + Hash + Send,
    V: Default + Send,
{
    /// Applies `update` to the current thread's counter.
    pub fn update(&self, workload: &str, labels: L, update: impl FnOnce(&mut V)) {
        let mut local = self.0.get_or_default().lock();
        match local.get_mut(workload) {
            Some(counts) => update(counts.entry(labels).or_default()),
            None => update(local.entry(workload.into()).or_default().entry(labels).or_default()),
        }
    }

    /// Removes the counters of all threads, and passes each to `consume` with its workload and labels.
    pub fn drain(&self, mut consume: impl FnMut(&str, L, V)) {
        for shard in &self.0 {
            let by_workload = std::mem::take(&mut *shard.lock());
            for (workload, counts) in by_workload {
                for (labels, count) in counts {
                    consume(&workload, labels, count);
                }
            }
        }
    }

    /// Sums the counters of all threads, first discarding workloads for which `is_known` returns `false`.
    pub fn sum(&self, is_known: impl Fn(&str) -> bool) -> BTreeMap<Box<str>, HashMap<L, V>>
    where
        V: for<'a> AddAssign<&'a V>,
    {
        let mut totals = BTreeMap::<Box<str>, HashMap<L, V>>::new();
        for shard in &self.0 {
            let mut shard = shard.lock();
            shard.retain(|workload, _| is_known(workload));
            for (workload, counts) in &*shard {
                let sums = totals.entry(workload.clone()).or_default();
                for (labels, count) in counts {
                    *sums.entry(labels.clone()).or_default() += count;
                }
            }
        }

        totals
    }
}

/// A per-thread histogram of the time taken by authorization decisions.
#[derive(Default)]
pub struct DecisionLatency(ThreadLocal<Shard<Histogram>>);

impl DecisionLatency {
    /// Records one decision.
    pub fn observe(&self, duration: Duration) {
        self.0.get_or_default().lock().observe(&DECISION_BUCKETS, duration);
    }

    /// Adds the sum of all threads to `snapshot`.
    pub fn collect_metrics(&self, snapshot: &mut MetricsSnapshot, name: &str, help: &str) {
        let mut total = Histogram::default();
        for shard in self.0.iter() {
            total += &*shard.lock();
        }

        snapshot.histogram(name, help, &[], &DECISION_BUCKETS, &total);
    }
}

/// One thread's data, aligned so that it shares no cache line with that of another thread.
#[derive(Default)]
#[repr(align(128))]
struct Shard<T>(Mutex<T>);

impl<T> Shard<T> {
    /// The lock is contended only during a scrape. A panic loses at most one update.
    fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_threads_and_drops_stale_workloads() {
        let counts = WorkloadCounters::<bool, u64>::default();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope
                    .spawn(|| (0..1000).for_each(|i| counts.update(["a", "b"][i % 2], i % 4 < 2, |count| *count += 1)));
            }
        });

        let totals = counts.sum(|_| true);
        assert_eq!(totals["a"], HashMap::from([(true, 1000), (false, 1000)]));
        assert_eq!(counts.sum(|workload| workload == "b").keys().collect::<Vec<_>>(), [&Box::from("b")]);
        assert_eq!(counts.sum(|_| true).len(), 1, "discarded counters must not reappear");
    }
}
