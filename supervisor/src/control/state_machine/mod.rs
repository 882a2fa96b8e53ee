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

use self::app::AppMonitor;
use self::callers::FailoverState;
pub use self::events::{StopMode, Event, OpenError, DesiredState, Conditions, CheckFailure, Action, SvidStatus};
use self::route::RouteState;
use super::plane::Timing;
use super::why::{Phase, PhaseReason};
use crate::endpoint::EndpointStage;

/// First and longest pause between looks at the number of open connections, doubled each time: nothing tells when it changes, and
/// thousands of endpoints may drain together for minutes.
const DRAIN_POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(160));

/// Shortest time that a lost guest stays suspended: one that comes and goes all the time pays for it with this pause.
const MIN_SUSPEND_TIME: Duration = Duration::from_secs(1);

/// How far the endpoint is.
#[derive(Debug)]
enum LifecycleState {
    New,
    Opening(Retry),
    /// Until it is late.
    AwaitingSvid(Option<Instant>),
    AddingRoute(Retry),
    FetchingCredentials,
    Running(AppMonitor),
    /// Until it may be back.
    Suspended(Option<Instant>),
    Gone,
    Draining {
        reason: PhaseReason,
        deadline: Instant,
        next_poll: Instant,
        poll_interval: Duration,
    },
    Closing {
        reason: PhaseReason,
        aborted: usize,
        deadline: Instant,
        next_poll: Instant,
    },
    Releasing {
        reason: PhaseReason,
        aborted: usize,
    },
    Terminated,
}

/// Something that is tried again, after a longer pause each time.
#[derive(Debug)]
struct Retry {
    delay: Duration,
    /// `None` while it is being tried.
    next_attempt: Option<Instant>,
}

impl Retry {
    fn new(timing: &Timing) -> Self {
        Self { delay: timing.min_retry_delay, next_attempt: None }
    }

    fn schedule(&mut self, timing: &Timing, now: &Conditions) {
        self.next_attempt = Some(now.time + self.delay);
        self.delay = (self.delay * 2).min(timing.max_retry_delay);
    }
}

/// The life of one endpoint.
#[derive(Debug)]
pub struct EndpointStateMachine {
    timing: Timing,
    desired: DesiredState,
    /// The guest that the acceptor is for.
    backend: Backend,
    svid: SvidStatus,
    route: RouteState,
    failover: FailoverState,
    state: LifecycleState,
    /// The last report.
    last_report: Option<(Phase, PhaseReason, String)>,
    actions: Vec<Action>,
}

impl EndpointStateMachine {
    /// Begins a life, and says what to do first.
    #[must_use]
    pub fn new(desired: DesiredState, timing: Timing, now: &Conditions) -> (Self, Vec<Action>) {
        let (backend, svid) = (desired.spec.guest.backend.clone(), SvidStatus::Missing(String::new()));
        let mut machine = Self {
            timing,
            desired: desired.clone(),
            backend,
            svid,
            route: RouteState::None,
            failover: FailoverState::Inactive,
            state: LifecycleState::New,
            last_report: None,
            actions: Vec::new(),
        };
        let actions = machine.handle(Event::Desired(desired), now);
        (machine, actions)
    }

    /// Takes an event, and says what to do, in this order.
    #[must_use]
    pub fn handle(&mut self, event: Event, now: &Conditions) -> Vec<Action> {
        match event {
            Event::Desired(desired) => self.on_desired_state(desired, now),
            Event::Svid(svid) => self.on_svid(svid, now),
            Event::Policy => self.reconcile_app(),
            Event::Opened(result) => self.open_result(result, now),
            Event::Routed(result) => self.route_result(result, now),
            Event::CredentialsFetched => self.enable_egress(),
            Event::Checked { result, is_gone } => {
                if let LifecycleState::Running(app) = &mut self.state {
                    self.actions.extend(app.on_checked(result, is_gone));
                }
            }
            Event::Released => self.on_released(),
            Event::OtherInstance(serves) => self.on_other_instance(serves),
            Event::Timeout => self.on_timeout(now),
        }
        self.take_actions()
    }

