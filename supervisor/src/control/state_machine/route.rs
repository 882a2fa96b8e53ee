//! The route to the endpoint's addresses: who has it, and when it is asked for.

use super::events::{Conditions, Action};
use super::{LifecycleState, EndpointStateMachine, Retry};
use crate::control::why::{Phase, PhaseReason};

/// Whose the route is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RouteState {
    None,
    /// Asked for, and not answered.
    Requested,
    Held,
}

impl EndpointStateMachine {
    /// Adds the route to the endpoint's addresses, or waits until somebody else has.
    pub(super) fn add_route(&mut self) {
        self.state = LifecycleState::AddingRoute(Retry::new(&self.timing));
        self.request_route();
    }

    pub(super) fn request_route(&mut self) {
        // The answer to an earlier question is as good.
        if self.route != RouteState::Requested {
            self.route = RouteState::Requested;
            self.actions.push(Action::AddRoute);
        }
    }

    pub(super) fn route_result(&mut self, routed: Result<(), String>, now: &Conditions) {
        self.route = if routed.is_ok() { RouteState::Held } else { RouteState::None };
        match &mut self.state {
            LifecycleState::AddingRoute(retry) => match routed {
                Ok(()) => {
                    self.state = LifecycleState::FetchingCredentials;
                    self.actions.push(Action::FetchCredentials);
                }
                Err(message) => {
                    retry.schedule(&self.timing, now);
                    // Whoever adds external routes does so for an SVID that is there, and must hear of it before.
                    self.report(Phase::SvidReady, PhaseReason::RouteMissing, message);
                }
            },
            LifecycleState::Releasing { .. } => self.release(),
            _ => {}
        }
    }
}
