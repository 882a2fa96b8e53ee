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
const DEAD: Duration = Duration::from_secs(1);
/// How long a successful dial counts for others too.
const ALIVE: Duration = Duration::from_secs(30);
/// Most destinations that are remembered while not in use. Those in use are bounded by the endpoint's connections,
/// which are counted elsewhere.
const IDLE_MOST: usize = 256;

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
pub struct Destinations {
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    by_key: HashMap<String, Arc<Destination>>,
    /// How many entries there may be before unused ones are looked for.
    room: usize,
}

struct Destination {
    turn: Arc<Semaphore>,
    state: Mutex<State>,
    open: AtomicUsize,
    /// Notified when a connection to the destination closes.
    closed: Notify,
}

#[derive(Clone, Copy)]
enum State {
    Unknown,
    Alive(Instant),
    Dead(Instant, DialFailure),
}

/// A dial that may start. If it is dropped before `answered` or `failed`, it says nothing about the destination.
pub struct Trial {
    destination: Arc<Destination>,
    turn: Option<OwnedSemaphorePermit>,
    /// When the dial began.
    since: Instant,
}

impl Destinations {
    /// Waits for the turn to dial the destination `key`; there is no wait if it is known to answer.
    ///
    /// # Errors
    /// The failure of another dial, when the destination is known to be dead.
    pub async fn trial(&self, key: &str) -> Result<Trial, DialFailure> {
        let destination = self.of(key);
        let since = Instant::now();
        if let Some(known) = destination.verdict(since) {
            return known.map(|()| Trial { destination, turn: None, since });
        }
        // The semaphore is never closed, so a turn always comes.
        let turn = Arc::clone(&destination.turn).acquire_owned().await.ok();
        match destination.verdict(since) {
            Some(Err(failure)) => Err(failure),
            Some(Ok(())) => Ok(Trial { destination, turn: None, since: Instant::now() }),
            None => Ok(Trial { destination, turn, since: Instant::now() }),
        }
    }

    fn of(&self, key: &str) -> Arc<Destination> {
        let mut known = lock(&self.known);
        if let Some(destination) = known.by_key.get(key) {
            return Arc::clone(destination);
        }
        if known.by_key.len() >= known.room.max(IDLE_MOST) {
            known.make_room();
        }
        // Always put into the map, even a full one: its count and state must hold for the next dial as well.
        let destination = Arc::new(Destination::default());
        known.by_key.insert(key.to_owned(), Arc::clone(&destination));
        destination
    }
}

impl Known {
    /// Forgets unused destinations: those of which nothing is known any more, and half of the others, the ones heard of
    /// longest ago. This is due again when there are twice as many entries as are left now.
    fn make_room(&mut self) {
        let is_in_use = |destination: &Arc<Destination>| Arc::strong_count(destination) > 1;
        self.by_key.retain(|_, destination| is_in_use(destination) || destination.is_worth_keeping());
        let idle = self.by_key.values().filter(|destination| !is_in_use(destination));
        let mut heard: Vec<_> = idle.map(|destination| destination.heard_of()).collect();
        if heard.len() > IDLE_MOST / 2 {
            heard.sort_unstable();
            let half = heard[heard.len() / 2];
            self.by_key.retain(|_, destination| is_in_use(destination) || destination.heard_of() > half);
        }
        self.room = self.by_key.len() * 2;
    }
}

impl Default for Destination {
    fn default() -> Self {
        Self {
            turn: Arc::new(Semaphore::new(1)),
            state: Mutex::new(State::Unknown),
            open: AtomicUsize::new(0),
            closed: Notify::new(),
        }
    }
}

impl Destination {
    /// What is known of the destination, for a dial that waits since `since`. `None`: the dial must find out.
    fn verdict(&self, since: Instant) -> Option<Result<(), DialFailure>> {
        match *lock(&self.state) {
            State::Alive(at) if at.elapsed() < ALIVE => Some(Ok(())),
            // A dial that failed while this one waited counts for this one too, however long ago it ended.
            State::Dead(at, failure) if at.elapsed() < DEAD || at > since => Some(Err(failure)),
            State::Unknown | State::Alive(_) | State::Dead(..) => None,
        }
    }

