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

use super::budget::Budget;
use super::fair_queue::{Line, Source};
use super::flow::Flow;

/// Most connections in both directions together. The rest of 900 is left to health checks, presence and trust.
const ALL: usize = 880;
/// Most connections to the app, so that the app can always call out: the relay keeps 64 for that.
const TO_GUEST: usize = 820;
/// Most connections to the app for one caller, so that others can always call.
const OF_ONE: usize = 720;
/// From this many on, an HTTP connection of the guest ends with its answer: others wait for its place.
const CROWDED: usize = ALL / 4 * 3;
/// How often a call that waits looks whether the other instance has ended, and left its half to this one.
const LOOK: Duration = Duration::from_secs(1);

/// The links of one endpoint.
pub(crate) struct Links {
    budget: Arc<Budget>,
    now: Mutex<Now>,
    /// Sum of the two counts in `now`, to be read without the lock.
    open: AtomicUsize,
}

#[derive(Default)]
struct Now {
    /// How many instances share the relay, as far as this one keeps to it.
    slots: usize,
    to_guest: usize,
    from_guest: usize,
    by_source: HashMap<Source, usize>,
    line: Line<Link>,
}

impl Now {
    fn count(&mut self, flow: Flow) -> &mut usize {
        match flow {
            Flow::ToGuest => &mut self.to_guest,
            Flow::FromGuest => &mut self.from_guest,
        }
    }

    fn has_room(&self) -> bool {
        self.to_guest * self.slots < TO_GUEST && (self.to_guest + self.from_guest) * self.slots < ALL
    }

    fn has_room_for(&self, source: Source) -> bool {
        self.has_room() && may_have_more(&self.by_source, self.slots, source)
    }
}

fn may_have_more(by_source: &HashMap<Source, usize>, slots: usize, source: Source) -> bool {
    by_source.get(&source).is_none_or(|held| *held * slots < OF_ONE)
}

/// The place of one connection through the relay, until it is dropped.
pub struct Link {
    links: Option<Arc<Links>>,
    flow: Flow,
    source: Source,
}

impl Links {
    /// Of an endpoint of this process.
    pub(crate) fn within(budget: &Arc<Budget>) -> Arc<Self> {
        Arc::new(Self { budget: Arc::clone(budget), now: Mutex::default(), open: AtomicUsize::new(0) })
    }

    /// Waits until one more connection may lead to the app. The caller sets a deadline.
    pub(crate) async fn to_guest(self: &Arc<Self>, source: Source) -> Link {
        let mut given = {
            let mut now = self.lock();
            if now.has_room_for(source) {
                return self.add(&mut now, Flow::ToGuest, source);
            }
            now.line.join(source)
        };
        loop {
            match timeout(LOOK, &mut given).await {
                Ok(Ok(link)) => return link,
                // Never happens: the line drops only waiters that have given up.
                Ok(Err(_)) => std::future::pending().await,
                Err(_) => {
                    let mut now = self.lock();
                    self.let_in(&mut now);
                }
            }
        }
    }

    /// Counts a connection that the guest has opened.
    pub(crate) fn from_guest(self: &Arc<Self>) -> Link {
        self.add(&mut self.lock(), Flow::FromGuest, Source::GUEST)
    }

    /// Whether a call waits for a connection to the app.
    pub(crate) fn are_wanted(&self) -> bool {
        self.are_crowded() && !self.lock().line.is_empty()
    }

    /// Whether few places are left.
    pub(crate) fn are_crowded(&self) -> bool {
        self.open.load(Ordering::Relaxed) * self.budget.live_slots() >= CROWDED
    }

    /// Gives the places that are free to those who wait.
    fn let_in(self: &Arc<Self>, now: &mut Now) {
        while now.has_room() {
            let Now { line, by_source, slots, .. } = &mut *now;
            let Some((source, next)) = line.next(|source| may_have_more(by_source, *slots, source)) else { break };
            if let Err(mut unused) = next.send(self.add(now, Flow::ToGuest, source)) {
                unused.links = None;
                self.remove(now, Flow::ToGuest, source);
            }
        }
    }

