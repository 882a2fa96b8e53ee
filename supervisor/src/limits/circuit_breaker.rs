//! Per-destination circuit breakers and connection limits for an endpoint.
//!
//! ```text
//! unknown -- one probe at a time --+--> healthy:   dials run concurrently, for 30 s after the last success
//!                                  +--> unhealthy: dials fail with the probe's reason, for 1 s
//! ```
//!
//! A destination is unhealthy only if no connection can be established. It is healthy once it accepts one, even if the
//! handshake then fails, since the next may succeed. A dial that fails while others succeed does not trip the breaker.
//! The health of its individual addresses is tracked by [`super::addresses`].
//!
//! Many dials to a dead host therefore cause one connection attempt at a time, and a slow host does not delay dials to
//! others. The state is shared by all threads. Its locks are per endpoint and held only briefly.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nova_daemon::metrics::MetricsSnapshot;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::addresses::{AddressSet, EjectionCounts, UpstreamDialError};
use super::dial_queue::{ConnectionLimit, DialQueue, Holder, Ticket, Waiter};
use super::eviction::{EvictionHandle, EvictionSet};
use super::fair_queue::Source;
use crate::sync::lock;

/// How long a failure applies to other dials: long enough to break a retry storm, short enough for a restarting server.
const UNHEALTHY_TTL: Duration = Duration::from_secs(1);
/// How long a success lets other dials skip the probe.
const HEALTHY_TTL: Duration = Duration::from_secs(30);
/// Maximum number of unused destinations kept. Those in use are bounded by the endpoint's connection limit.
const MAX_IDLE_ENTRIES: usize = 256;
/// Maximum replicas per endpoint that have their own metrics, and how long after the last call they keep them.
const MAX_REPORTED_REPLICAS: usize = 64;
const REPORT_TTL: Duration = Duration::from_mins(5);

/// The circuit breakers of one endpoint, keyed by destination.
#[derive(Default)]
pub struct CircuitBreakers {
    map: Mutex<DestinationMap>,
    ejections: EjectionCounts,
}

#[derive(Default)]
struct DestinationMap {
    by_key: HashMap<String, Arc<Destination>>,
    /// Entry count at which unused entries are next pruned.
    prune_threshold: usize,
}

/// The state of one host and port under one rule.
pub(crate) struct Destination {
    pub(crate) addresses: AddressSet,
    probe: Arc<Semaphore>,
    state: Mutex<BreakerState>,
    /// Changed only while `queue` is locked.
    open: AtomicUsize,
    /// The connection limit that the latest dial applied.
    max_open: AtomicUsize,
    queue: Mutex<DialQueue<DestinationPermit>>,
    /// Opaque streams that have long been silent, and give way to a new connection at the limit.
    quiet_streams: Arc<EvictionSet>,
}

#[derive(Clone, Copy)]
enum BreakerState {
    Unknown,
    Healthy(Instant),
    Unhealthy(Instant, UpstreamDialError),
}

/// Permission to dial. Dropping it without reporting an outcome leaves the breaker unchanged.
pub(crate) struct DialAttempt {
    destination: Arc<Destination>,
    probe_permit: Option<OwnedSemaphorePermit>,
    started_at: Instant,
}

impl CircuitBreakers {
    /// Returns the state of the destination `key`, which is a rule ID, a space and an authority.
    pub(crate) fn get(&self, key: &str) -> Arc<Destination> {
        let mut map = lock(&self.map);
        if let Some(destination) = map.by_key.get(key) {
            return Arc::clone(destination);
        }
        if map.by_key.len() >= map.prune_threshold.max(MAX_IDLE_ENTRIES) {
            map.prune();
        }

        // Insert even if the map is full, because later dials must see the same count and state.
        let destination = Arc::new(Destination::new(AddressSet::new(Arc::clone(&self.ejections))));
        map.by_key.insert(key.to_owned(), Arc::clone(&destination));
        destination
    }

