//! What an endpoint knows of the destinations that it dials: which of them answer, and which are being tried.
//!
//! ```text
//! unknown -- one dial at a time --> alive: everybody dials     for 30 s after the last dial that went well
//!                              \--> dead: everybody is refused for 1 s, with the reason of the dial that failed
//! ```
//! A destination is dead only if no connection to it can be made. It is alive once it accepts one, even if the
//! handshake after that fails: the next may succeed. A dial that fails while others succeed does not make it dead.
//!
//! So many dials to a host that is gone cause one connection attempt at a time, and a slow host delays no dial to
//! another one. All threads share this; its locks are the endpoint's own and held only to read or set a state.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::reason::Reason;

/// How long a failed dial counts for others too: long enough to break a storm, short enough for a server that restarts.
const UNHEALTHY_TTL: Duration = Duration::from_secs(1);
/// How long a successful dial counts for others too.
const HEALTHY_TTL: Duration = Duration::from_secs(30);
/// Most destinations that are remembered while not in use. Those in use are bounded by the endpoint's connections,
/// which are counted elsewhere.
const MAX_IDLE_ENTRIES: usize = 256;

/// A failed dial: the reason, which check failed, and the address that it is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DialFailure {
    /// For the record and the caller.
    pub reason: Reason,
    /// For the record alone; may be empty.
    pub detail: &'static str,
    /// The address that was refused, or tried last.
    pub addr: Option<SocketAddr>,
}

/// The destinations of one endpoint.
#[derive(Default)]
pub struct CircuitBreakers {
    map: Mutex<DestinationMap>,
}

#[derive(Default)]
struct DestinationMap {
    by_key: HashMap<String, Arc<Destination>>,
    /// How many entries there may be before unused ones are looked for.
    prune_threshold: usize,
}

struct Destination {
    probe: Arc<Semaphore>,
    state: Mutex<BreakerState>,
    open: AtomicUsize,
    /// Notified when a connection to the destination closes.
    closed: Notify,
}

#[derive(Clone, Copy)]
enum BreakerState {
    Unknown,
    Healthy(Instant),
    Unhealthy(Instant, DialFailure),
}

/// A dial that may start. If it is dropped before `answered` or `failed`, it says nothing about the destination.
pub struct DialAttempt {
    destination: Arc<Destination>,
    probe_permit: Option<OwnedSemaphorePermit>,
    /// When the dial began.
    started_at: Instant,
}

impl CircuitBreakers {
    /// Waits for the turn to dial the destination `key`; there is no wait if it is known to answer.
    ///
    /// # Errors
    /// The failure of another dial, when the destination is known to be dead.
    pub async fn begin_attempt(&self, key: &str) -> Result<DialAttempt, DialFailure> {
        let destination = self.get_or_insert(key);
        let since = Instant::now();
        if let Some(outcome) = destination.cached_outcome(since) {
            return outcome.map(|()| DialAttempt { destination, probe_permit: None, started_at: since });
        }
        // The semaphore is never closed, so a turn always comes.
        let probe_permit = Arc::clone(&destination.probe).acquire_owned().await.ok();
        match destination.cached_outcome(since) {
            Some(Err(failure)) => Err(failure),
            Some(Ok(())) => Ok(DialAttempt { destination, probe_permit: None, started_at: Instant::now() }),
            None => Ok(DialAttempt { destination, probe_permit, started_at: Instant::now() }),
        }
    }

    fn get_or_insert(&self, key: &str) -> Arc<Destination> {
        let mut map = lock(&self.map);
        if let Some(destination) = map.by_key.get(key) {
            return Arc::clone(destination);
        }
        if map.by_key.len() >= map.prune_threshold.max(MAX_IDLE_ENTRIES) {
            map.prune();
        }
        // Always put into the map, even a full one: its count and state must hold for the next dial as well.
        let destination = Arc::new(Destination::default());
        map.by_key.insert(key.to_owned(), Arc::clone(&destination));
        destination
    }
}

