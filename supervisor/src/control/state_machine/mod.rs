//! The life of one endpoint, from its first order to DRAINED: events in, steps out. No input, no output, no clock of its own;
//! `lifecycle` does the steps and says what happened.
//!
//! ```text
//!  Opening -----------> Svid ---------> Route -------> Credentials -----> Following
//!  ports bound (no      the first       the addresses  first answers      SVID_READY: the app may call out (EgressOnly)
//!  listen), guest's     one comes       are local, or                     HEALTHY: the app answers, the bundle knows it
//!  acceptor opened        ^             SVID_READY says                   LISTENING, SERVING <-> UNHEALTHY: on READY only;
//!     ^                   |             route_missing                     |          an unhealthy app keeps its listeners, see `callers`
//!     |                   '----- the source takes the SVID back <---------'          everything open is cut
//!     |
//!     '-- Lost <--- the guest is lost. From the socket of its own pod it may come back; with a CID it is Gone for good.
//!
//!  drain: Draining (no new connections) --- open ones have ended, or are late ---> Closing
//!  cut:   ------------------------------------------------------------------------> Closing
//!
//!  Closing (the acceptor goes, everything open is cut) ---> Releasing (SVID, ports and route go) ---> Over: DRAINED
//! ```
//! Closing follows on every other state, Draining on Following alone: before that, nobody has anything to finish. The route goes last:
//! without it, open connections would hang instead of ending.

mod app;
mod callers;
mod ending;
mod events;
mod route;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use nova_model::Backend;
use tokio::time::Instant;

use self::app::Following;
use self::callers::Callers;
pub use self::events::{End, Event, Failure, Goal, Now, Sick, Step, Svid};
use self::route::Route;
use super::plane::Timing;
use super::why::{Phase, Why};
use crate::endpoint::Stage;

/// First and longest pause between looks at the number of open connections, doubled each time: nothing tells when it changes, and
/// thousands of endpoints may drain together for minutes.
const LOOK: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(160));

/// Shortest time that a lost guest stays suspended: one that comes and goes all the time pays for it with this pause.
const LOST_TIME: Duration = Duration::from_secs(1);

/// How far the endpoint is.
#[derive(Debug)]
enum At {
    New,
    Opening(Retry),
    /// Until it is late.
    Svid(Option<Instant>),
    Route(Retry),
    Credentials,
    Following(Following),
    /// Until it may be back.
    Lost(Option<Instant>),
    Gone,
    Draining {
        why: Why,
        until: Instant,
        look: Instant,
        pause: Duration,
    },
    Closing {
        why: Why,
        cut: usize,
        until: Instant,
        look: Instant,
    },
    Releasing {
        why: Why,
        cut: usize,
    },
    Over,
}

/// Something that is tried again, after a longer pause each time.
#[derive(Debug)]
struct Retry {
    delay: Duration,
    /// `None` while it is being tried.
    at: Option<Instant>,
}

impl Retry {
    fn begin(timing: &Timing) -> Self {
        Self { delay: timing.first_retry, at: None }
    }

    fn pause(&mut self, timing: &Timing, now: &Now) {
        self.at = Some(now.time + self.delay);
        self.delay = (self.delay * 2).min(timing.last_retry);
    }
}

/// The life of one endpoint.
#[derive(Debug)]
pub struct Life {
    timing: Timing,
    goal: Goal,
    /// The guest that the acceptor is for.
    backend: Backend,
    svid: Svid,
    route: Route,
    callers: Callers,
    at: At,
    /// The last report.
    told: Option<(Phase, Why, String)>,
    steps: Vec<Step>,
}

impl Life {
    /// Begins a life, and says what to do first.
    #[must_use]
    pub fn begin(goal: Goal, timing: Timing, now: &Now) -> (Self, Vec<Step>) {
        let (backend, svid) = (goal.order.guest.backend.clone(), Svid::Missing(String::new()));
        let mut life = Self {
            timing,
            goal: goal.clone(),
            backend,
            svid,
            route: Route::None,
            callers: Callers::Nobody,
            at: At::New,
            told: None,
            steps: Vec::new(),
        };
        let steps = life.take(Event::Goal(goal), now);
        (life, steps)
    }

