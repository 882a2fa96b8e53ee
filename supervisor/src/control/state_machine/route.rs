//! Acquires the route to the endpoint's addresses.

use super::events::{Action, Conditions};
use super::{EndpointStateMachine, LifecycleState, Retry};
use crate::control::phase::{Phase, PhaseReason};
use crate::net::routes::RouteError;

/// Whether this endpoint holds its route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RouteState {
    None,
    /// A request is in flight.
    Requested,
    Held,
}

impl EndpointStateMachine {
    /// Adds the route to the endpoint's addresses or, with external routes, waits for it to appear.
    pub(super) fn add_route(&mut self) {
        self.state = LifecycleState::AddingRoute(Retry::new(&self.timing));
        self.request_route();
    }

    pub(super) fn request_route(&mut self) {
        // A request that is already in flight will do.
        if self.route != RouteState::Requested {
            self.route = RouteState::Requested;
            self.actions.push(Action::AddRoute);
        }
    }

    pub(super) fn route_result(&mut self, routed: Result<(), RouteError>, now: &Conditions) {
        self.route = if routed.is_ok() { RouteState::Held } else { RouteState::None };
        match &mut self.state {
            LifecycleState::AddingRoute(retry) => match routed {
                Ok(()) => {
                    self.state = LifecycleState::FetchingCredentials;
                    self.actions.push(Action::FetchCredentials);
                }
                Err(error) => {
                    retry.schedule(&self.timing, now);
                    // Report SVID_READY, because an external route manager waits for it before adding the route.
                    self.report(Phase::SvidReady, PhaseReason::RouteMissing, error.to_string());
                }
            },
            LifecycleState::Releasing { .. } => self.release(),
            _ => {}
        }
    }
}
