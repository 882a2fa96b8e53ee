//! Eviction of idle connections when an endpoint is at capacity.
//!
//! A connection is idle before its first request and between requests. The source with the most candidates loses its
//! oldest one.
//!
//! An endpoint that is only crowded sheds the connections that have been idle for longest, and none that was just in
//! use. Its client is probably about to send another request, which the close would cross.
//!
//! An eviction scan parks the busy connections it finds, so each is examined only once, and they rejoin when they
//! become idle. Only rejoining takes the lock; other requests just update a per-connection atomic.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::fair_queue::Source;
use crate::sync::lock;

/// Minimum age before a connection is evicted for another from the same source, so that a burst does not evict itself.
const MIN_AGE_FOR_SELF_EVICTION: Duration = Duration::from_secs(1);

/// Minimum idle time of a connection that is shed. A calling supervisor probes such a connection before it uses it.
const MIN_IDLE_TIME_FOR_SHEDDING: Duration = Duration::from_secs(2);
/// Minimum time between two searches for connections to shed, each of which visits all candidates.
const SHEDDING_INTERVAL: Duration = Duration::from_millis(100);

/// Connection states. `PARKED` is a busy connection that a scan has removed from the candidates.
const IDLE: u8 = 0;
const BUSY: u8 = 1;
const PARKED: u8 = 2;

#[derive(Default)]
pub(crate) struct EvictionSet {
    inner: Mutex<State>,
}

#[derive(Default)]
struct State {
    by_source: HashMap<Source, BTreeMap<u64, Candidate>>,
    parked: HashMap<u64, Candidate>,
    /// The most recently assigned ID. IDs increase, so they order connections by age.
    last_id: u64,
    /// The time of the last search for connections to shed, and whether it found any.
    last_shedding: Option<(Instant, bool)>,
}

struct Candidate {
    evict_tx: oneshot::Sender<()>,
    usage: Arc<Usage>,
}

/// The state that a connection shares with the set.
struct Usage {
    state: AtomicU8,
    registered_at: Instant,
    /// When the connection last became idle, in milliseconds after `registered_at`.
    idle_since_ms: AtomicU64,
}

/// A handle for marking a connection busy, which protects it from eviction.
#[derive(Clone)]
pub(crate) struct ActivityHandle {
    eviction_set: Arc<EvictionSet>,
    source: Source,
    id: u64,
    usage: Arc<Usage>,
}

/// A connection's registration as an eviction candidate, removed on drop.
pub(crate) struct EvictionHandle {
    activity: ActivityHandle,
    evict_rx: Option<oneshot::Receiver<()>>,
}

impl EvictionSet {
    pub(crate) fn register(self: &Arc<Self>, source: Source) -> EvictionHandle {
        let (tx, rx) = oneshot::channel();
        let usage = Usage { state: IDLE.into(), registered_at: Instant::now(), idle_since_ms: AtomicU64::new(0) };
        let usage = Arc::new(usage);
        let candidate = Candidate { evict_tx: tx, usage: Arc::clone(&usage) };
        let mut inner = lock(&self.inner);
        inner.last_id += 1;
        let id = inner.last_id;
        inner.by_source.entry(source).or_default().insert(id, candidate);
        drop(inner);

        EvictionHandle {
            activity: ActivityHandle { eviction_set: Arc::clone(self), source, id, usage },
            evict_rx: Some(rx),
        }
    }

    /// Returns whether no connection is idle.
    pub(crate) fn is_empty(&self) -> bool {
        let mut inner = lock(&self.inner);
        inner.park_busy();
        inner.by_source.is_empty()
    }

    /// Evicts one idle connection, if any, to admit a connection from `source`.
    pub(crate) fn evict_for(&self, source: Source) {
        let mut inner = lock(&self.inner);
        inner.park_busy();
        let oldest = |candidates: &BTreeMap<u64, Candidate>| std::cmp::Reverse(candidates.keys().next().copied());
        let largest = inner.by_source.iter_mut().max_by_key(|(_, candidates)| (candidates.len(), oldest(candidates)));
        let Some((holder, candidates)) = largest else { return };
        let Some(first) = candidates.first_entry() else { return };

        if *holder != source || first.get().usage.registered_at.elapsed() >= MIN_AGE_FOR_SELF_EVICTION {
            // The connection may already have closed.
            let _ = first.remove().evict_tx.send(());
        }
    }

