//! Who takes new callers while two instances share the address: one that cannot serve them leaves them to the other, if that one can.

use std::sync::Arc;

use super::events::Step;
use super::{At, Life};

/// What this instance says when it is not the one that takes them.
const ELSEWHERE: &str = "; new callers come to the other instance";

/// Who takes new callers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Callers {
    /// Nobody has been let in yet.
    Nobody,
    /// This instance, which serves them; the other one is told.
    Here,
    /// This instance, which refuses them: as far as it knows, the other one cannot serve them either.
    InVain,
    /// The other instance.
    There,
}

impl Life {
    /// What there is to do, with a word to the other instance when callers begin or cease to be served here.
    pub(super) fn finish(&mut self) -> Vec<Step> {
        self.tell_other();
        let mut steps = std::mem::take(&mut self.steps);
        for step in &mut steps {
            let Step::Report(phase, why, message) = step else { continue };
            self.told = Some((*phase, *why, message.clone()));
            if self.callers == Callers::There && !message.is_empty() {
                message.push_str(ELSEWHERE);
            }
        }
        steps
    }

    fn tell_other(&mut self) {
        let is_served = matches!(&self.at, At::Following(app) if app.is_well());
        self.callers = match (is_served, self.callers) {
            (true, Callers::Nobody | Callers::InVain | Callers::There) => Callers::Here,
            (false, Callers::Here) => Callers::InVain,
            _ => return,
        };
        // First, because what is answered at once comes last.
        self.steps.insert(0, Step::Share(is_served));
    }

    /// The other instance serves the callers, or does not any more.
    pub(super) fn other_serves(&mut self, serves: bool) {
        if self.goal.end.is_some() {
            return;
        }
        let step = match (self.callers, serves) {
            (Callers::InVain, true) => Step::LeaveCallers,
            (Callers::There, false) => Step::TakeCallers(Arc::clone(&self.goal.order)),
            _ => return,
        };
        self.callers = if serves { Callers::There } else { Callers::InVain };
        if let At::Following(app) = &mut self.at {
            app.leave_callers(serves);
        }
        self.steps.push(step);
        // Again, with or without the word about the other instance.
        if let Some((phase, why, message)) = self.told.clone() {
            self.report(phase, why, message);
        }
    }
}
