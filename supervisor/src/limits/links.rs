//! Limits the connections through a guest's relay, in both directions.
//!
//! A relay has a fixed capacity, `max_relay_connections`. A call to the app beyond it waits for another connection.
//!
//! Two instances share the relay and each keeps to half. An instance that was alone may already be above its half, and
//! keeps its previous limit until usage drops. Otherwise its callers would wait while the other half is unused.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use nova_model::RESERVED_RELAY_CONNECTIONS;
use nova_proto::guest::DEFAULT_MAX_CONNECTIONS;
use tokio::time::timeout;

use super::budget::ConnectionBudget;
use super::dial_queue::{ConnectionLimit, DialQueue, Holder, Ticket, Waiter};
use super::fair_queue::Source;
use super::flow::Flow;
use crate::sync::lock;

/// Connections that callers cannot use, so that the app can always make outbound calls. The relay reserves 64.
const RESERVED_FOR_GUEST: usize = 60;
/// Connections to the app that one source cannot use, so that others can always connect.
const RESERVED_FOR_OTHER_SOURCES: usize = 100;
/// How often a waiter checks whether the peer instance has exited and freed its half.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks one endpoint's relay connections.
pub(crate) struct LinkLimiter {
    budget: Arc<ConnectionBudget>,
    state: Mutex<State>,
    /// Sum of the two counts in `state`, readable without the lock.
    open: AtomicUsize,
    relay_connections: AtomicUsize,
}

/// The limits that follow from a relay's capacity, for all instances together.
#[derive(Clone, Copy, Default)]
struct LinkLimits {
    /// Both directions combined.
    total: usize,
    to_guest: usize,
    per_source: usize,
}

impl LinkLimits {
    fn new(relay_connections: usize) -> Self {
        let total = relay_connections.saturating_sub(RESERVED_RELAY_CONNECTIONS);
        let to_guest = total.saturating_sub(RESERVED_FOR_GUEST);
        Self { total, to_guest, per_source: to_guest.saturating_sub(RESERVED_FOR_OTHER_SOURCES) }
    }

    fn is_below_source_limit(self, by_source: &HashMap<Source, usize>, slots: usize, source: Source) -> bool {
        by_source.get(&source).is_none_or(|count| *count * slots < self.per_source)
    }
}

#[derive(Default)]
struct State {
    limits: LinkLimits,
    /// The instance count that the limits are currently divided by.
    slots: usize,
    to_guest: usize,
    from_guest: usize,
    by_source: HashMap<Source, usize>,
    queue: DialQueue<LinkPermit>,
}

impl State {
    fn count_mut(&mut self, flow: Flow) -> &mut usize {
        match flow {
            Flow::ToGuest => &mut self.to_guest,
            Flow::FromGuest => &mut self.from_guest,
        }
    }

    fn has_capacity(&self) -> bool {
        self.to_guest * self.slots < self.limits.to_guest && !self.is_full()
    }

    fn is_full(&self) -> bool {
        (self.to_guest + self.from_guest) * self.slots >= self.limits.total
    }

    fn has_capacity_for(&self, source: Source) -> bool {
        self.has_capacity() && self.limits.is_below_source_limit(&self.by_source, self.slots, source)
    }
}

/// The limit that makes a new connection wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shortage {
    Relay,
    /// The share of one source, or of the guest.
    Source,
}

/// A reservation for one connection through the relay, released on drop.
pub struct LinkPermit {
    limiter: Option<Arc<LinkLimiter>>,
    flow: Flow,
    source: Source,
}

impl LinkLimiter {
    pub(crate) fn new(budget: &Arc<ConnectionBudget>) -> Arc<Self> {
        Arc::new(Self {
            budget: Arc::clone(budget),
            state: Mutex::default(),
            open: AtomicUsize::new(0),
            relay_connections: AtomicUsize::new(DEFAULT_MAX_CONNECTIONS),
        })
    }