    /// Evicts one of `source`'s own idle connections, if any.
    pub(crate) fn evict_own(&self, source: Source) {
        let mut inner = lock(&self.inner);
        inner.park_busy();

        if let Some(candidates) = inner.by_source.get_mut(&source)
            && let Some(first) = candidates.first_entry()
            && first.get().usage.registered_at.elapsed() >= MIN_AGE_FOR_SELF_EVICTION
        {
            // The connection may already have closed.
            let _ = first.remove().evict_tx.send(());
        }
    }

    /// Evicts up to `count` connections that have been idle for a while, and returns whether there were any.
    ///
    /// Evicted connections take a moment to close, so a call that closely follows another only repeats its result.
    pub(crate) fn shed_idle(&self, count: usize) -> bool {
        let now = Instant::now();
        let mut inner = lock(&self.inner);
        if let Some((searched_at, has_shed)) = inner.last_shedding
            && now < searched_at + SHEDDING_INTERVAL
        {
            return has_shed;
        }

        let idle = inner.longest_idle(now, count);
        for (source, id) in &idle {
            if let Some(candidate) = inner.by_source.get_mut(source).and_then(|candidates| candidates.remove(id)) {
                // The connection may already have closed.
                let _ = candidate.evict_tx.send(());
            }
        }

        inner.last_shedding = Some((now, !idle.is_empty()));
        !idle.is_empty()
    }
}

impl State {
    /// Returns up to `count` candidates that may be shed.
    fn longest_idle(&self, now: Instant, count: usize) -> Vec<(Source, u64)> {
        let mut idle = Vec::new();
        for (source, candidates) in &self.by_source {
            let times = candidates.iter().filter_map(|(id, it)| Some((it.usage.idle_since()?, *source, *id)));
            idle.extend(times.filter(|(since, ..)| *since + MIN_IDLE_TIME_FOR_SHEDDING <= now));
        }

        idle.sort_unstable_by_key(|(since, ..)| *since);
        idle.into_iter().take(count).map(|(_, source, id)| (source, id)).collect()
    }

    /// Parks busy connections at the front of each source's list, and removes sources that have none left.
    fn park_busy(&mut self) {
        self.by_source.retain(|_, candidates| {
            while let Some(first) = candidates.first_entry()
                && first.get().usage.state.compare_exchange(BUSY, PARKED, Relaxed, Relaxed).is_ok()
            {
                let (id, candidate) = first.remove_entry();
                self.parked.insert(id, candidate);
            }
            !candidates.is_empty()
        });
    }
}

impl Usage {
    fn idle_since(&self) -> Option<Instant> {
        let is_idle = self.state.load(Relaxed) == IDLE;
        is_idle.then(|| self.registered_at + Duration::from_millis(self.idle_since_ms.load(Relaxed)))
    }
}

impl ActivityHandle {
    /// Marks the connection busy or idle. Only the connection's own task may call this.
    pub(crate) fn set_busy(&self, is_busy: bool) {
        let Usage { state, registered_at, idle_since_ms } = &*self.usage;
        if (state.load(Relaxed) != IDLE) == is_busy {
            return;
        }

        if !is_busy {
            idle_since_ms.store(u64::try_from(registered_at.elapsed().as_millis()).unwrap_or(0), Relaxed);
        }

        if state.swap(if is_busy { BUSY } else { IDLE }, Relaxed) == PARKED {
            let mut inner = lock(&self.eviction_set.inner);
            if let Some(candidate) = inner.parked.remove(&self.id) {
                inner.by_source.entry(self.source).or_default().insert(self.id, candidate);
            }
        }
    }
}

impl EvictionHandle {
    pub(crate) fn activity(&self) -> ActivityHandle {
        self.activity.clone()
    }

    /// Resolves at most once, when the connection is evicted. Cancel-safe.
    pub(crate) async fn evicted(&mut self) {
        let signaled = match &mut self.evict_rx {
            Some(rx) => rx.await.is_ok(),
            None => false,
        };

        self.evict_rx = None;
        if !signaled {
            std::future::pending().await
        }
    }
}

impl Drop for EvictionHandle {
    fn drop(&mut self) {
        let ActivityHandle { eviction_set, source, id, .. } = &self.activity;
        let mut inner = lock(&eviction_set.inner);
        inner.parked.remove(id);

        if let Some(candidates) = inner.by_source.get_mut(source) {
            candidates.remove(id);
            if candidates.is_empty() {
                inner.by_source.remove(source);
            }
        }
    }
}