    /// When a dial last succeeded or failed, if ever.
    fn heard_of(&self) -> Option<Instant> {
        match *lock(&self.state) {
            State::Unknown => None,
            State::Alive(at) | State::Dead(at, _) => Some(at),
        }
    }

    fn is_worth_keeping(&self) -> bool {
        match *lock(&self.state) {
            State::Unknown => false,
            State::Alive(at) => at.elapsed() < ALIVE,
            State::Dead(at, _) => at.elapsed() < DEAD,
        }
    }
}

/// A connection's place under the cap for its destination; given back when dropped.
pub struct Place(Arc<Destination>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Release);
        self.0.closed.notify_one();
    }
}

impl Trial {
    /// Takes a place for one more connection; waits while `most` are open. The caller sets a deadline.
    pub async fn place(&self, most: usize) -> Place {
        let one_more = |open: usize| (open < most).then_some(open + 1);
        while self.destination.open.fetch_update(Ordering::Acquire, Ordering::Relaxed, one_more).is_err() {
            // `Notify` remembers a close that comes before this wait, but only one.
            self.destination.closed.notified().await;
        }
        // If there is still room, the next waiter may go on as well.
        if self.destination.open.load(Ordering::Acquire) < most {
            self.destination.closed.notify_one();
        }
        Place(Arc::clone(&self.destination))
    }

    /// The destination accepts connections: all waiting dials may start.
    pub fn answered(&mut self) {
        *lock(&self.destination.state) = State::Alive(Instant::now());
        self.turn = None;
    }