impl DestinationMap {
    /// Forgets unused destinations: those of which nothing is known any more, and half of the others, the ones heard of
    /// longest ago. This is due again when there are twice as many entries as are left now.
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

impl Default for Destination {
    fn default() -> Self {
        Self {
            probe: Arc::new(Semaphore::new(1)),
            state: Mutex::new(BreakerState::Unknown),
            open: AtomicUsize::new(0),
            closed: Notify::new(),
        }
    }
}

impl Destination {
    /// What is known of the destination, for a dial that waits since `since`. `None`: the dial must find out.
    fn cached_outcome(&self, since: Instant) -> Option<Result<(), DialFailure>> {
        match *lock(&self.state) {
            BreakerState::Healthy(at) if at.elapsed() < HEALTHY_TTL => Some(Ok(())),
            // A dial that failed while this one waited counts for this one too, however long ago it ended.
            BreakerState::Unhealthy(at, failure) if at.elapsed() < UNHEALTHY_TTL || at > since => Some(Err(failure)),
            BreakerState::Unknown | BreakerState::Healthy(_) | BreakerState::Unhealthy(..) => None,
        }
    }

    /// When a dial last succeeded or failed, if ever.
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

/// A connection's place under the cap for its destination; given back when dropped.
pub struct DestinationPermit(Arc<Destination>);

impl Drop for DestinationPermit {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Release);
        self.0.closed.notify_one();
    }
}

impl DialAttempt {
    /// Takes a place for one more connection; waits while `most` are open. The caller sets a deadline.
    pub async fn acquire_permit(&self, max: usize) -> DestinationPermit {
        let increment = |open: usize| (open < max).then_some(open + 1);
        while self.destination.open.fetch_update(Ordering::Acquire, Ordering::Relaxed, increment).is_err() {
            // `Notify` remembers a close that comes before this wait, but only one.
            self.destination.closed.notified().await;
        }
        // If there is still room, the next waiter may go on as well.
        if self.destination.open.load(Ordering::Acquire) < max {
            self.destination.closed.notify_one();
        }
        DestinationPermit(Arc::clone(&self.destination))
    }

    /// The destination accepts connections: all waiting dials may start.
    pub fn record_success(&mut self) {
        *lock(&self.destination.state) = BreakerState::Healthy(Instant::now());
        self.probe_permit = None;
    }