    /// Adds the ejection counters, and the state of the replicas that were called recently, under `labels`.
    pub(crate) fn collect_metrics(&self, metrics: &mut MetricsSnapshot, labels: &[(&str, &dyn Display)]) {
        for (reason, count) in &*lock(&self.ejections) {
            let help = "Upstream addresses that were taken out of use.";
            let reason = reason.as_str();
            let labels = [labels, &[("reason", &reason)]].concat();
            metrics.counter("nova_upstream_ejections_total", help, &labels, *count);
        }

        let mut destinations: Vec<_> = lock(&self.map).by_key.clone().into_iter().collect();
        destinations.sort_unstable_by(|a, b| a.0.cmp(&b.0));

        let replicas = destinations.iter().flat_map(|(key, destination)| {
            destination.addresses.active_replicas(REPORT_TTL).into_iter().map(move |address| (key, address))
        });
        for (key, address) in replicas.take(MAX_REPORTED_REPLICAS) {
            let (rule, authority) = key.rsplit_once(' ').unwrap_or_default();
            let addr = address.addr();
            let labels = [labels, &[("rule", &rule), ("destination", &authority), ("address", &addr)]].concat();
            let help = "Requests and tunnels that were sent to a replica.";
            metrics.counter("nova_replica_calls_total", help, &labels, address.calls());

            if let Some(reason) = address.failure().map(|failure| failure.reason.as_str()) {
                let labels = [&labels[..], &[("reason", &reason)]].concat();
                metrics.gauge("nova_replica_ejected", "A replica that is out of use. Always 1.", &labels, 1);
            }
        }
    }
}

impl DestinationMap {
    /// Removes unused entries whose state has expired and, if many remain, the least recently updated half.
    ///
    /// The next pruning happens once the map has doubled in size.
    fn prune(&mut self) {
        let is_in_use = |destination: &Arc<Destination>| Arc::strong_count(destination) > 1;
        self.by_key.retain(|_, destination| is_in_use(destination) || destination.is_fresh());

        let idle = self.by_key.values().filter(|destination| !is_in_use(destination));
        let mut update_times: Vec<_> = idle.map(|destination| destination.updated_at()).collect();
        if update_times.len() > MAX_IDLE_ENTRIES / 2 {
            update_times.sort_unstable();
            let median = update_times[update_times.len() / 2];
            self.by_key.retain(|_, destination| is_in_use(destination) || destination.updated_at() > median);
        }

        self.prune_threshold = self.by_key.len() * 2;
    }
}

impl Destination {
    fn new(addresses: AddressSet) -> Self {
        Self {
            addresses,
            probe: Arc::new(Semaphore::new(1)),
            state: Mutex::new(BreakerState::Unknown),
            open: AtomicUsize::new(0),
            max_open: AtomicUsize::new(usize::MAX),
            queue: Mutex::default(),
            quiet_streams: Arc::default(),
        }
    }

    /// Waits for permission to dial. Returns immediately if the destination is healthy.
    ///
    /// # Errors
    /// Returns an earlier dial's failure if the destination is unhealthy.
    pub(crate) async fn begin_attempt(self: &Arc<Self>) -> Result<DialAttempt, UpstreamDialError> {
        let destination = Arc::clone(self);
        let since = Instant::now();
        if let Some(outcome) = destination.cached_outcome(since) {
            return outcome.map(|()| DialAttempt { destination, probe_permit: None, started_at: since });
        }

        // The semaphore is never closed, so this cannot fail.
        let probe_permit = Arc::clone(&destination.probe).acquire_owned().await.ok();
        match destination.cached_outcome(since) {
            Some(Err(failure)) => Err(failure),
            Some(Ok(())) => Ok(DialAttempt { destination, probe_permit: None, started_at: Instant::now() }),
            None => Ok(DialAttempt { destination, probe_permit, started_at: Instant::now() }),
        }
    }

    /// Reserves a connection to the destination, waiting while `max` are open. The caller must apply a timeout.
    pub(crate) async fn acquire_permit(self: &Arc<Self>, max: usize, ticket: Ticket) -> DestinationPermit {
        let granted = {
            let mut queue = lock(&self.queue);
            self.max_open.store(max, Ordering::Relaxed);
            self.admit_waiters(&mut queue);
            if !self.is_full() {
                return self.add(&ticket);
            }
            queue.enqueue(Source::GUEST, ticket)
        };

        self.quiet_streams.evict_own(Source::GUEST);
        match granted.await {
            Ok(permit) => permit,
            // Unreachable: the queue only drops senders whose receiver is gone.
            Err(_) => std::future::pending().await,
        }
    }

    /// Registers an opaque stream to the destination as a candidate for eviction.
    pub(crate) fn register_quiet_stream(&self) -> EvictionHandle {
        self.quiet_streams.register(Source::GUEST)
    }

    /// Returns whether a dial would have to wait for a connection to close.
    pub(crate) fn is_full(&self) -> bool {
        self.open.load(Ordering::Relaxed) >= self.max_open.load(Ordering::Relaxed)
    }

    fn admit_waiters(self: &Arc<Self>, queue: &mut DialQueue<DestinationPermit>) {
        while !self.is_full()
            && let Some(waiter) = queue.pop_next(|_| true)
        {
            self.admit(waiter);
        }
    }

