//! Counts the connections through the relay of a guest, in both directions. The relay carries 900 at a time, and the
//! muxers of hybrid links little more. A call to the app beyond that waits until another connection has ended.
//!
//! Two instances share the relay, and each keeps to its half. One that was alone until now may carry more than that: it goes on as
//! before until less is open. Else its callers would wait although the other half is free.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::timeout;

use super::budget::ConnectionBudget;
use super::fair_queue::{FairQueue, Source};
use super::flow::Flow;

/// Most connections in both directions together. The rest of 900 is left to health checks, presence and trust.
const MAX_TOTAL: usize = 880;
/// Most connections to the app, so that the app can always call out: the relay keeps 64 for that.
const MAX_TO_GUEST: usize = 820;
/// Most connections to the app for one caller, so that others can always call.
const MAX_PER_SOURCE: usize = 720;
/// From this many on, an HTTP connection of the guest ends with its answer: others wait for its place.
const CROWDED_THRESHOLD: usize = MAX_TOTAL / 4 * 3;
/// How often a call that waits looks whether the other instance has ended, and left its half to this one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The links of one endpoint.
pub(crate) struct LinkLimiter {
    budget: Arc<ConnectionBudget>,
    state: Mutex<State>,
    /// Sum of the two counts in `now`, to be read without the lock.
    open: AtomicUsize,
}

#[derive(Default)]
struct State {
    /// How many instances share the relay, as far as this one keeps to it.
    slots: usize,
    to_guest: usize,
    from_guest: usize,
    by_source: HashMap<Source, usize>,
    queue: FairQueue<LinkPermit>,
}

impl State {
    fn count_mut(&mut self, flow: Flow) -> &mut usize {
        match flow {
            Flow::ToGuest => &mut self.to_guest,
            Flow::FromGuest => &mut self.from_guest,
        }
    }

    fn has_capacity(&self) -> bool {
        self.to_guest * self.slots < MAX_TO_GUEST && (self.to_guest + self.from_guest) * self.slots < MAX_TOTAL
    }

    fn has_capacity_for(&self, source: Source) -> bool {
        self.has_capacity() && is_below_source_limit(&self.by_source, self.slots, source)
    }
}

fn is_below_source_limit(by_source: &HashMap<Source, usize>, slots: usize, source: Source) -> bool {
    by_source.get(&source).is_none_or(|count| *count * slots < MAX_PER_SOURCE)
}

/// The place of one connection through the relay, until it is dropped.
pub struct LinkPermit {
    limiter: Option<Arc<LinkLimiter>>,
    flow: Flow,
    source: Source,
}

impl LinkLimiter {
    /// Of an endpoint of this process.
    pub(crate) fn new(budget: &Arc<ConnectionBudget>) -> Arc<Self> {
        Arc::new(Self { budget: Arc::clone(budget), state: Mutex::default(), open: AtomicUsize::new(0) })
    }

    /// Waits until one more connection may lead to the app. The caller sets a deadline.
    pub(crate) async fn acquire_to_guest(self: &Arc<Self>, source: Source) -> LinkPermit {
        let mut granted = {
            let mut state = self.lock();
            if state.has_capacity_for(source) {
                return self.add(&mut state, Flow::ToGuest, source);
            }
            state.queue.enqueue(source)
        };
        loop {
            match timeout(POLL_INTERVAL, &mut granted).await {
                Ok(Ok(link)) => return link,
                // Never happens: the line drops only waiters that have given up.
                Ok(Err(_)) => std::future::pending().await,
                Err(_) => {
                    let mut state = self.lock();
                    self.admit_waiters(&mut state);
                }
            }
        }
    }

    /// Counts a connection that the guest has opened.
    pub(crate) fn count_from_guest(self: &Arc<Self>) -> LinkPermit {
        self.add(&mut self.lock(), Flow::FromGuest, Source::GUEST)
    }

    /// Whether a call waits for a connection to the app.
    pub(crate) fn has_waiters(&self) -> bool {
        self.is_crowded() && !self.lock().queue.is_empty()
    }

    /// Whether few places are left.
    pub(crate) fn is_crowded(&self) -> bool {
        self.open.load(Ordering::Relaxed) * self.budget.live_slots() >= CROWDED_THRESHOLD
    }

    /// Gives the places that are free to those who wait.
    fn admit_waiters(self: &Arc<Self>, state: &mut State) {
        while state.has_capacity() {
            let State { queue, by_source, slots, .. } = &mut *state;
            let Some((source, waiter)) = queue.pop_next(|source| is_below_source_limit(by_source, *slots, source)) else { break };
            if let Err(mut unused) = waiter.send(self.add(state, Flow::ToGuest, source)) {
                unused.limiter = None;
                self.remove(state, Flow::ToGuest, source);
            }
        }
    }