    /// Applies the capacity of the endpoint's relay. An app on the node has no relay to restrict its own limit.
    pub(crate) fn configure(&self, spec: &nova_model::Endpoint) {
        let connections = if spec.guest.backend.has_guest() {
            spec.limits.max_relay_connections.unwrap_or(DEFAULT_MAX_CONNECTIONS)
        } else {
            spec.limits.wanted_relay_connections()
        };
        self.relay_connections.store(connections, Ordering::Relaxed);
    }

    /// Reserves a connection to the app. The caller must apply a timeout.
    pub(crate) async fn acquire_to_guest(self: &Arc<Self>, source: Source, ticket: Ticket) -> LinkPermit {
        let mut granted = {
            let mut state = self.lock();
            if state.has_capacity_for(source) {
                ticket.grant(self, source);
                return self.add(&mut state, Flow::ToGuest, source);
            }
            state.queue.enqueue(source, ticket)
        };
        loop {
            match timeout(POLL_INTERVAL, &mut granted).await {
                Ok(Ok(link)) => return link,
                // Unreachable: the queue only drops senders whose receiver is gone.
                Ok(Err(_)) => std::future::pending().await,
                Err(_) => self.admit_waiters(&mut self.lock()),
            }
        }
    }

    pub(crate) fn count_from_guest(self: &Arc<Self>) -> LinkPermit {
        self.add(&mut self.lock(), Flow::FromGuest, Source::GUEST)
    }

    /// Returns the limit for which another connection from `source` would wait, if any.
    pub(crate) fn shortage(&self, source: Source) -> Option<Shortage> {
        let state = self.lock();
        if source == Source::GUEST {
            // The relay has the same limit for each direction.
            if state.from_guest * state.slots >= state.limits.to_guest {
                return Some(Shortage::Source);
            }
            return state.is_full().then_some(Shortage::Relay);
        }

        if !state.limits.is_below_source_limit(&state.by_source, state.slots, source) {
            return Some(Shortage::Source);
        }
        (!state.has_capacity()).then_some(Shortage::Relay)
    }

    /// Returns whether usage is close to the limit.
    pub(crate) fn is_crowded(&self) -> bool {
        self.open.load(Ordering::Relaxed) * self.budget.live_slots() >= self.limits().total / 4 * 3
    }

    fn limits(&self) -> LinkLimits {
        LinkLimits::new(self.relay_connections.load(Ordering::Relaxed))
    }

    /// Grants free capacity to waiters.
    fn admit_waiters(self: &Arc<Self>, state: &mut State) {
        while state.has_capacity() {
            let State { queue, by_source, slots, limits, .. } = &mut *state;
            let Some(waiter) = queue.pop_next(|source| limits.is_below_source_limit(by_source, *slots, source)) else {
                break;
            };

            self.admit(state, waiter);
        }
    }

    /// Grants a closed connection's capacity to the waiter that it was closed for, if any.
    fn admit_recipient(self: &Arc<Self>, state: &mut State) {
        let has_capacity = state.has_capacity();
        let State { queue, by_source, slots, limits, .. } = &mut *state;
        let is_eligible = |source| has_capacity && limits.is_below_source_limit(by_source, *slots, source);
        if let Some(waiter) = queue.pop_recipient(is_eligible) {
            self.admit(state, waiter);
        }
    }

    fn admit(self: &Arc<Self>, state: &mut State, waiter: Waiter<LinkPermit>) {
        let Waiter { source, ticket, sender } = waiter;
        ticket.grant(self, source);

        if let Err(mut unused) = sender.send(self.add(state, Flow::ToGuest, source)) {
            unused.limiter = None;
            self.remove(state, Flow::ToGuest, source);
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
        let mut state = lock(&self.state);
        state.limits = self.limits();

        let live = self.budget.live_slots();
        if live < state.slots || !self.is_crowded() {
            state.slots = live;
        }
        state
    }
}

impl ConnectionLimit for LinkLimiter {
    fn is_contended(&self) -> bool {
        if !self.is_crowded() {
            return false;
        }

        // At a full relay, the guest's own calls wait in a queue that is not visible here.
        let mut state = self.lock();
        !state.has_capacity() || state.queue.has_waiters()
    }

