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
const GRACE: Duration = Duration::from_secs(1);

/// States of a connection: no request is on its way, one is, or one is and the connection was put aside for it.
const IDLE: u8 = 0;
const BUSY: u8 = 1;
const ASIDE: u8 = 2;

/// The connections of one endpoint that can be asked to end.
#[derive(Default)]
pub(crate) struct Evictable {
    now: Mutex<Now>,
}

#[derive(Default)]
struct Now {
    by_source: HashMap<Source, BTreeMap<u64, Caller>>,
    aside: HashMap<u64, Caller>,
    /// How many have entered so far: the number of the newest one.
    all: u64,
}

struct Caller {
    since: Instant,
    asked: oneshot::Sender<()>,
    state: Arc<AtomicU8>,
}

/// Knows whether something goes on over a connection. Meanwhile that is not asked to end.
#[derive(Clone)]
pub struct Activity {
    callers: Arc<Evictable>,
    source: Source,
    number: u64,
    state: Arc<AtomicU8>,
}

/// A connection that can be asked to end, until this is dropped.
pub struct Eviction {
    activity: Activity,
    asked: Option<oneshot::Receiver<()>>,
}

impl Evictable {
    pub(crate) fn enter(self: &Arc<Self>, source: Source) -> Eviction {
        let (ask, asked) = oneshot::channel();
        let state = Arc::<AtomicU8>::default();
        let caller = Caller { since: Instant::now(), asked: ask, state: Arc::clone(&state) };
        let mut now = self.lock();
        now.all += 1;
        let number = now.all;
        now.by_source.entry(source).or_default().insert(number, caller);
        drop(now);
        Eviction { activity: Activity { callers: Arc::clone(self), source, number, state }, asked: Some(asked) }
    }

    /// Asks one connection to end, if there is any, so that a caller at `source` can have its place.
    pub(crate) fn evict_for(&self, source: Source) {
        let mut now = self.lock();
        now.put_busy_aside();
        let oldest = |own: &BTreeMap<u64, Caller>| std::cmp::Reverse(own.keys().next().copied());
        let most = now.by_source.iter_mut().max_by_key(|(_, own)| (own.len(), oldest(own)));
        let Some((holder, own)) = most else { return };
        let Some(first) = own.first_entry() else { return };
        if *holder != source || first.get().since.elapsed() >= GRACE {
            // The connection may have ended by itself meanwhile.
            let _ = first.remove().asked.send(());
        }
    }

    /// Asks one connection of `source` to end, if there is any, so that the same source can have another one.
    pub(crate) fn evict_own(&self, source: Source) {
        let mut now = self.lock();
        now.put_busy_aside();
        if let Some(own) = now.by_source.get_mut(&source)
            && let Some(first) = own.first_entry()
            && first.get().since.elapsed() >= GRACE
        {
            // As above.
            let _ = first.remove().asked.send(());
        }
    }

    fn lock(&self) -> MutexGuard<'_, Now> {
        // Nothing in a critical section can panic half-way.
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Now {
    /// Takes out the busy ones that would be the next of their source, and sources that have no others.
    fn put_busy_aside(&mut self) {
        self.by_source.retain(|_, own| {
            while let Some(first) = own.first_entry()
                && first.get().state.compare_exchange(BUSY, ASIDE, Relaxed, Relaxed).is_ok()
            {
                let (number, caller) = first.remove_entry();
                self.aside.insert(number, caller);
            }
            !own.is_empty()
        });
    }
}

impl Activity {
    /// Says whether something goes on. To be called by the task of the connection alone.
    pub fn set(&self, is_busy: bool) {
        let state = if is_busy { BUSY } else { IDLE };
        let is_same = (self.state.load(Relaxed) == IDLE) == (state == IDLE);
        if !is_same && self.state.swap(state, Relaxed) == ASIDE {
            let mut now = self.callers.lock();
            if let Some(caller) = now.aside.remove(&self.number) {
                now.by_source.entry(self.source).or_default().insert(self.number, caller);
            }
        }
    }
}

impl Eviction {
    /// Where to say whether something goes on over the connection.
    #[must_use]
    pub fn activity(&self) -> Activity {
        self.activity.clone()
    }