    /// When [`Event::Time`] is due, if nothing else happens before.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Instant> {
        match &self.state {
            LifecycleState::Opening(retry) | LifecycleState::AddingRoute(retry) => retry.next_attempt,
            LifecycleState::AwaitingSvid(deadline) | LifecycleState::Suspended(deadline) => *deadline,
            LifecycleState::Running(app) => app.next_timeout(),
            LifecycleState::Draining { next_poll, .. } | LifecycleState::Closing { next_poll, .. } => Some(*next_poll),
            LifecycleState::New | LifecycleState::FetchingCredentials | LifecycleState::Gone | LifecycleState::Releasing { .. } | LifecycleState::Terminated => None,
        }
    }

    /// Whether nothing is held any more.
    #[must_use]
    pub fn is_terminated(&self) -> bool {
        matches!(self.state, LifecycleState::Terminated)
    }

    fn on_desired_state(&mut self, desired: DesiredState, now: &Conditions) {
        self.desired = desired;
        match (&self.state, self.desired.stop) {
            (LifecycleState::Draining { reason, .. }, Some(StopMode::Abort(_))) => {
                let reason = *reason;
                self.close(reason, now);
            }
            (LifecycleState::Draining { .. } | LifecycleState::Closing { .. } | LifecycleState::Releasing { .. } | LifecycleState::Terminated, _) => {}
            (_, Some(end)) => self.termination(end, now),
            (LifecycleState::Gone, None) => {}
            (LifecycleState::Suspended(deadline), None) => {
                if deadline.is_none() {
                    self.resume();
                }
            }
            (_, None) if self.desired.suspended => self.on_guest_lost(now),
            (LifecycleState::New, None) => self.open(),
            (_, None) if self.backend != self.desired.spec.guest.backend => {
                // Another guest is ordered, which is only allowed before anything was served.
                self.actions.extend([Action::CancelPending, Action::Stage(EndpointStage::Waiting)]);
                self.open();
            }
            (_, None) => self.reconcile_app(),
        }
    }

    /// Binds the ports and opens the guest's acceptor.
    fn open(&mut self) {
        if self.backend != self.desired.spec.guest.backend {
            self.backend = self.desired.spec.guest.backend.clone();
            self.actions.push(Action::CloseGuest);
        }
        self.report(Phase::Waiting, PhaseReason::WaitingForSvid, "ports and guest socket are being opened");
        self.state = LifecycleState::Opening(Retry::new(&self.timing));
        self.actions.push(Action::Open { spec: Arc::clone(&self.desired.spec), listen: false });
    }

    fn open_result(&mut self, opened: Result<(), OpenError>, now: &Conditions) {
        match &mut self.state {
            LifecycleState::Opening(retry) => match opened {
                Ok(()) => {
                    self.state = LifecycleState::AwaitingSvid(Some(now.time + self.timing.svid_timeout));
                    self.actions.push(Action::WatchSvid);
                }
                Err(OpenError { reason, message }) => {
                    retry.schedule(&self.timing, now);
                    self.report(Phase::Waiting, reason, message);
                }
            },
            LifecycleState::Running(app) => {
                let actions = app.on_opened(opened, &self.desired.spec, &self.svid, now);
                self.actions.extend(actions);
            }
            _ => {}
        }
    }

    /// An SVID is in force as soon as the source has it. An old one serves until it expires; then handshakes fail until there is
    /// another.
    fn on_svid(&mut self, svid: SvidStatus, now: &Conditions) {
        self.svid = svid;
        let is_revoked = matches!(self.svid, SvidStatus::Revoked(_));
        match &self.state {
            LifecycleState::AwaitingSvid(_) => self.check_svid(now),
            LifecycleState::AddingRoute(_) | LifecycleState::FetchingCredentials | LifecycleState::Running(_) if is_revoked => {
                // Whoever took the SVID back wants the workload to reach nobody, and to be reached by nobody.
                self.actions.extend([Action::CancelPending, Action::Stage(EndpointStage::Waiting)]);
                self.state = LifecycleState::AwaitingSvid(Some(now.time + self.timing.svid_timeout));
                self.check_svid(now);
            }
            LifecycleState::Draining { reason, .. } if is_revoked => {
                let reason = *reason;
                self.close(reason, now);
            }
            _ => {}
        }
    }

    fn check_svid(&mut self, now: &Conditions) {
        let LifecycleState::AwaitingSvid(deadline) = &mut self.state else { return };
        if matches!(self.svid, SvidStatus::Ready { .. }) {
            return self.add_route();
        }
        if deadline.is_some_and(|deadline| deadline <= now.time) {
            *deadline = None;
        }
        let reason = if deadline.is_none() { PhaseReason::SvidTimeout } else { PhaseReason::WaitingForSvid };
        let message = self.svid.error().unwrap_or_default().to_owned();
        self.report(Phase::Waiting, reason, message);
    }

    fn enable_egress(&mut self) {
        if !matches!(self.state, LifecycleState::FetchingCredentials) {
            return;
        }
        self.actions.push(Action::Stage(EndpointStage::EgressOnly));
        self.report(Phase::SvidReady, PhaseReason::Normal, "the app may call out");
        let (app, check) = AppMonitor::new(&self.desired.spec, &self.timing);
        self.state = LifecycleState::Running(app);
        self.actions.push(check);
    }

    fn reconcile_app(&mut self) {
        if let LifecycleState::Running(app) = &mut self.state {
            self.actions.extend(app.recheck(&self.desired.spec));
        }
    }

    /// Suspends the endpoint of a lost guest. Another guest may soon have its CID, so only a newer generation serves
    /// again. A hybrid socket lies in the folder of its pod: what comes over it with the boot token is the same guest.
    fn on_guest_lost(&mut self, now: &Conditions) {
        self.actions.extend([Action::CancelPending, Action::Stage(EndpointStage::Waiting)]);
        if matches!(self.backend, Backend::Hybrid { .. }) {
            self.state = LifecycleState::Suspended(Some(now.time + MIN_SUSPEND_TIME));
            self.actions.push(Action::AwaitGuest(true));
            let message = "the guest is lost; it serves again when its relay is back, or in a newer generation";
            self.report(Phase::Waiting, PhaseReason::PresenceLost, message);
        } else {
            self.state = LifecycleState::Gone;
            self.actions.push(Action::CloseGuest);
            self.report(Phase::Waiting, PhaseReason::PresenceLost, "the guest is lost; a newer generation is needed");
        }
    }

    fn resume(&mut self) {
        if !self.desired.suspended {
            self.actions.push(Action::AwaitGuest(false));
            self.open();
        }
    }

    fn on_timeout(&mut self, now: &Conditions) {
        if self.next_timeout().is_none_or(|due| now.time < due) {
            return;
        }
        match &mut self.state {
            LifecycleState::Opening(retry) => {
                retry.next_attempt = None;
                self.actions.push(Action::Open { spec: Arc::clone(&self.desired.spec), listen: false });
            }
            LifecycleState::AddingRoute(retry) => {
                retry.next_attempt = None;
                self.request_route();
            }
            LifecycleState::AwaitingSvid(_) => self.check_svid(now),
            LifecycleState::Suspended(deadline) => {
                *deadline = None;
                self.resume();
            }
            LifecycleState::Running(app) => self.actions.push(app.check(&self.desired.spec)),
            LifecycleState::Draining { reason, deadline, next_poll, poll_interval } => {
                let (reason, deadline) = (*reason, *deadline);
                *next_poll = (now.time + *poll_interval).min(deadline);
                *poll_interval = (*poll_interval * 2).min(DRAIN_POLL_INTERVAL.1);
                self.poll_drain(reason, deadline, now);
            }
            LifecycleState::Closing { reason, aborted, deadline, next_poll } => {
                *next_poll = now.time + DRAIN_POLL_INTERVAL.0;
                if now.is_idle || now.time >= *deadline {
                    self.state = LifecycleState::Releasing { reason: *reason, aborted: *aborted };
                    self.actions.push(Action::ReleaseResources);
                    self.release();
                }
            }
            LifecycleState::New | LifecycleState::FetchingCredentials | LifecycleState::Gone | LifecycleState::Releasing { .. } | LifecycleState::Terminated => {}
        }
    }

    fn report(&mut self, phase: Phase, reason: PhaseReason, message: impl Into<String>) {
        self.actions.push(Action::Report(phase, reason, message.into()));
    }
}
