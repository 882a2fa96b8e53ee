//! Where the events of one endpoint come from.

use std::future::pending;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::control::state_machine::{StopMode, Event, DesiredState, SvidStatus};
use crate::control::why::PhaseReason;
use crate::identity::Subscription;

/// Everything that an endpoint hears of.
pub(super) struct EventSources {
    /// `None` when the control service is gone.
    desired_rx: Option<watch::Receiver<DesiredState>>,
    policy: watch::Receiver<u64>,
    /// While it is held, the source renews the SVID, and trusts the domains that it is federated with.
    pub(super) svids: Option<Subscription>,
    /// What app or credentials are asked; dropped when nobody waits for the answer any more.
    pub(super) request: Option<BoxFuture<'static, Event>>,
    /// What is being done to the route. It is done on a thread of its own, so it must not be forgotten.
    pub(super) route: Option<BoxFuture<'static, Event>>,
    /// What the other instance is told, or says, of who serves the callers.
    pub(super) other_instance: BoxStream<'static, bool>,
}

impl EventSources {
    pub(super) fn new(desired_rx: watch::Receiver<DesiredState>, policy: watch::Receiver<u64>) -> Self {
        Self { desired_rx: Some(desired_rx), policy, svids: None, request: None, route: None, other_instance: stream::pending().boxed() }
    }

    /// Nothing is followed any more but the goal and the route.
    pub(super) fn release(&mut self) {
        self.svids = None;
        self.other_instance = stream::pending().boxed();
    }

    /// The next event, at the latest when the endpoint `wakes`. `take` takes what the identity source has.
    pub(super) async fn next(&mut self, deadline: Option<Instant>, install: impl FnOnce(&mut Subscription) -> SvidStatus) -> Event {
        tokio::select! {
            biased;
            desired = next_desired(&mut self.desired_rx) => Event::Desired(desired),
            svids = svid_changed(&mut self.svids) => Event::Svid(install(svids)),
            event = complete(&mut self.route) => event,
            event = complete(&mut self.request) => event,
            Some(serves) = self.other_instance.next() => Event::OtherInstance(serves),
            () = next_bundle(&mut self.policy) => Event::Policy,
            () = timer(deadline) => Event::Timeout,
        }
    }
}

/// Without the service, nothing wants the endpoint any more.
async fn next_desired(service: &mut Option<watch::Receiver<DesiredState>>) -> DesiredState {
    let Some(desired_rx) = service else { return pending().await };
    let changed = desired_rx.changed().await.is_ok();
    let desired = desired_rx.borrow_and_update().clone();
    if changed {
        return desired;
    }
    *service = None;
    DesiredState { stop: Some(StopMode::Abort(PhaseReason::Shutdown)), ..desired }
}

/// Waits until the source says something else: for ever, once it has said its last word, as about an ID of another trust domain.
async fn svid_changed(svids: &mut Option<Subscription>) -> &mut Subscription {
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

async fn complete(slot: &mut Option<BoxFuture<'static, Event>>) -> Event {
    let Some(future) = slot else { return pending().await };
    let event = future.await;
    *slot = None;
    event
}

async fn timer(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::identity::SvidState;

    #[test]
    fn closed_svid_source_stays_pending() {
        let source = watch::Sender::new(SvidState::Requested);
        let mut svids = Some(source.subscribe());
        source.send_replace(SvidState::Pending("never".to_owned()));
        drop(source);
        assert!(svid_changed(&mut svids).now_or_never().is_some(), "the last word itself");
        assert!(svid_changed(&mut svids).now_or_never().is_none(), "a loop around this must not spin");
    }
}
