//! Where the events of one endpoint come from.

use std::future::pending;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::control::state_machine::{End, Event, Goal, Svid};
use crate::control::why::Why;
use crate::identity::Subscription;

/// Everything that an endpoint hears of.
pub(super) struct Inputs {
    /// `None` when the control service is gone.
    goals: Option<watch::Receiver<Goal>>,
    policy: watch::Receiver<u64>,
    /// While it is held, the source renews the SVID, and trusts the domains that it is federated with.
    pub(super) svids: Option<Subscription>,
    /// What app or credentials are asked; dropped when nobody waits for the answer any more.
    pub(super) question: Option<BoxFuture<'static, Event>>,
    /// What is being done to the route. It is done on a thread of its own, so it must not be forgotten.
    pub(super) route: Option<BoxFuture<'static, Event>>,
    /// What the other instance is told, or says, of who serves the callers.
    pub(super) other: BoxStream<'static, bool>,
}

impl Inputs {
    pub(super) fn new(goals: watch::Receiver<Goal>, policy: watch::Receiver<u64>) -> Self {
        Self { goals: Some(goals), policy, svids: None, question: None, route: None, other: stream::pending().boxed() }
    }

    /// Nothing is followed any more but the goal and the route.
    pub(super) fn give_back(&mut self) {
        self.svids = None;
        self.other = stream::pending().boxed();
    }

    /// The next event, at the latest when the endpoint `wakes`. `take` takes what the identity source has.
    pub(super) async fn next(&mut self, wakes: Option<Instant>, take: impl FnOnce(&mut Subscription) -> Svid) -> Event {
        tokio::select! {
            biased;
            goal = next_goal(&mut self.goals) => Event::Goal(goal),
            svids = news(&mut self.svids) => Event::Svid(take(svids)),
            event = answer(&mut self.route) => event,
            event = answer(&mut self.question) => event,
            Some(serves) = self.other.next() => Event::Other(serves),
            () = next_bundle(&mut self.policy) => Event::Policy,
            () = time(wakes) => Event::Time,
        }
    }
}

/// Without the service, nothing wants the endpoint any more.
async fn next_goal(service: &mut Option<watch::Receiver<Goal>>) -> Goal {
    let Some(goals) = service else { return pending().await };
    let is_told = goals.changed().await.is_ok();
    let goal = goals.borrow_and_update().clone();
    if is_told {
        return goal;
    }
    *service = None;
    Goal { end: Some(End::Cut(Why::Shutdown)), ..goal }
}

/// Waits until the source says something else: for ever, once it has said its last word, as about an ID of another trust domain.
async fn news(svids: &mut Option<Subscription>) -> &mut Subscription {
    let Some(svids) = svids else { return pending().await };
    if svids.changed().await.is_err() {
        return pending().await;
    }
    svids
}

async fn next_bundle(policy: &mut watch::Receiver<u64>) {
    if policy.changed().await.is_err() {
        pending::<()>().await;
    }
}

async fn answer(question: &mut Option<BoxFuture<'static, Event>>) -> Event {
    let Some(asked) = question else { return pending().await };
    let answer = asked.await;
    *question = None;
    answer
}

async fn time(wakes: Option<Instant>) {
    match wakes {
        Some(wakes) => sleep_until(wakes).await,
        None => pending().await,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::identity::SvidState;

    #[test]
    fn a_source_that_has_said_its_last_word_has_no_news() {
        let source = watch::Sender::new(SvidState::Asked);
        let mut svids = Some(source.subscribe());
        source.send_replace(SvidState::Pending("never".to_owned()));
        drop(source);
        assert!(news(&mut svids).now_or_never().is_some(), "the last word itself");
        assert!(news(&mut svids).now_or_never().is_none(), "a loop around this must not spin");
    }
}
