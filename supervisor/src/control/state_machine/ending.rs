//! How a life ends: what is open finishes or is cut, then everything is given back.

use std::time::Duration;

use nova_model::Backend;
use tokio::time::Instant;

use super::events::{End, Now, Step};
use super::{At, LOOK, Life, Route};
use crate::control::why::{Phase, Why};
use crate::endpoint::Stage;

/// So long before a stop would cut its calls, an app on the node is left to whoever comes next. At most half of the drain: what is open may
/// need more calls to finish.
const LAST_CALLS: Duration = Duration::from_secs(2);

impl Life {
    pub(super) fn end(&mut self, end: End, now: &Now) {
        self.steps.push(Step::StopAsking);
        match end {
            // Only who may call out has something to finish. To all others a drain would open the way out: without an SVID, or after it
            // was taken back.
            End::Drain(why) if matches!(self.at, At::Following(_)) => {
                self.steps.push(Step::Stage(Stage::Draining));
                let until = now.time + self.goal.order.drain_timeout;
                // The first look is at once, but not before the data plane has seen the stage.
                self.at = At::Draining { why, until, look: now.time, pause: LOOK.0 };
                self.report(Phase::Draining, why, "open connections may finish");
            }
            End::Drain(why) => {
                self.report(Phase::Draining, why, "nothing is served, so nothing has to finish");
                self.close(why, now);
            }
            End::Cut(why) => self.close(why, now),
        }
    }

    /// Closes when nothing is open any more, or the time is over.
    pub(super) fn look_at_open(&mut self, why: Why, until: Instant, now: &Now) {
        if now.is_quiet {
            self.close(why, now);
        } else if now.time >= until {
            self.close(Why::DrainTimeout, now);
        } else if why == Why::Shutdown
            && matches!(self.backend, Backend::Uds { .. })
            && until - now.time <= LAST_CALLS.min(self.goal.order.drain_timeout / 2)
        {
            // The broker keeps the sockets, so calls wait there for the next process.
            self.steps.push(Step::CloseGuest);
        }
    }

    /// Cuts everything that is still open.
    pub(super) fn close(&mut self, why: Why, now: &Now) {
        // From here on the guest can open no connection.
        self.steps.extend([Step::Stage(Stage::Closed), Step::CloseGuest]);
        let until = now.time + self.timing.cut_deadline;
        self.at = At::Closing { why, cut: now.open, until, look: now.time };
    }

    pub(super) fn release(&mut self) {
        let At::Releasing { why, cut } = self.at else { return };
        match self.route {
            // Released when it is there: it would stay for ever otherwise.
            Route::Asked => {}
            Route::Ours => self.steps.push(Step::ReleaseRoute),
            Route::None => {
                self.at = At::Over;
                self.steps.push(Step::Drained(why, cut));
            }
        }
    }

    pub(super) fn released(&mut self) {
        self.route = Route::None;
        self.release();
    }
}