    /// The dial failed: waiting dials fail with it, unless another dial was answered since this one began.
    pub fn record_failure(&mut self, failure: DialFailure) {
        let mut state = lock(&self.destination.state);
        if !matches!(*state, BreakerState::Healthy(at) if at >= self.started_at) {
            *state = BreakerState::Unhealthy(Instant::now(), failure);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing in a critical section can panic half-way.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::task::{Context, Poll, Waker};

    use super::*;

    const REFUSED: DialFailure = DialFailure { reason: Reason::UpstreamRefused, detail: "", addr: None };

    /// What is ready now.
    fn poll_once<T>(future: std::pin::Pin<&mut impl Future<Output = T>>) -> Option<T> {
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(value) => Some(value),
            Poll::Pending => None,
        }
    }

    fn try_begin(breakers: &CircuitBreakers, key: &str) -> Option<Result<DialAttempt, DialFailure>> {
        poll_once(std::pin::pin!(breakers.begin_attempt(key)))
    }

    /// Whether the next dial is refused with the failure of one that began at `since`, or that was too long ago.
    fn is_unhealthy(breakers: &CircuitBreakers, key: &str, since: Instant) -> bool {
        try_begin(breakers, key).expect("known").err() == Some(REFUSED) || since.elapsed() >= UNHEALTHY_TTL
    }

    /// A place that is free now.
    fn try_acquire(attempt: &DialAttempt, max: usize) -> Option<DestinationPermit> {
        poll_once(std::pin::pin!(attempt.acquire_permit(max)))
    }

    #[test]
    fn ignores_failure_after_newer_success() {
        let breakers = CircuitBreakers::default();
        let begin = || try_begin(&breakers, "a:1").expect("nobody else dials").expect("not dead");
        let mut interrupted = begin();
        interrupted.record_success();
        interrupted.record_failure(REFUSED);
        // `slow` began before `fast` was answered.
        let (mut slow, mut fast) = (begin(), begin());
        fast.record_success();
        slow.record_failure(REFUSED);
        // This dial began after the last answer, so its failure counts.
        let since = Instant::now();
        begin().record_failure(REFUSED);
        assert!(is_unhealthy(&breakers, "a:1", since));
    }

    #[test]
    fn fails_waiters_when_probe_fails() {
        let breakers = CircuitBreakers::default();
        let mut first = try_begin(&breakers, "a:1").expect("nobody else dials").expect("nothing is known");
        let mut others: Vec<_> = (0..50).map(|_| Box::pin(breakers.begin_attempt("a:1"))).collect();
        assert!(others.iter_mut().all(|other| poll_once(other.as_mut()).is_none()), "they wait");
        assert!(try_begin(&breakers, "b:1").is_some_and(|attempt| attempt.is_ok()), "another destination does not");
        let since = Instant::now();
        first.record_failure(REFUSED);
        drop(first);
        for other in &mut others {
            assert_eq!(poll_once(other.as_mut()).expect("its turn").err(), Some(REFUSED));
        }
        assert!(is_unhealthy(&breakers, "a:1", since));
    }

    #[test]
    fn releases_waiters_when_probe_succeeds() {
        let breakers = CircuitBreakers::default();
        let mut first = try_begin(&breakers, "a:1").expect("nobody else dials").expect("nothing is known");
        let mut other = Box::pin(breakers.begin_attempt("a:1"));
        assert!(poll_once(other.as_mut()).is_none());
        first.record_success();
        let held: Vec<_> = (0..50).map(|_| try_begin(&breakers, "a:1").expect("at once").expect("alive")).collect();
        assert!(poll_once(other.as_mut()).is_some_and(|attempt| attempt.is_ok()));
        assert_eq!(held.len(), 50);
    }

    #[test]
    fn passes_abandoned_probe_to_next_waiter() {
        let breakers = CircuitBreakers::default();
        let first = try_begin(&breakers, "a:1").expect("nobody else dials").expect("nothing is known");
        let mut other = Box::pin(breakers.begin_attempt("a:1"));
        assert!(poll_once(other.as_mut()).is_none());
        drop(first);
        assert!(poll_once(other.as_mut()).is_some_and(|attempt| attempt.is_ok_and(|attempt| attempt.probe_permit.is_some())));
    }

    #[test]
    fn limits_connections_per_destination() {
        let breakers = CircuitBreakers::default();
        let begin = |key| try_begin(&breakers, key).expect("nobody else dials").expect("nothing is known");
        let held: Vec<_> = (0..3).map(|_| try_acquire(&begin("a:1"), 3).expect("within the cap")).collect();
        let blocked = begin("a:1");
        let mut acquire = Box::pin(blocked.acquire_permit(3));
        assert!(poll_once(acquire.as_mut()).is_none());
        assert!(try_acquire(&begin("b:1"), 3).is_some(), "another destination");
        drop(held);
        assert!(poll_once(acquire.as_mut()).is_some());
    }

    /// Touches this many destinations that answer, one after the other.
    fn touch(breakers: &CircuitBreakers, names: std::ops::Range<usize>) {
        for n in names {
            let mut attempt = try_begin(breakers, &format!("h:{n}")).expect("nobody else dials").expect("not dead");
            attempt.record_success();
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
        let begin = |key| try_begin(&breakers, key).expect("nobody else dials").expect("not dead");
        let held: Vec<_> = (0..3).map(|_| try_acquire(&begin("a:1"), 3).expect("within the cap")).collect();
        touch(&breakers, 0..10 * MAX_IDLE_ENTRIES);
        assert!(try_acquire(&begin("a:1"), 3).is_none(), "as many as before");
        let first = begin("new:1");
        assert!(try_begin(&breakers, "new:1").is_none(), "one dial at a time finds out");
        drop((first, held));
        // A destination that has just failed is remembered, those touched long before are not.
        let since = Instant::now();
        begin("dead:1").record_failure(REFUSED);
        touch(&breakers, 0..MAX_IDLE_ENTRIES / 4);
        assert!(is_unhealthy(&breakers, "dead:1", since));
    }
}