    /// Takes an event, and says what to do, in this order.
    #[must_use]
    pub fn take(&mut self, event: Event, now: &Now) -> Vec<Step> {
        match event {
            Event::Goal(goal) => self.want(goal, now),
            Event::Svid(svid) => self.take_svid(svid, now),
            Event::Policy => self.look_at_app(),
            Event::Opened(opened) => self.opened(opened, now),
            Event::Routed(routed) => self.routed(routed, now),
            Event::Credentials => self.may_call_out(),
            Event::Checked { result, is_gone } => {
                if let At::Following(app) = &mut self.at {
                    self.steps.extend(app.checked(result, is_gone));
                }
            }
            Event::Released => self.released(),
            Event::Other(serves) => self.other_serves(serves),
            Event::Time => self.time_passed(now),
        }
        self.finish()
    }

    /// When [`Event::Time`] is due, if nothing else happens before.
    #[must_use]
    pub fn wakes(&self) -> Option<Instant> {
        match &self.at {
            At::Opening(retry) | At::Route(retry) => retry.at,
            At::Svid(until) | At::Lost(until) => *until,
            At::Following(app) => app.wakes(),
            At::Draining { look, .. } | At::Closing { look, .. } => Some(*look),
            At::New | At::Credentials | At::Gone | At::Releasing { .. } | At::Over => None,
        }
    }

    /// Whether nothing is held any more.
    #[must_use]
    pub fn is_over(&self) -> bool {
        matches!(self.at, At::Over)
    }

    fn want(&mut self, goal: Goal, now: &Now) {
        self.goal = goal;
        match (&self.at, self.goal.end) {
            (At::Draining { why, .. }, Some(End::Cut(_))) => {
                let why = *why;
                self.close(why, now);
            }
            (At::Draining { .. } | At::Closing { .. } | At::Releasing { .. } | At::Over, _) => {}
            (_, Some(end)) => self.end(end, now),
            (At::Gone, None) => {}
            (At::Lost(until), None) => {
                if until.is_none() {
                    self.take_back();
                }
            }
            (_, None) if self.goal.suspended => self.lose_guest(now),
            (At::New, None) => self.open(),
            (_, None) if self.backend != self.goal.order.guest.backend => {
                // Another guest is ordered, which is only allowed before anything was served.
                self.steps.extend([Step::StopAsking, Step::Stage(Stage::Waiting)]);
                self.open();
            }
            (_, None) => self.look_at_app(),
        }
    }

    /// Binds the ports and opens the guest's acceptor.
    fn open(&mut self) {
        if self.backend != self.goal.order.guest.backend {
            self.backend = self.goal.order.guest.backend.clone();
            self.steps.push(Step::CloseGuest);
        }
        self.report(Phase::Waiting, Why::WaitingForSvid, "ports and guest socket are being opened");
        self.at = At::Opening(Retry::begin(&self.timing));
        self.steps.push(Step::Open { order: Arc::clone(&self.goal.order), listen: false });
    }

    fn opened(&mut self, opened: Result<(), Failure>, now: &Now) {
        match &mut self.at {
            At::Opening(retry) => match opened {
                Ok(()) => {
                    self.at = At::Svid(Some(now.time + self.timing.svid_deadline));
                    self.steps.push(Step::FollowSvid);
                }
                Err(Failure { why, message }) => {
                    retry.pause(&self.timing, now);
                    self.report(Phase::Waiting, why, message);
                }
            },
            At::Following(app) => {
                let steps = app.opened(opened, &self.goal.order, &self.svid, now);
                self.steps.extend(steps);
            }
            _ => {}
        }
    }

