//! How a life ends: what is open finishes or is cut, then everything is given back.

use std::time::Duration;

use nova_model::Backend;
use tokio::time::Instant;

use super::events::{StopMode, Conditions, Action};
use super::{LifecycleState, DRAIN_POLL_INTERVAL, EndpointStateMachine, RouteState};
use crate::control::why::{Phase, PhaseReason};
use crate::endpoint::EndpointStage;

/// So long before a stop would cut its calls, an app on the node is left to whoever comes next. At most half of the drain: what is open may
/// need more calls to finish.
const HANDOVER_MARGIN: Duration = Duration::from_secs(2);

impl EndpointStateMachine {
    pub(super) fn termination(&mut self, end: StopMode, now: &Conditions) {
        self.actions.push(Action::CancelPending);
        match end {
            // Only who may call out has something to finish. To all others a drain would open the way out: without an SVID, or after it
            // was taken back.
            StopMode::Drain(reason) if matches!(self.state, LifecycleState::Running(_)) => {
                self.actions.push(Action::Stage(EndpointStage::Draining));
                let deadline = now.time + self.desired.spec.drain_timeout;
                // The first look is at once, but not before the data plane has seen the stage.
                self.state = LifecycleState::Draining { reason, deadline, next_poll: now.time, poll_interval: DRAIN_POLL_INTERVAL.0 };
                self.report(Phase::Draining, reason, "open connections may finish");
            }
            StopMode::Drain(reason) => {
                self.report(Phase::Draining, reason, "nothing is served, so nothing has to finish");
                self.close(reason, now);
            }
            StopMode::Abort(reason) => self.close(reason, now),
        }
    }

    /// Closes when nothing is open any more, or the time is over.
    pub(super) fn poll_drain(&mut self, reason: PhaseReason, deadline: Instant, now: &Conditions) {
        if now.is_idle {
            self.close(reason, now);
        } else if now.time >= deadline {
            self.close(PhaseReason::DrainTimeout, now);
        } else if reason == PhaseReason::Shutdown
            && matches!(self.backend, Backend::Uds { .. })
            && deadline - now.time <= HANDOVER_MARGIN.min(self.desired.spec.drain_timeout / 2)
        {
            // The broker keeps the sockets, so calls wait there for the next process.
            self.actions.push(Action::CloseGuest);
        }
    }

    /// Cuts everything that is still open.
    pub(super) fn close(&mut self, reason: PhaseReason, now: &Conditions) {
        // From here on the guest can open no connection.
        self.actions.extend([Action::Stage(EndpointStage::Closed), Action::CloseGuest]);
        let deadline = now.time + self.timing.abort_timeout;
        self.state = LifecycleState::Closing { reason, aborted: now.open_connections, deadline, next_poll: now.time };
    }

    pub(super) fn release(&mut self) {
        let LifecycleState::Releasing { reason, aborted } = self.state else { return };
        match self.route {
            // Released when it is there: it would stay for ever otherwise.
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
