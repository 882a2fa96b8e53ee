//! Failover between two instances that share an address. An instance that cannot serve new clients hands them to the
//! other, provided that the other can.

use std::sync::Arc;

use super::events::Action;
use super::{EndpointStateMachine, LifecycleState};

/// Appended to status messages while clients are handed over.
const HANDOVER_SUFFIX: &str = "; new clients go to the other instance";

/// The instance that accepts new clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailoverState {
    /// This instance has not served yet.
    Inactive,
    /// This instance serves clients and advertises that to the other.
    Serving,
    /// This instance cannot serve clients but keeps listening, because the other is not known to serve them either.
    Degraded,
    /// The other instance serves clients.
    HandedOver,
}

impl EndpointStateMachine {
    /// Returns the pending actions, adding a notification for the other instance if this one has started or stopped
    /// serving.
    pub(super) fn take_actions(&mut self) -> Vec<Action> {
        self.notify_other_instance();
        let mut actions = std::mem::take(&mut self.actions);
        for action in &mut actions {
            let Action::Report(phase, reason, message) = action else { continue };
            self.last_report = Some((*phase, *reason, message.clone()));
            if self.failover == FailoverState::HandedOver && !message.is_empty() {
                message.push_str(HANDOVER_SUFFIX);
            }
        }

        actions
    }

    fn notify_other_instance(&mut self) {
        let is_serving = matches!(&self.state, LifecycleState::Running(app) if app.is_serving());
        self.failover = match (is_serving, self.failover) {
            (true, FailoverState::Inactive | FailoverState::Degraded | FailoverState::HandedOver) => {
                FailoverState::Serving
            }
            (false, FailoverState::Serving) => FailoverState::Degraded,
            _ => return,
        };

        // Insert at the front, because an action with an immediate result must be last.
        self.actions.insert(0, Action::Advertise(is_serving));
    }

    /// Handles the other instance starting or ceasing to serve clients.
    pub(super) fn on_other_instance(&mut self, serves: bool) {
        if self.desired.stop.is_some() {
            return;
        }

        let action = match (self.failover, serves) {
            (FailoverState::Degraded, true) => Action::HandOver,
            (FailoverState::HandedOver, false) => Action::ResumeListening(Arc::clone(&self.desired.spec)),
            _ => return,
        };

        self.failover = if serves { FailoverState::HandedOver } else { FailoverState::Degraded };
        if let LifecycleState::Running(app) = &mut self.state {
            app.set_handed_over(serves);
        }

        self.actions.push(action);

        // Repeat the last report to add or remove the handover suffix.
        if let Some((phase, reason, message)) = self.last_report.clone() {
            self.report(phase, reason, message);
        }
    }
}