    fn offer(&self, source: Source, holder: &Holder) -> bool {
        if !self.is_crowded() {
            return false;
        }

        let State { queue, by_source, slots, limits, .. } = &mut *self.lock();
        let usage = |source| by_source.get(&source).copied().unwrap_or(0);
        queue.offer(source, holder, usage, |source| limits.is_below_source_limit(by_source, *slots, source))
    }
}

impl Drop for LinkPermit {
    fn drop(&mut self) {
        let Some(limiter) = self.limiter.take() else { return };
        let mut state = limiter.lock();
        limiter.remove(&mut state, self.flow, self.source);

        if self.flow == Flow::ToGuest {
            limiter.admit_recipient(&mut state);
        }
        limiter.admit_waiters(&mut state);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::limits::fair_queue::tests::source;

    /// The limits of a relay with the default capacity.
    const MAX_TOTAL: usize = 880;
    const MAX_TO_GUEST: usize = 820;
    const MAX_PER_SOURCE: usize = 720;

    #[tokio::test]
    async fn reserves_capacity_for_outbound_calls() {
        let limiter = LinkLimiter::new(&ConnectionBudget::unlimited());
        let other = source(1);
        let to_guest = || limiter.acquire_to_guest(Source::GUEST, Ticket::default());
        let mut held: Vec<_> = std::iter::from_fn(|| to_guest().now_or_never()).collect();
        assert_eq!(held.len(), MAX_PER_SOURCE, "one source should not fill the relay");

        held.extend(std::iter::from_fn(|| limiter.acquire_to_guest(other, Ticket::default()).now_or_never()));
        assert_eq!(held.len(), MAX_TO_GUEST);

        let mut waiting: Vec<_> =
            (0..3).map(|_| Box::pin(limiter.acquire_to_guest(other, Ticket::default()))).collect();
        assert!(waiting.iter_mut().all(|link| link.now_or_never().is_none()) && limiter.is_contended());

        let outbound: Vec<_> = (0..MAX_TOTAL - MAX_TO_GUEST + 1).map(|_| limiter.count_from_guest()).collect();
        held.truncate(MAX_TO_GUEST - 1);
        let is_blocked = waiting.iter_mut().all(|link| link.now_or_never().is_none());
        assert!(is_blocked, "the guest's connections should use the freed capacity");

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
            let exhaust = |limiter| {
                std::iter::from_fn(move || {
                    LinkLimiter::acquire_to_guest(limiter, source, Ticket::default()).now_or_never()
                })
            };
            instances.iter().flat_map(exhaust).collect()
        };

        let greedy = acquire_all(Source::GUEST);
        assert_eq!(greedy.len(), MAX_PER_SOURCE, "one source should not fill the relay");

        let others = acquire_all(source(1));
        assert_eq!(greedy.len() + others.len(), MAX_TO_GUEST);

        let mut waiting = Box::pin(instances[0].acquire_to_guest(source(1), Ticket::default()));
        assert!(waiting.as_mut().now_or_never().is_none());

        budget.set_live_slots(1);
        assert!(timeout(10 * POLL_INTERVAL, waiting).await.is_ok(), "the peer instance's half should become available");
    }

    #[tokio::test]
    async fn defers_split_while_crowded() {
        let budget = ConnectionBudget::unlimited();
        let limiter = LinkLimiter::new(&budget);
        let acquire = |count: usize| -> Vec<LinkPermit> {
            (0..count)
                .map_while(|_| limiter.acquire_to_guest(Source::GUEST, Ticket::default()).now_or_never())
                .collect()
        };
        let mut held = acquire(400);
        budget.set_live_slots(2);
        held.extend(acquire(100));
        assert_eq!(held.len(), 500, "the previous limit should apply until usage drops");

        held.truncate(300);
        held.extend(acquire(500));
        assert_eq!(held.len(), MAX_PER_SOURCE / 2);
    }
}