    /// An SVID is in force as soon as the source has it. An old one serves until it expires; then handshakes fail until there is
    /// another.
    fn take_svid(&mut self, svid: Svid, now: &Now) {
        self.svid = svid;
        let is_revoked = matches!(self.svid, Svid::Revoked(_));
        match &self.at {
            At::Svid(_) => self.look_at_svid(now),
            At::Route(_) | At::Credentials | At::Following(_) if is_revoked => {
                // Whoever took the SVID back wants the workload to reach nobody, and to be reached by nobody.
                self.steps.extend([Step::StopAsking, Step::Stage(Stage::Waiting)]);
                self.at = At::Svid(Some(now.time + self.timing.svid_deadline));
                self.look_at_svid(now);
            }
            At::Draining { why, .. } if is_revoked => {
                let why = *why;
                self.close(why, now);
            }
            _ => {}
        }
    }

    fn look_at_svid(&mut self, now: &Now) {
        let At::Svid(until) = &mut self.at else { return };
        if matches!(self.svid, Svid::Ready { .. }) {
            return self.add_route();
        }
        if until.is_some_and(|until| until <= now.time) {
            *until = None;
        }
        let why = if until.is_none() { Why::SvidTimeout } else { Why::WaitingForSvid };
        let missing = self.svid.problem().unwrap_or_default().to_owned();
        self.report(Phase::Waiting, why, missing);
    }

    fn may_call_out(&mut self) {
        if !matches!(self.at, At::Credentials) {
            return;
        }
        self.steps.push(Step::Stage(Stage::EgressOnly));
        self.report(Phase::SvidReady, Why::Fine, "the app may call out");
        let (app, check) = Following::begin(&self.goal.order, &self.timing);
        self.at = At::Following(app);
        self.steps.push(check);
    }

    fn look_at_app(&mut self) {
        if let At::Following(app) = &mut self.at {
            self.steps.extend(app.look_again(&self.goal.order));
        }
    }

    /// Suspends the endpoint of a lost guest. Another guest may soon have its CID, so only a newer generation serves
    /// again. A hybrid socket lies in the folder of its pod: what comes over it with the boot token is the same guest.
    fn lose_guest(&mut self, now: &Now) {
        self.steps.extend([Step::StopAsking, Step::Stage(Stage::Waiting)]);
        if matches!(self.backend, Backend::Hybrid { .. }) {
            self.at = At::Lost(Some(now.time + LOST_TIME));
            self.steps.push(Step::AwaitGuest(true));
            let message = "the guest is lost; it serves again when its relay is back, or in a newer generation";
            self.report(Phase::Waiting, Why::PresenceLost, message);
        } else {
            self.at = At::Gone;
            self.steps.push(Step::CloseGuest);
            self.report(Phase::Waiting, Why::PresenceLost, "the guest is lost; a newer generation is needed");
        }
    }

    fn take_back(&mut self) {
        if !self.goal.suspended {
            self.steps.push(Step::AwaitGuest(false));
            self.open();
        }
    }

    fn time_passed(&mut self, now: &Now) {
        if self.wakes().is_none_or(|due| now.time < due) {
            return;
        }
        match &mut self.at {
            At::Opening(retry) => {
                retry.at = None;
                self.steps.push(Step::Open { order: Arc::clone(&self.goal.order), listen: false });
            }
            At::Route(retry) => {
                retry.at = None;
                self.ask_for_route();
            }
            At::Svid(_) => self.look_at_svid(now),
            At::Lost(until) => {
                *until = None;
                self.take_back();
            }
            At::Following(app) => self.steps.push(app.check(&self.goal.order)),
            At::Draining { why, until, look, pause } => {
                let (why, until) = (*why, *until);
                *look = (now.time + *pause).min(until);
                *pause = (*pause * 2).min(LOOK.1);
                self.look_at_open(why, until, now);
            }
            At::Closing { why, cut, until, look } => {
                *look = now.time + LOOK.0;
                if now.is_quiet || now.time >= *until {
                    self.at = At::Releasing { why: *why, cut: *cut };
                    self.steps.push(Step::GiveBack);
                    self.release();
                }
            }
            At::New | At::Credentials | At::Gone | At::Releasing { .. } | At::Over => {}
        }
    }

    fn report(&mut self, phase: Phase, why: Why, message: impl Into<String>) {
        self.steps.push(Step::Report(phase, why, message.into()));
    }
}
