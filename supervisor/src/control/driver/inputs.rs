//! Multiplexes the event sources of one endpoint.

use std::future::pending;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use nova_identity::Subscription;
use nova_proto::phase::PhaseReason;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::control::state_machine::{DesiredState, Event, StopMode, SvidStatus};

pub(super) struct EventSources {
    /// `None` once the control service has exited.
    desired_rx: Option<watch::Receiver<DesiredState>>,
    policy: watch::Receiver<u64>,
    /// While this is held, the identity source renews the SVID and keeps its federated trust domains.
    pub(super) svids: Option<Subscription>,
    /// The health check or credential fetch in progress. Dropping it cancels it.
    pub(super) request: Option<BoxFuture<'static, Event>>,
    /// The route operation in progress. It runs on a blocking thread and cannot be cancelled, so it must be awaited.
    pub(super) route: Option<BoxFuture<'static, Event>>,
    /// Resolves when the guest first connects.
    pub(super) first_contact: Option<BoxFuture<'static, Event>>,
    /// Holds this instance's advertisement, or yields whether the other instance is serving.
    pub(super) other_instance: BoxStream<'static, bool>,
}

impl EventSources {
    pub(super) fn new(desired_rx: watch::Receiver<DesiredState>, policy: watch::Receiver<u64>) -> Self {
        let other_instance = stream::pending().boxed();
        let desired_rx = Some(desired_rx);
        Self { desired_rx, policy, svids: None, request: None, route: None, first_contact: None, other_instance }
    }

    /// Stops watching the SVID and the other instance.
    pub(super) fn release(&mut self) {
        self.svids = None;
        self.other_instance = stream::pending().boxed();
    }

    /// Waits for the next event, or until `deadline`. `install` is called on each SVID update.
    pub(super) async fn next(
        &mut self,
        deadline: Option<Instant>,
        install: impl FnOnce(&mut Subscription) -> SvidStatus,
    ) -> Event {
        tokio::select! {
            biased;
            desired = next_desired(&mut self.desired_rx) => Event::Desired(desired),
            svids = svid_changed(&mut self.svids) => Event::Svid(install(svids)),
            event = complete(&mut self.route) => event,
            event = complete(&mut self.request) => event,
            event = complete(&mut self.first_contact) => event,
            Some(serves) = self.other_instance.next() => Event::OtherInstance(serves),
            Ok(()) = self.policy.changed() => Event::Policy,
            () = timer(deadline) => Event::Timeout,
        }
    }
}

/// Waits for a new desired state. Aborts the endpoint if the control service has exited.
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

/// Waits for an SVID update. Never resolves once the source has dropped its sender, as it does for an ID in a foreign
/// trust domain.
async fn svid_changed(svids: &mut Option<Subscription>) -> &mut Subscription {
    let Some(svids) = svids else { return pending().await };
    if svids.changed().await.is_err() {
        return pending().await;
    }
    svids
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
    use nova_identity::SvidState;

    use super::*;

    #[test]
    fn closed_svid_source_stays_pending() {
        let source = watch::Sender::new(SvidState::Requested);
        let mut svids = Some(source.subscribe());
        source.send_replace(SvidState::Pending("never".to_owned()));
        drop(source);
        assert!(svid_changed(&mut svids).now_or_never().is_some(), "the final update should be delivered");
        assert!(svid_changed(&mut svids).now_or_never().is_none(), "a closed channel must not busy-loop");
    }
}
