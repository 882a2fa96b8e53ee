//! Endpoint shutdown: drains or aborts open connections, then releases all resources.

use std::time::Duration;

use nova_model::Backend;
use nova_proto::phase::{Phase, PhaseReason};
use tokio::time::Instant;

use super::events::{Action, Conditions, StopMode};
use super::{DRAIN_POLL_INTERVAL, EndpointStateMachine, LifecycleState, RouteState};
use crate::endpoint::EndpointStage;

/// During supervisor shutdown, stop accepting outbound calls from an app on the node this long before the drain
/// deadline, leaving them to the next process. Capped at half the drain timeout, since in-flight requests may need
/// further calls.
const HANDOVER_MARGIN: Duration = Duration::from_secs(2);

impl EndpointStateMachine {
    pub(super) fn termination(&mut self, end: StopMode, now: &Conditions) {
        self.actions.push(Action::CancelPending);

        let has_traffic = matches!(self.state, LifecycleState::Running(_)) && self.awaited_route.is_none();
        match end {
            // Only a running endpoint has connections to finish. In any other state, the `Draining` stage would allow
            // egress without a route or an SVID, or after its revocation.
            StopMode::Drain(reason) if has_traffic => {
                self.actions.push(Action::Stage(EndpointStage::Draining));
                let deadline = now.time + self.desired.spec.drain_timeout;
                // Poll immediately, but only after the data plane has seen the new stage.
                let poll_interval = DRAIN_POLL_INTERVAL.0;
                self.state = LifecycleState::Draining { reason, deadline, next_poll: now.time, poll_interval };
                self.report(Phase::Draining, reason, "waiting for open connections to finish");
            }
            StopMode::Drain(reason) => {
                self.report(Phase::Draining, reason, "not serving, so there is nothing to drain");
                self.close(reason, now);
            }
            StopMode::Abort(reason) => self.close(reason, now),
        }
    }

    /// Closes the endpoint once it is idle or the drain deadline has passed.
    pub(super) fn poll_drain(&mut self, reason: PhaseReason, deadline: Instant, now: &Conditions) {
        if now.is_idle {
            self.close(reason, now);
        } else if now.time >= deadline {
            self.close(PhaseReason::DrainTimeout, now);
        } else if reason == PhaseReason::Shutdown
            && matches!(self.backend, Backend::Uds { .. })
            && deadline - now.time <= HANDOVER_MARGIN.min(self.desired.spec.drain_timeout / 2)
        {
            // The broker holds the sockets, so new connections queue there for the next process.
            self.actions.push(Action::CloseGuest);
        }
    }

    /// Aborts all remaining connections.
    pub(super) fn close(&mut self, reason: PhaseReason, now: &Conditions) {
        // The guest cannot open connections after this.
        self.actions.extend([Action::Stage(EndpointStage::Closed), Action::CloseGuest]);
        let deadline = now.time + self.timing.abort_timeout;
        self.state = LifecycleState::Closing { reason, aborted: now.open_connections, deadline, next_poll: now.time };
    }

    pub(super) fn release(&mut self) {
        let LifecycleState::Releasing { reason, aborted } = self.state else { return };
        match self.route {
            // Wait for the pending request to complete, or the route would leak.
            RouteState::Requested => {}
            RouteState::Held => self.actions.push(Action::ReleaseRoute),
            RouteState::None => {
                self.state = LifecycleState::Terminated;
                self.actions.push(Action::Drained(reason, aborted));
            }
        }
    }

    pub(super) fn on_released(&mut self) {
        self.route = RouteState::None;
        self.release();
    }
}
