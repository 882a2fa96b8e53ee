//! The route to the endpoint's addresses: who has it, and when it is asked for.

use super::events::{Now, Step};
use super::{At, Life, Retry};
use crate::control::why::{Phase, Why};

/// Whose the route is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    None,
    /// Asked for, and not answered.
    Asked,
    Ours,
}

impl Life {
    /// Adds the route to the endpoint's addresses, or waits until somebody else has.
    pub(super) fn add_route(&mut self) {
        self.at = At::Route(Retry::begin(&self.timing));
        self.ask_for_route();
    }

    pub(super) fn ask_for_route(&mut self) {
        // The answer to an earlier question is as good.
        if self.route != Route::Asked {
            self.route = Route::Asked;
            self.steps.push(Step::AddRoute);
        }
    }

    pub(super) fn routed(&mut self, routed: Result<(), String>, now: &Now) {
        self.route = if routed.is_ok() { Route::Ours } else { Route::None };
        match &mut self.at {
            At::Route(retry) => match routed {
                Ok(()) => {
                    self.at = At::Credentials;
                    self.steps.push(Step::AskCredentials);
                }
                Err(message) => {
                    retry.pause(&self.timing, now);
                    // Whoever adds external routes does so for an SVID that is there, and must hear of it before.
                    self.report(Phase::SvidReady, Why::RouteMissing, message);
                }
            },
            At::Releasing { .. } => self.release(),
            _ => {}
        }
    }
}