    fn add(self: &Arc<Self>, state: &mut State, flow: Flow, source: Source) -> LinkPermit {
        *state.count_mut(flow) += 1;
        if flow == Flow::ToGuest {
            *state.by_source.entry(source).or_default() += 1;
        }
        self.open.fetch_add(1, Ordering::Relaxed);
        LinkPermit { limiter: Some(Arc::clone(self)), flow, source }
    }

    fn remove(&self, state: &mut State, flow: Flow, source: Source) {
        *state.count_mut(flow) -= 1;
        if flow == Flow::ToGuest
            && let Entry::Occupied(mut count) = state.by_source.entry(source)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        self.open.fetch_sub(1, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing in a critical section can panic half-way.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let live = self.budget.live_slots();
        if live < state.slots || !self.is_crowded() {
            state.slots = live;
        }
        state
    }
}

impl Drop for LinkPermit {
    fn drop(&mut self) {
        let Some(limiter) = self.limiter.take() else { return };
        let mut state = limiter.lock();
        limiter.remove(&mut state, self.flow, self.source);
        limiter.admit_waiters(&mut state);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn other_source() -> Source {
        std::net::IpAddr::from([192, 0, 2, 1]).into()
    }

    #[tokio::test]
    async fn reserves_capacity_for_outbound_calls() {
        let (limiter, other) = (LinkLimiter::new(&ConnectionBudget::unlimited()), other_source());
        let to_guest = || limiter.acquire_to_guest(Source::GUEST);
        let mut held: Vec<_> = std::iter::from_fn(|| to_guest().now_or_never()).collect();
        assert_eq!(held.len(), MAX_PER_SOURCE, "somebody else can call");
        held.extend(std::iter::from_fn(|| limiter.acquire_to_guest(other).now_or_never()));
        assert_eq!(held.len(), MAX_TO_GUEST);
        let mut waiting: Vec<_> = (0..3).map(|_| Box::pin(limiter.acquire_to_guest(other))).collect();
        assert!(waiting.iter_mut().all(|link| link.now_or_never().is_none()) && limiter.has_waiters());
        let outbound: Vec<_> = (0..MAX_TOTAL - MAX_TO_GUEST + 1).map(|_| limiter.count_from_guest()).collect();
        held.truncate(MAX_TO_GUEST - 1);
        assert!(waiting.iter_mut().all(|link| link.now_or_never().is_none()), "the guest has taken that one");
        drop(outbound);
        let admitted: Vec<_> = waiting.iter_mut().filter_map(FutureExt::now_or_never).collect();
        assert_eq!(admitted.len(), 1);
        drop((held, admitted));
        assert_eq!(waiting.into_iter().skip(1).filter_map(FutureExt::now_or_never).count(), 2);
        assert_eq!((limiter.open.load(Ordering::Relaxed), limiter.is_crowded()), (0, false));
    }

    #[tokio::test(start_paused = true)]
    async fn splits_limits_between_instances() {
        let budget = ConnectionBudget::unlimited();
        budget.set_live_slots(2);
        let instances = [(); 2].map(|()| LinkLimiter::new(&budget));
        let acquire_all = |source: Source| -> Vec<LinkPermit> {
            let exhaust = |limiter| std::iter::from_fn(move || LinkLimiter::acquire_to_guest(limiter, source).now_or_never());
            instances.iter().flat_map(exhaust).collect()
        };
        let greedy = acquire_all(Source::GUEST);
        assert_eq!(greedy.len(), MAX_PER_SOURCE, "somebody else can call");
        let others = acquire_all(other_source());
        assert_eq!(greedy.len() + others.len(), MAX_TO_GUEST);
        let mut waiting = Box::pin(instances[0].acquire_to_guest(other_source()));
        assert!(waiting.as_mut().now_or_never().is_none());
        budget.set_live_slots(1);
        assert!(timeout(10 * POLL_INTERVAL, waiting).await.is_ok(), "the other instance has ended");
    }

    #[tokio::test]
    async fn defers_split_while_crowded() {
        let budget = ConnectionBudget::unlimited();
        let limiter = LinkLimiter::new(&budget);
        let acquire = |count: usize| -> Vec<LinkPermit> {
            (0..count).map_while(|_| limiter.acquire_to_guest(Source::GUEST).now_or_never()).collect()
        };
        let mut held = acquire(400);
        budget.set_live_slots(2);
        held.extend(acquire(100));
        assert_eq!(held.len(), 500, "the other half of the relay is free");
        held.truncate(300);
        held.extend(acquire(500));
        assert_eq!(held.len(), MAX_PER_SOURCE / 2);
    }
}
