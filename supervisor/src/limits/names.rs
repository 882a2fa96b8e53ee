//! The names that an endpoint has resolved, and the rate at which it may ask for more. Each endpoint has its own, so
//! that it cannot use up what others have; all threads share it under one lock, taken once per dial.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nova_daemon::bucket::Bucket;
use tokio::sync::Notify;

/// Most names that are remembered. One more removes the one that expires first.
const MOST: usize = 256;
/// Longest time for which an answer counts, whatever its TTL: a name that has moved is followed after this long.
const LONGEST: Duration = Duration::from_mins(5);
/// How long a question may wait for its turn.
const LONGEST_TURN: Duration = Duration::from_secs(20);

/// The names of one endpoint.
#[derive(Default)]
pub struct Names {
    known: Mutex<HashMap<Arc<str>, Known>>,
    questions: Bucket,
    /// Notified when any name is answered.
    answered: Notify,
}

/// What a name leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// Its addresses.
    pub addresses: Arc<[IpAddr]>,
    /// The name that the addresses belong to, when aliases (CNAME) lead to another one.
    pub canonical: Option<Arc<str>>,
}

struct Known {
    found: Found,
    since: Instant,
    until: Instant,
}

impl Names {
    /// What a name leads to, if that is known and has not expired.
    #[must_use]
    pub fn known(&self, name: &str) -> Option<Found> {
        self.known_at(name, Instant::now())
    }

    /// Remembers an answer for as long as its server says.
    pub fn keep(&self, name: &str, found: &Found, ttl: Duration) {
        self.keep_at(name, found, ttl, Instant::now());
    }

    /// Counts one more question against `rate` a second, and says how long it must wait for its turn. `None`: too long.
    pub(crate) fn ask(&self, rate: u64) -> Option<Duration> {
        self.questions.take_within(1, rate, LONGEST_TURN)
    }

    /// Takes back the count of a question that is not asked.
    pub(crate) fn give_back(&self, rate: u64) {
        self.questions.give_back(1, rate);
    }

    /// Resolves with an answer about `name` that came after `since`, to a question of another dial. It is as fresh as
    /// one to our own question, so it counts however short its TTL is.
    pub async fn heard(&self, name: &str, since: Instant) -> Found {
        loop {
            let next = self.answered.notified();
            if let Some(known) = self.lock().get(name).filter(|known| known.since >= since) {
                return known.found.clone();
            }
            next.await;
        }
    }

    fn known_at(&self, name: &str, now: Instant) -> Option<Found> {
        let known = self.lock();
        known.get(name).filter(|known| now < known.until).map(|known| known.found.clone())
    }

    fn keep_at(&self, name: &str, found: &Found, ttl: Duration, now: Instant) {
        let mut known = self.lock();
        if known.len() >= MOST && !known.contains_key(name) {
            known.retain(|_, known| now < known.until);
            let first = known.iter().min_by_key(|(_, known)| known.until).map(|(name, _)| Arc::clone(name));
            if let Some(first) = first.filter(|_| known.len() >= MOST) {
                known.remove(&first);
            }
        }
        known.insert(name.into(), Known { found: found.clone(), since: now, until: now + ttl.min(LONGEST) });
        drop(known);
        self.answered.notify_waiters();
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Arc<str>, Known>> {
        // Nothing in a critical section can panic half-way.
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn one() -> Found {
        Found { addresses: Arc::new(["1.1.1.1".parse().expect("an address")]), canonical: None }
    }

    #[test]
    fn an_answer_is_good_for_as_long_as_its_server_says_and_five_minutes_at_most() {
        let (names, now) = (Names::default(), Instant::now());
        names.keep_at("none.test", &one(), Duration::ZERO, now);
        names.keep_at("short.test", &one(), SECOND, now);
        names.keep_at("long.test", &one(), SECOND * 86_400, now);
        let known = |name, after| names.known_at(name, now + after).is_some();
        assert!(!known("none.test", Duration::ZERO), "a TTL of zero is for one dial");
        assert!(known("short.test", SECOND / 2) && !known("short.test", SECOND));
        assert!(known("long.test", SECOND * 299) && !known("long.test", SECOND * 300));
    }

    #[test]
    fn names_are_bounded_and_the_one_that_ends_first_goes() {
        let (names, now) = (Names::default(), Instant::now());
        for n in 0..MOST {
            names.keep_at(
                &format!("{n}.test"),
                &one(),
                SECOND * 10 + SECOND * u32::try_from(n % 200).expect("small"),
                now,
            );
        }
        names.keep_at("one-more.test", &one(), SECOND, now);
        assert_eq!(names.lock().len(), MOST);
        assert!(names.known_at("one-more.test", now).is_some());
        assert_eq!((0..MOST).filter(|n| names.known_at(&format!("{n}.test"), now).is_none()).count(), 1);
    }

    #[test]
    fn questions_above_the_budget_wait_for_their_turn_and_are_refused_when_that_is_too_far_away() {
        let (names, began) = (Names::default(), Instant::now());
        let turns: Vec<_> = (0..300).map(|_| names.ask(10)).collect();
        // A busy machine gives time for some more.
        let more = usize::try_from(began.elapsed().as_millis() / 100).expect("small");
        let at_once = turns.iter().filter(|turn| **turn == Some(Duration::ZERO)).count();
        assert!((10..=10 + more).contains(&at_once), "{at_once}");
        // 10 a second for 20 s.
        let late = turns.iter().flatten().count() - 10;
        assert!((200..210 + more).contains(&late), "{late}");
        assert!(turns.contains(&None));
    }

    #[tokio::test]
    async fn an_answer_without_a_time_to_live_serves_everybody_who_waited_for_it_and_nobody_later() {
        let (names, now) = (Names::default(), Instant::now());
        let mut waiting = std::pin::pin!(names.heard("a.test", now));
        assert!(futures_util::poll!(waiting.as_mut()).is_pending());
        names.keep_at("b.test", &one(), Duration::ZERO, now);
        assert!(futures_util::poll!(waiting.as_mut()).is_pending());
        names.keep_at("a.test", &one(), Duration::ZERO, now);
        assert_eq!(waiting.await, one());
        let later = names.heard("a.test", now + SECOND);
        assert!(futures_util::poll!(std::pin::pin!(later)).is_pending());
        assert!(names.known_at("a.test", now).is_none());
    }
}