    /// The dial failed: waiting dials fail with it, unless another dial was answered since this one began.
    pub fn failed(&mut self, failure: DialFailure) {
        let mut state = lock(&self.destination.state);
        if !matches!(*state, State::Alive(at) if at >= self.since) {
            *state = State::Dead(Instant::now(), failure);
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

    const GONE: DialFailure = DialFailure { reason: Reason::UpstreamRefused, detail: "", addr: None };

    /// What is ready now.
    fn now<T>(future: std::pin::Pin<&mut impl Future<Output = T>>) -> Option<T> {
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(value) => Some(value),
            Poll::Pending => None,
        }
    }

    fn at_once(destinations: &Destinations, key: &str) -> Option<Result<Trial, DialFailure>> {
        now(std::pin::pin!(destinations.trial(key)))
    }

    /// Whether the next dial is refused with the failure of one that began at `since`, or that was too long ago.
    fn is_dead(destinations: &Destinations, key: &str, since: Instant) -> bool {
        at_once(destinations, key).expect("known").err() == Some(GONE) || since.elapsed() >= DEAD
    }

    /// A place that is free now.
    fn place(trial: &Trial, most: usize) -> Option<Place> {
        now(std::pin::pin!(trial.place(most)))
    }

    #[test]
    fn a_destination_where_somebody_was_answered_is_not_dead_whatever_came_of_it() {
        let destinations = Destinations::default();
        let trial = || at_once(&destinations, "a:1").expect("nobody else dials").expect("not dead");
        let mut broken_off = trial();
        broken_off.answered();
        broken_off.failed(GONE);
        // `slow` began before `fast` was answered.
        let (mut slow, mut fast) = (trial(), trial());
        fast.answered();
        slow.failed(GONE);
        // This dial began after the last answer, so its failure counts.
        let since = Instant::now();
        trial().failed(GONE);
        assert!(is_dead(&destinations, "a:1", since));
    }

    #[test]
    fn one_dial_finds_out_for_all_that_a_destination_is_dead() {
        let destinations = Destinations::default();
        let mut first = at_once(&destinations, "a:1").expect("nobody else dials").expect("nothing is known");
        let mut others: Vec<_> = (0..50).map(|_| Box::pin(destinations.trial("a:1"))).collect();
        assert!(others.iter_mut().all(|other| now(other.as_mut()).is_none()), "they wait");
        assert!(at_once(&destinations, "b:1").is_some_and(|trial| trial.is_ok()), "another destination does not");
        let since = Instant::now();
        first.failed(GONE);
        drop(first);
        for other in &mut others {
            assert_eq!(now(other.as_mut()).expect("its turn").err(), Some(GONE));
        }
        assert!(is_dead(&destinations, "a:1", since));
    }

    #[test]
    fn everybody_dials_a_destination_that_answers() {
        let destinations = Destinations::default();
        let mut first = at_once(&destinations, "a:1").expect("nobody else dials").expect("nothing is known");
        let mut other = Box::pin(destinations.trial("a:1"));
        assert!(now(other.as_mut()).is_none());
        first.answered();
        let held: Vec<_> = (0..50).map(|_| at_once(&destinations, "a:1").expect("at once").expect("alive")).collect();
        assert!(now(other.as_mut()).is_some_and(|trial| trial.is_ok()));
        assert_eq!(held.len(), 50);
    }

    #[test]
    fn a_dial_that_is_given_up_says_nothing_and_the_next_one_has_its_turn() {
        let destinations = Destinations::default();
        let first = at_once(&destinations, "a:1").expect("nobody else dials").expect("nothing is known");
        let mut other = Box::pin(destinations.trial("a:1"));
        assert!(now(other.as_mut()).is_none());
        drop(first);
        assert!(now(other.as_mut()).is_some_and(|trial| trial.is_ok_and(|trial| trial.turn.is_some())));
    }

    #[test]
    fn a_destination_has_as_many_places_as_the_cap_and_gets_them_back() {
        let destinations = Destinations::default();
        let trial = |key| at_once(&destinations, key).expect("nobody else dials").expect("nothing is known");
        let held: Vec<_> = (0..3).map(|_| place(&trial("a:1"), 3).expect("within the cap")).collect();
        let waits = trial("a:1");
        let mut waiting = Box::pin(waits.place(3));
        assert!(now(waiting.as_mut()).is_none());
        assert!(place(&trial("b:1"), 3).is_some(), "another destination");
        drop(held);
        assert!(now(waiting.as_mut()).is_some());
    }

    /// Touches this many destinations that answer, one after the other.
    fn touch(destinations: &Destinations, names: std::ops::Range<usize>) {
        for n in names {
            let mut trial = at_once(destinations, &format!("h:{n}")).expect("nobody else dials").expect("not dead");
            trial.answered();
        }
    }

    #[test]
    fn what_is_remembered_has_a_bound_and_a_full_memory_refuses_nobody() {
        let destinations = Destinations::default();
        let held: Vec<_> = (0..4 * IDLE_MOST).map(|n| at_once(&destinations, &format!("held:{n}"))).collect();
        assert!(held.iter().all(|trial| matches!(trial, Some(Ok(_)))));
        assert_eq!(lock(&destinations.known).by_key.len(), 4 * IDLE_MOST, "all in use");
        drop(held);
        touch(&destinations, 0..20 * IDLE_MOST);
        let known = lock(&destinations.known).by_key.len();
        assert!(known <= IDLE_MOST, "{known}");
    }

    #[test]
    fn however_many_destinations_are_touched_what_is_in_use_keeps_its_count_and_a_new_one_has_its_own() {
        let destinations = Destinations::default();
        let trial = |key| at_once(&destinations, key).expect("nobody else dials").expect("not dead");
        let held: Vec<_> = (0..3).map(|_| place(&trial("a:1"), 3).expect("within the cap")).collect();
        touch(&destinations, 0..10 * IDLE_MOST);
        assert!(place(&trial("a:1"), 3).is_none(), "as many as before");
        let first = trial("new:1");
        assert!(at_once(&destinations, "new:1").is_none(), "one dial at a time finds out");
        drop((first, held));
        // A destination that has just failed is remembered, those touched long before are not.
        let since = Instant::now();
        trial("dead:1").failed(GONE);
        touch(&destinations, 0..IDLE_MOST / 4);
        assert!(is_dead(&destinations, "dead:1", since));
    }
}
