//! Connections of callers that can be closed for others when no place is left: those without a request yet, and those
//! between two requests. The source with most of them loses its oldest one.
//!
//! Busy ones are put aside when somebody looks for a place, and come back when they are idle: however many there are, each is
//! looked at once. Only such a return takes the lock; all other requests write an atomic number of their own connection.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::fair_queue::Source;

/// A connection is not closed for another one of its own source before this age: a burst waits for itself.
const MIN_AGE_FOR_SELF_EVICTION: Duration = Duration::from_secs(1);

/// States of a connection: no request is on its way, one is, or one is and the connection was put aside for it.
const IDLE: u8 = 0;
const BUSY: u8 = 1;
const PARKED: u8 = 2;

/// The connections of one endpoint that can be asked to end.
#[derive(Default)]
pub(crate) struct EvictionSet {
    inner: Mutex<State>,
}

#[derive(Default)]
struct State {
    by_source: HashMap<Source, BTreeMap<u64, Candidate>>,
    parked: HashMap<u64, Candidate>,
    /// How many have entered so far: the number of the newest one.
    last_id: u64,
}

struct Candidate {
    registered_at: Instant,
    evict_tx: oneshot::Sender<()>,
    state: Arc<AtomicU8>,
}

/// Knows whether something goes on over a connection. Meanwhile that is not asked to end.
#[derive(Clone)]
pub struct ActivityHandle {
    eviction_set: Arc<EvictionSet>,
    source: Source,
    id: u64,
    state: Arc<AtomicU8>,
}

/// A connection that can be asked to end, until this is dropped.
pub struct EvictionHandle {
    activity: ActivityHandle,
    evict_rx: Option<oneshot::Receiver<()>>,
}

impl EvictionSet {
    pub(crate) fn register(self: &Arc<Self>, source: Source) -> EvictionHandle {
        let (tx, rx) = oneshot::channel();
        let state = Arc::<AtomicU8>::default();
        let candidate = Candidate { registered_at: Instant::now(), evict_tx: tx, state: Arc::clone(&state) };
        let mut inner = self.lock();
        inner.last_id += 1;
        let id = inner.last_id;
        inner.by_source.entry(source).or_default().insert(id, candidate);
        drop(inner);
        EvictionHandle { activity: ActivityHandle { eviction_set: Arc::clone(self), source, id, state }, evict_rx: Some(rx) }
    }

    /// Asks one connection to end, if there is any, so that a caller at `source` can have its place.
    pub(crate) fn evict_for(&self, source: Source) {
        let mut inner = self.lock();
        inner.park_busy();
        let oldest = |candidates: &BTreeMap<u64, Candidate>| std::cmp::Reverse(candidates.keys().next().copied());
        let largest = inner.by_source.iter_mut().max_by_key(|(_, candidates)| (candidates.len(), oldest(candidates)));
        let Some((holder, candidates)) = largest else { return };
        let Some(first) = candidates.first_entry() else { return };
        if *holder != source || first.get().registered_at.elapsed() >= MIN_AGE_FOR_SELF_EVICTION {
            // The connection may have ended by itself meanwhile.
            let _ = first.remove().evict_tx.send(());
        }
    }

    /// Asks one connection of `source` to end, if there is any, so that the same source can have another one.
    pub(crate) fn evict_own(&self, source: Source) {
        let mut inner = self.lock();
        inner.park_busy();
        if let Some(candidates) = inner.by_source.get_mut(&source)
            && let Some(first) = candidates.first_entry()
            && first.get().registered_at.elapsed() >= MIN_AGE_FOR_SELF_EVICTION
        {
            // As above.
            let _ = first.remove().evict_tx.send(());
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing in a critical section can panic half-way.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Takes out the busy ones that would be the next of their source, and sources that have no others.
    fn park_busy(&mut self) {
        self.by_source.retain(|_, candidates| {
            while let Some(first) = candidates.first_entry()
                && first.get().state.compare_exchange(BUSY, PARKED, Relaxed, Relaxed).is_ok()
            {
                let (id, candidate) = first.remove_entry();
                self.parked.insert(id, candidate);
            }
            !candidates.is_empty()
        });
    }
}

impl ActivityHandle {
    /// Says whether something goes on. To be called by the task of the connection alone.
    pub fn set_busy(&self, is_busy: bool) {
        let state = if is_busy { BUSY } else { IDLE };
        let unchanged = (self.state.load(Relaxed) == IDLE) == (state == IDLE);
        if !unchanged && self.state.swap(state, Relaxed) == PARKED {
            let mut inner = self.eviction_set.lock();
            if let Some(candidate) = inner.parked.remove(&self.id) {
                inner.by_source.entry(self.source).or_default().insert(self.id, candidate);
            }
        }
    }
}

impl EvictionHandle {
    /// Where to say whether something goes on over the connection.
    #[must_use]
    pub fn activity(&self) -> ActivityHandle {
        self.activity.clone()
    }

    /// Resolves once, when the caller's place is needed for somebody else. Cancel-safe.
    pub async fn evicted(&mut self) {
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
        let mut inner = eviction_set.lock();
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
    use std::net::IpAddr;

    use futures_util::FutureExt;

    use super::*;

    fn source(last_octet: u8) -> Source {
        IpAddr::from([192, 0, 2, last_octet]).into()
    }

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
        assert_eq!(evict(1), [0], "all hold one, so it is the oldest");
        assert_eq!(evict(5), [3, 4]);
        assert!(evict(1).is_empty(), "told once");
        drop(handles);
        assert!(eviction_set.lock().by_source.is_empty());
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
        assert_eq!(evict(&mut handles), Some(3), "although its source holds fewest");
        assert_eq!(evict(&mut handles), None);
        assert!(eviction_set.lock().by_source.is_empty(), "nobody looks at them again while they are busy");
        handles[1].activity().set_busy(false);
        assert_eq!(evict(&mut handles), Some(1));
        drop(handles);
        let inner = eviction_set.lock();
        assert!(inner.by_source.is_empty() && inner.parked.is_empty());
    }

    #[test]
    fn spares_young_connections_of_same_source() {
        let (eviction_set, start) = (Arc::<EvictionSet>::default(), Instant::now());
        let mut first = eviction_set.register(source(1));
        eviction_set.evict_for(source(1));
        let was_evicted = first.evicted().now_or_never().is_some();
        assert!(!was_evicted || start.elapsed() >= MIN_AGE_FOR_SELF_EVICTION);
        eviction_set.evict_for(source(2));
        assert!(was_evicted || first.evicted().now_or_never().is_some());
    }

    #[test]
    fn evict_own_spares_other_sources() {
        let (eviction_set, start) = (Arc::<EvictionSet>::default(), Instant::now());
        let mut handles = [2, 2, 1].map(|last_octet| eviction_set.register(source(last_octet)));
        let mut evict = || {
            eviction_set.evict_own(source(1));
            handles.iter_mut().position(|entry| entry.evicted().now_or_never().is_some())
        };
        let early = evict();
        assert!(early.is_none() || start.elapsed() >= MIN_AGE_FOR_SELF_EVICTION, "a burst waits for itself");
        let long_ago = Instant::now().checked_sub(MIN_AGE_FOR_SELF_EVICTION).expect("the machine runs for longer");
        eviction_set.lock().by_source.values_mut().flat_map(BTreeMap::values_mut).for_each(|entry| entry.registered_at = long_ago);
        assert_eq!(early.or_else(&mut evict), Some(2));
        assert_eq!(evict(), None);
    }
}