    /// Resolves once, when the caller's place is needed for somebody else. Cancel-safe.
    pub async fn asked(&mut self) {
        let told = match &mut self.asked {
            Some(asked) => asked.await.is_ok(),
            None => false,
        };
        self.asked = None;
        if !told {
            std::future::pending().await
        }
    }
}

impl Drop for Eviction {
    fn drop(&mut self) {
        let Activity { callers, source, number, .. } = &self.activity;
        let mut now = callers.lock();
        now.aside.remove(number);
        if let Some(own) = now.by_source.get_mut(source) {
            own.remove(number);
            if own.is_empty() {
                now.by_source.remove(source);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use futures_util::FutureExt;

    use super::*;

    fn of(last: u8) -> Source {
        IpAddr::from([192, 0, 2, last]).into()
    }

    #[test]
    fn whoever_holds_most_loses_the_one_that_came_first() {
        let callers = Arc::<Evictable>::default();
        let mut all = [1, 2, 2, 2, 3].map(|last| callers.enter(of(last)));
        let mut gone = |count: usize| {
            (0..count).for_each(|_| callers.evict_for(of(9)));
            let asked = |(at, one): (usize, &mut Eviction)| one.asked().now_or_never().map(|()| at);
            all.iter_mut().enumerate().filter_map(asked).collect::<Vec<_>>()
        };
        assert_eq!(gone(2), [1, 2]);
        assert_eq!(gone(1), [0], "all hold one, so it is the oldest");
        assert_eq!(gone(5), [3, 4]);
        assert!(gone(1).is_empty(), "told once");
        drop(all);
        assert!(callers.lock().by_source.is_empty());
    }

    #[test]
    fn busy_ones_are_asked_when_they_are_idle_and_no_sooner() {
        let callers = Arc::<Evictable>::default();
        let mut all = [1, 1, 1, 2].map(|last| callers.enter(of(last)));
        all[..3].iter().for_each(|busy| busy.activity().set(true));
        let gone = |all: &mut [Eviction]| {
            callers.evict_for(of(9));
            all.iter_mut().position(|one| one.asked().now_or_never().is_some())
        };
        assert_eq!(gone(&mut all), Some(3), "although its source holds fewest");
        assert_eq!(gone(&mut all), None);
        assert!(callers.lock().by_source.is_empty(), "nobody looks at them again while they are busy");
        all[1].activity().set(false);
        assert_eq!(gone(&mut all), Some(1));
        drop(all);
        let now = callers.lock();
        assert!(now.by_source.is_empty() && now.aside.is_empty());
    }

    #[test]
    fn a_burst_takes_nothing_from_itself() {
        let (callers, began) = (Arc::<Evictable>::default(), Instant::now());
        let mut first = callers.enter(of(1));
        callers.evict_for(of(1));
        let was_asked = first.asked().now_or_never().is_some();
        assert!(!was_asked || began.elapsed() >= GRACE);
        callers.evict_for(of(2));
        assert!(was_asked || first.asked().now_or_never().is_some());
    }

    #[test]
    fn who_needs_room_that_it_has_used_up_itself_takes_it_from_nobody_else() {
        let (callers, began) = (Arc::<Evictable>::default(), Instant::now());
        let mut all = [2, 2, 1].map(|last| callers.enter(of(last)));
        let mut gone = || {
            callers.evict_own(of(1));
            all.iter_mut().position(|one| one.asked().now_or_never().is_some())
        };
        let early = gone();
        assert!(early.is_none() || began.elapsed() >= GRACE, "a burst waits for itself");
        let long_ago = Instant::now().checked_sub(GRACE).expect("the machine runs for longer");
        callers.lock().by_source.values_mut().flat_map(BTreeMap::values_mut).for_each(|one| one.since = long_ago);
        assert_eq!(early.or_else(&mut gone), Some(2));
        assert_eq!(gone(), None);
    }
}