    fn admit(self: &Arc<Self>, waiter: Waiter<DestinationPermit>) {
        if let Err(mut unused) = waiter.sender.send(self.add(&waiter.ticket)) {
            unused.0 = None;
            self.open.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn add(self: &Arc<Self>, ticket: &Ticket) -> DestinationPermit {
        ticket.grant(self, Source::GUEST);
        self.open.fetch_add(1, Ordering::Relaxed);
        DestinationPermit(Some(Arc::clone(self)))
    }

    /// Returns the cached outcome for a dial that has been waiting since `since`, or `None` if it must probe.
    fn cached_outcome(&self, since: Instant) -> Option<Result<(), UpstreamDialError>> {
        match *lock(&self.state) {
            BreakerState::Healthy(at) if at.elapsed() < HEALTHY_TTL => Some(Ok(())),
            // A failure that occurred while this dial was waiting applies to it, however old.
            BreakerState::Unhealthy(at, failure) if at.elapsed() < UNHEALTHY_TTL || at > since => Some(Err(failure)),
            BreakerState::Unknown | BreakerState::Healthy(_) | BreakerState::Unhealthy(..) => None,
        }
    }

    /// Returns the time of the last success or failure.
    fn updated_at(&self) -> Option<Instant> {
        match *lock(&self.state) {
            BreakerState::Unknown => None,
            BreakerState::Healthy(at) | BreakerState::Unhealthy(at, _) => Some(at),
        }
    }

    fn is_fresh(&self) -> bool {
        match *lock(&self.state) {
            BreakerState::Unknown => false,
            BreakerState::Healthy(at) => at.elapsed() < HEALTHY_TTL,
            BreakerState::Unhealthy(at, _) => at.elapsed() < UNHEALTHY_TTL,
        }
    }
}

/// A reservation against the per-destination connection limit, released on drop.
pub struct DestinationPermit(Option<Arc<Destination>>);

impl DestinationPermit {
    pub(crate) fn destination(&self) -> Option<&Arc<Destination>> {
        self.0.as_ref()
    }
}

impl Drop for DestinationPermit {
    fn drop(&mut self) {
        let Some(destination) = self.0.take() else { return };
        let mut queue = lock(&destination.queue);
        destination.open.fetch_sub(1, Ordering::Relaxed);

        if let Some(waiter) = queue.pop_recipient(|_| !destination.is_full()) {
            destination.admit(waiter);
        }
        destination.admit_waiters(&mut queue);
    }
}

impl ConnectionLimit for Destination {
    fn is_contended(&self) -> bool {
        self.is_full() && lock(&self.queue).has_waiters()
    }

    fn offer(&self, source: Source, holder: &Holder) -> bool {
        // The guest is the only source.
        self.is_full() && lock(&self.queue).offer(source, holder, |_| 0, |_| true)
    }
}

impl DialAttempt {
    /// Marks the destination healthy, releasing all waiting dials.
    pub(crate) fn record_success(&mut self) {
        *lock(&self.destination.state) = BreakerState::Healthy(Instant::now());
        self.probe_permit = None;
    }

    /// Marks the destination unhealthy, failing all waiting dials, unless a dial has succeeded since this one began.
    pub(crate) fn record_failure(&mut self, failure: UpstreamDialError) {
        let mut state = lock(&self.destination.state);
        if !matches!(*state, BreakerState::Healthy(at) if at >= self.started_at) {
            *state = BreakerState::Unhealthy(Instant::now(), failure);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use nova_audit::Reason;

    use super::*;

    const REFUSED: UpstreamDialError = UpstreamDialError { reason: Reason::UpstreamRefused, detail: None, addr: None };

    fn try_begin(breakers: &CircuitBreakers, key: &str) -> Option<Result<DialAttempt, UpstreamDialError>> {
        breakers.get(key).begin_attempt().now_or_never()
    }

    fn begin(breakers: &CircuitBreakers, key: &str) -> DialAttempt {
        try_begin(breakers, key).unwrap().unwrap()
    }

    /// Returns whether the next dial fails fast, or a failure at `since` has already expired.
    fn is_unhealthy(breakers: &CircuitBreakers, key: &str, since: Instant) -> bool {
        try_begin(breakers, key).unwrap().err() == Some(REFUSED) || since.elapsed() >= UNHEALTHY_TTL
    }

    fn try_acquire(breakers: &CircuitBreakers, key: &str) -> Option<DestinationPermit> {
        breakers.get(key).acquire_permit(3, Ticket::default()).now_or_never()
    }

    #[test]
    fn ignores_failure_after_newer_success() {
        let breakers = CircuitBreakers::default();
        let begin = || begin(&breakers, "a:1");
        let mut interrupted = begin();
        interrupted.record_success();
        interrupted.record_failure(REFUSED);

        // `slow` begins before `fast` succeeds.
        let mut slow = begin();
        let mut fast = begin();
        fast.record_success();
        slow.record_failure(REFUSED);

        // This dial begins after the last success, so its failure counts.
        let since = Instant::now();
        begin().record_failure(REFUSED);
        assert!(is_unhealthy(&breakers, "a:1", since));
    }

    #[test]
    fn fails_waiters_when_probe_fails() {
        let breakers = CircuitBreakers::default();
        let mut first = begin(&breakers, "a:1");
        let mut others: Vec<_> =
            (0..50).map(|_| Box::pin(async { breakers.get("a:1").begin_attempt().await })).collect();
        let all_wait = others.iter_mut().all(|other| other.as_mut().now_or_never().is_none());
        assert!(all_wait, "other dials should wait for the probe");
        assert!(matches!(try_begin(&breakers, "b:1"), Some(Ok(_))), "a different destination should not wait");

        let since = Instant::now();
        first.record_failure(REFUSED);
        drop(first);

        for other in &mut others {
            assert_eq!(other.as_mut().now_or_never().unwrap().err(), Some(REFUSED));
        }

        assert!(is_unhealthy(&breakers, "a:1", since));
    }

    #[test]
    fn releases_waiters_when_probe_succeeds() {
        let breakers = CircuitBreakers::default();
        let mut first = begin(&breakers, "a:1");
        let mut other = Box::pin(async { breakers.get("a:1").begin_attempt().await });
        assert!(other.as_mut().now_or_never().is_none());

        first.record_success();
        let held: Vec<_> = (0..50).map(|_| begin(&breakers, "a:1")).collect();
        assert!(other.as_mut().now_or_never().is_some_and(|attempt| attempt.is_ok()));
        assert_eq!(held.len(), 50);
    }

    #[test]
    fn passes_abandoned_probe_to_next_waiter() {
        let breakers = CircuitBreakers::default();
        let first = begin(&breakers, "a:1");
        let mut other = Box::pin(async { breakers.get("a:1").begin_attempt().await });
        assert!(other.as_mut().now_or_never().is_none());
        drop(first);
        assert!(other.now_or_never().unwrap().unwrap().probe_permit.is_some());
    }

    #[test]
    fn limits_connections_per_destination() {
        let breakers = CircuitBreakers::default();
        let held: Vec<_> = (0..3).map(|_| try_acquire(&breakers, "a:1").unwrap()).collect();
        let blocked = breakers.get("a:1");
        let mut acquire = Box::pin(blocked.acquire_permit(3, Ticket::default()));
        assert!(acquire.as_mut().now_or_never().is_none());
        assert!(try_acquire(&breakers, "b:1").is_some(), "another destination");

        drop(held);
        assert!(acquire.as_mut().now_or_never().is_some());
    }

    /// Records one successful dial for each destination in `names`.
    fn touch(breakers: &CircuitBreakers, names: std::ops::Range<usize>) {
        for n in names {
            begin(breakers, &format!("h:{n}")).record_success();
        }
    }

    #[test]
    fn bounds_idle_entries_without_denying() {
        let breakers = CircuitBreakers::default();
        let held: Vec<_> = (0..4 * MAX_IDLE_ENTRIES).map(|n| try_begin(&breakers, &format!("held:{n}"))).collect();
        assert!(held.iter().all(|attempt| matches!(attempt, Some(Ok(_)))));
        assert_eq!(lock(&breakers.map).by_key.len(), 4 * MAX_IDLE_ENTRIES, "all in use");

        drop(held);
        touch(&breakers, 0..20 * MAX_IDLE_ENTRIES);
        let len = lock(&breakers.map).by_key.len();
        assert!(len <= MAX_IDLE_ENTRIES, "{len}");
    }

    #[test]
    fn keeps_active_entries_when_pruning() {
        let breakers = CircuitBreakers::default();
        let held: Vec<_> = (0..3).map(|_| try_acquire(&breakers, "a:1").unwrap()).collect();
        touch(&breakers, 0..10 * MAX_IDLE_ENTRIES);
        assert!(try_acquire(&breakers, "a:1").is_none(), "the open count should survive pruning");

        let first = begin(&breakers, "new:1");
        assert!(try_begin(&breakers, "new:1").is_none(), "only one probe may run at a time");

        drop((first, held));

        // A recent failure survives pruning, unlike older entries.
        let since = Instant::now();
        begin(&breakers, "dead:1").record_failure(REFUSED);
        touch(&breakers, 0..MAX_IDLE_ENTRIES / 4);
        assert!(is_unhealthy(&breakers, "dead:1", since));
    }
}
