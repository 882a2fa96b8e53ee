//! Who takes new callers while two instances share the address: one that cannot serve them leaves them to the other, if that one can.

use std::sync::Arc;

use super::events::Action;
use super::{LifecycleState, EndpointStateMachine};

/// What this instance says when it is not the one that takes them.
const HANDOVER_SUFFIX: &str = "; new callers come to the other instance";

/// Who takes new callers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailoverState {
    /// Nobody has been let in yet.
    Inactive,
    /// This instance, which serves them; the other one is told.
    Serving,
    /// This instance, which refuses them: as far as it knows, the other one cannot serve them either.
    Degraded,
    /// The other instance.
    HandedOver,
}

impl EndpointStateMachine {
    /// What there is to do, with a word to the other instance when callers begin or cease to be served here.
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
            (true, FailoverState::Inactive | FailoverState::Degraded | FailoverState::HandedOver) => FailoverState::Serving,
            (false, FailoverState::Serving) => FailoverState::Degraded,
            _ => return,
        };
        // First, because what is answered at once comes last.
        self.actions.insert(0, Action::Advertise(is_serving));
    }

    /// The other instance serves the callers, or does not any more.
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
        // Again, with or without the word about the other instance.
        if let Some((phase, reason, message)) = self.last_report.clone() {
            self.report(phase, reason, message);
        }
    }
}