#[cfg(test)]
mod tests {

    use futures_util::FutureExt;

    use super::*;
    use crate::limits::fair_queue::tests::source;

    #[test]
    fn evicts_oldest_of_largest_source() {
        let eviction_set = Arc::<EvictionSet>::default();
        let mut handles = [1, 2, 2, 2, 3].map(|last_octet| eviction_set.register(source(last_octet)));
        let mut evict = |count: usize| {
            (0..count).for_each(|_| eviction_set.evict_for(source(9)));
            let evicted = |(index, entry): (usize, &mut EvictionHandle)| entry.evicted().now_or_never().map(|()| index);
            handles.iter_mut().enumerate().filter_map(evicted).collect::<Vec<_>>()
        };
        assert_eq!(evict(2), [1, 2]);
        assert_eq!(evict(1), [0], "ties go to the oldest connection");
        assert_eq!(evict(5), [3, 4]);
        assert!(evict(1).is_empty(), "each eviction is signaled once");

        drop(handles);
        assert!(lock(&eviction_set.inner).by_source.is_empty());
    }

    #[test]
    fn skips_busy_connections() {
        let eviction_set = Arc::<EvictionSet>::default();
        let mut handles = [1, 1, 1, 2].map(|last_octet| eviction_set.register(source(last_octet)));
        handles[..3].iter().for_each(|busy| busy.activity().set_busy(true));

        let evict = |handles: &mut [EvictionHandle]| {
            eviction_set.evict_for(source(9));
            handles.iter_mut().position(|entry| entry.evicted().now_or_never().is_some())
        };
        assert_eq!(evict(&mut handles), Some(3), "the only idle connection should be evicted");
        assert_eq!(evict(&mut handles), None);
        assert!(lock(&eviction_set.inner).by_source.is_empty(), "busy connections should be parked");

        handles[1].activity().set_busy(false);
        assert_eq!(evict(&mut handles), Some(1));

        drop(handles);
        let inner = lock(&eviction_set.inner);
        assert!(inner.by_source.is_empty() && inner.parked.is_empty());
    }

    #[test]
    fn spares_young_connections_of_same_source() {
        let eviction_set = Arc::<EvictionSet>::default();
        let start = Instant::now();
        let mut first = eviction_set.register(source(1));
        eviction_set.evict_for(source(1));
        let was_evicted = first.evicted().now_or_never().is_some();
        assert!(!was_evicted || start.elapsed() >= MIN_AGE_FOR_SELF_EVICTION);

        eviction_set.evict_for(source(2));
        assert!(was_evicted || first.evicted().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn evict_own_spares_other_sources() {
        let eviction_set = Arc::<EvictionSet>::default();
        let mut handles = [2, 2, 1].map(|last_octet| eviction_set.register(source(last_octet)));
        let mut evict = || {
            eviction_set.evict_own(source(1));
            handles.iter_mut().position(|entry| entry.evicted().now_or_never().is_some())
        };
        assert_eq!(evict(), None, "a burst should not evict itself");

        tokio::time::advance(MIN_AGE_FOR_SELF_EVICTION).await;
        assert_eq!(evict(), Some(2));
        assert_eq!(evict(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn sheds_longest_idle_first() {
        let eviction_set = Arc::<EvictionSet>::default();
        let mut handles = [(); 4].map(|()| eviction_set.register(source(1)));
        let [busy, recent, earlier, _] = handles.each_ref().map(EvictionHandle::activity);
        let mut shed = |count| {
            let has_shed = eviction_set.shed_idle(count);
            (has_shed, handles.iter_mut().position(|entry| entry.evicted().now_or_never().is_some()))
        };

        busy.set_busy(true);
        for connection in [earlier, recent] {
            connection.set_busy(true);
            tokio::time::advance(MIN_IDLE_TIME_FOR_SHEDDING).await;
            connection.set_busy(false);
        }

        assert_eq!(shed(1), (true, Some(3)));
        assert_eq!(shed(1), (true, None), "the evicted connection may still be open");

        for expected in [(true, Some(2)), (false, None)] {
            tokio::time::advance(SHEDDING_INTERVAL).await;
            assert_eq!(shed(4), expected);
        }
    }
}