    fn add(self: &Arc<Self>, now: &mut Now, flow: Flow, source: Source) -> Link {
        *now.count(flow) += 1;
        if flow == Flow::ToGuest {
            *now.by_source.entry(source).or_default() += 1;
        }
        self.open.fetch_add(1, Ordering::Relaxed);
        Link { links: Some(Arc::clone(self)), flow, source }
    }

    fn remove(&self, now: &mut Now, flow: Flow, source: Source) {
        *now.count(flow) -= 1;
        if flow == Flow::ToGuest
            && let Entry::Occupied(mut held) = now.by_source.entry(source)
        {
            *held.get_mut() -= 1;
            if *held.get() == 0 {
                held.remove();
            }
        }
        self.open.fetch_sub(1, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Now> {
        // Nothing in a critical section can panic half-way.
        let mut now = self.now.lock().unwrap_or_else(PoisonError::into_inner);
        let live = self.budget.live_slots();
        if live < now.slots || !self.are_crowded() {
            now.slots = live;
        }
        now
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        let Some(links) = self.links.take() else { return };
        let mut now = links.lock();
        links.remove(&mut now, self.flow, self.source);
        links.let_in(&mut now);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn other() -> Source {
        std::net::IpAddr::from([192, 0, 2, 1]).into()
    }

    #[tokio::test]
    async fn calls_to_the_app_wait_when_its_relay_is_full_and_leave_room_for_calls_of_the_app() {
        let (links, other) = (Links::within(&Budget::unlimited()), other());
        let to_guest = || links.to_guest(Source::GUEST);
        let mut held: Vec<_> = std::iter::from_fn(|| to_guest().now_or_never()).collect();
        assert_eq!(held.len(), OF_ONE, "somebody else can call");
        held.extend(std::iter::from_fn(|| links.to_guest(other).now_or_never()));
        assert_eq!(held.len(), TO_GUEST);
        let mut waiting: Vec<_> = (0..3).map(|_| Box::pin(links.to_guest(other))).collect();
        assert!(waiting.iter_mut().all(|link| link.now_or_never().is_none()) && links.are_wanted());
        let own: Vec<_> = (0..ALL - TO_GUEST + 1).map(|_| links.from_guest()).collect();
        held.truncate(TO_GUEST - 1);
        assert!(waiting.iter_mut().all(|link| link.now_or_never().is_none()), "the guest has taken that one");
        drop(own);
        let next: Vec<_> = waiting.iter_mut().filter_map(FutureExt::now_or_never).collect();
        assert_eq!(next.len(), 1);
        drop((held, next));
        assert_eq!(waiting.into_iter().skip(1).filter_map(FutureExt::now_or_never).count(), 2);
        assert_eq!((links.open.load(Ordering::Relaxed), links.are_crowded()), (0, false));
    }

    #[tokio::test(start_paused = true)]
    async fn two_instances_together_carry_what_one_may_and_the_one_that_is_left_has_all_of_it() {
        let budget = Budget::unlimited();
        budget.share_with(2);
        let both = [(); 2].map(|()| Links::within(&budget));
        let all_for = |source: Source| -> Vec<Link> {
            let of_one = |links| std::iter::from_fn(move || Links::to_guest(links, source).now_or_never());
            both.iter().flat_map(of_one).collect()
        };
        let greedy = all_for(Source::GUEST);
        assert_eq!(greedy.len(), OF_ONE, "somebody else can call");
        let others = all_for(other());
        assert_eq!(greedy.len() + others.len(), TO_GUEST);
        let mut waiting = Box::pin(both[0].to_guest(other()));
        assert!(waiting.as_mut().now_or_never().is_none());
        budget.share_with(1);
        assert!(timeout(10 * LOOK, waiting).await.is_ok(), "the other instance has ended");
    }

    #[tokio::test]
    async fn who_was_alone_serves_on_as_before_until_less_is_open() {
        let budget = Budget::unlimited();
        let links = Links::within(&budget);
        let more = |count: usize| -> Vec<Link> {
            (0..count).map_while(|_| links.to_guest(Source::GUEST).now_or_never()).collect()
        };
        let mut held = more(400);
        budget.share_with(2);
        held.extend(more(100));
        assert_eq!(held.len(), 500, "the other half of the relay is free");
        held.truncate(300);
        held.extend(more(500));
        assert_eq!(held.len(), OF_ONE / 2);
    }
}
