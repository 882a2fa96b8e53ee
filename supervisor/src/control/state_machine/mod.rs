//! Sans-io state machine for one endpoint, from its first spec to DRAINED. It consumes events and returns actions. The
//! driver executes the actions and supplies the results and the time.
//!
//! ```text
//!  .-> Opening        bind ports (without listening), open the guest acceptor
//!  |      v
//!  |   AwaitingSvid <-- SVID revoked in any later state; connections are aborted
//!  |      v
//!  |   AddingRoute    make the addresses local, else SVID_READY with route_missing
//!  |      v
//!  |   FetchingCredentials
//!  |      v
//!  |   Running        SVID_READY: the app may make outbound calls (EgressOnly)
//!  |                  HEALTHY: the app responds and is in the policy bundle
//!  |                  LISTENING, SERVING <-> UNHEALTHY: only if the spec is READY
//!  |
//!  '-- Suspended <-- guest lost (hybrid vsock), until its relay reconnects
//!      Gone      <-- guest lost (CID), permanently
//!
//!  drain: Running --> Draining -- connections finished, or timeout --> Closing
//!  abort: any state -------------------------------------------------> Closing
//!
//!  Closing --> Releasing --> Terminated (DRAINED)
//! ```
//!
//! A node agent may add the route only after HEALTHY. An endpoint that lacks the agent's route therefore proceeds to
//! `Running`, where its app is checked, but it carries no traffic until the route appears.
//!
//! An unhealthy app keeps its listeners unless the other instance can serve its clients (see `failover`). `Draining` is
//! entered only from `Running`, since no earlier state has connections. `Closing` closes the acceptor and aborts all
//! connections, and `Releasing` gives up the SVID, ports and route. The route is removed last, because without it open
//! connections would hang instead of closing.

mod app;
mod events;
mod failover;
mod shutdown;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use nova_model::Backend;
use nova_proto::phase::{Phase, PhaseReason};
use tokio::time::Instant;

use self::app::AppMonitor;
pub(crate) use self::events::{
    Action, Conditions, DesiredState, Event, OpenError, PortCheckError, StopMode, SvidStatus,
};
use self::failover::FailoverState;
use super::plane::Timing;
use crate::endpoint::EndpointStage;
use crate::net::routes::RouteError;

/// Initial and maximum interval for polling the connection count, which has no change notification. The interval
/// doubles each time, because thousands of endpoints may drain at once for minutes.
const DRAIN_POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(160));

/// Minimum time that a lost guest stays suspended, which rate-limits a flapping guest.
const MIN_SUSPEND_TIME: Duration = Duration::from_secs(1);

#[derive(Debug)]
enum LifecycleState {
    New,
    Opening(Retry),
    /// Holds the deadline for the first SVID, or `None` once it has passed.
    AwaitingSvid(Option<Instant>),
    AddingRoute(Retry),
    FetchingCredentials,
    Running(AppMonitor),
    /// Holds the earliest time to resume, or `None` once it has passed.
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

/// Whether this endpoint holds its route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RouteState {
    None,
    Requested,
    Held,
}

/// A route that the node agent has yet to add.
#[derive(Debug)]
struct AwaitedRoute {
    retry: Retry,
    /// The result of the last lookup, with its remedy.
    message: String,
}

/// Exponential backoff state for a retried action.
#[derive(Debug, Clone, Copy)]
struct Retry {
    delay: Duration,
    /// Time of the next attempt, or `None` while one is in progress.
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

#[derive(Debug)]
pub(crate) struct EndpointStateMachine {
    timing: Timing,
    desired: DesiredState,
    /// The backend for which the guest acceptor was opened.
    backend: Backend,
    svid: SvidStatus,
    route: RouteState,
    awaited_route: Option<AwaitedRoute>,
    failover: FailoverState,
    state: LifecycleState,
    last_report: Option<(Phase, PhaseReason, String)>,
    actions: Vec<Action>,
}

impl EndpointStateMachine {
    /// Creates the state machine and returns it with its initial actions.
    pub(crate) fn new(desired: DesiredState, timing: Timing, now: &Conditions) -> (Self, Vec<Action>) {
        let backend = desired.spec.guest.backend.clone();
        let svid = SvidStatus::Missing(String::new());
        let mut machine = Self {
            timing,
            desired: desired.clone(),
            backend,
            svid,
            route: RouteState::None,
            awaited_route: None,
            failover: FailoverState::Inactive,
            state: LifecycleState::New,
            last_report: None,
            actions: Vec::new(),
        };

        let actions = machine.handle(Event::Desired(desired), now);
        (machine, actions)
    }

    /// Handles an event and returns the actions to execute, in order.
    pub(crate) fn handle(&mut self, event: Event, now: &Conditions) -> Vec<Action> {
        match event {
            Event::Desired(desired) => self.on_desired_state(desired, now),
            Event::Svid(svid) => self.on_svid(svid, now),
            Event::Policy => self.reconcile_app(),
            Event::Opened(result) => self.open_result(result, now),
            Event::Routed(result) => self.route_result(result, now),
            Event::CredentialsFetched => self.start_running(),
            Event::Checked { result, is_gone } => {
                if let LifecycleState::Running(app) = &mut self.state {
                    self.actions.extend(app.on_checked(result, is_gone));
                }
            }
            Event::GuestConnected => {
                if let LifecycleState::Running(app) = &mut self.state {
                    self.actions.extend(app.on_guest_connected(&self.desired.spec, &self.timing));
                }
            }
            Event::Released => self.on_released(),
            Event::OtherInstance(serves) => self.on_other_instance(serves),
            Event::Timeout => self.on_timeout(now),
        }
        self.take_actions()
    }

    /// Returns when the next timer event is due, if any.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        match &self.state {
            LifecycleState::Opening(retry) | LifecycleState::AddingRoute(retry) => retry.next_attempt,
            LifecycleState::AwaitingSvid(deadline) | LifecycleState::Suspended(deadline) => *deadline,
            LifecycleState::Running(app) => {
                let next_lookup = self.awaited_route.as_ref().and_then(|route| route.retry.next_attempt);
                app.next_timeout().into_iter().chain(next_lookup).min()
            }
            LifecycleState::Draining { next_poll, .. } | LifecycleState::Closing { next_poll, .. } => Some(*next_poll),
            LifecycleState::New
            | LifecycleState::FetchingCredentials
            | LifecycleState::Gone
            | LifecycleState::Releasing { .. }
            | LifecycleState::Terminated => None,
        }
    }

    /// Returns whether the endpoint has released all of its resources.
    pub(crate) fn is_terminated(&self) -> bool {
        matches!(self.state, LifecycleState::Terminated)
    }

    fn on_desired_state(&mut self, desired: DesiredState, now: &Conditions) {
        self.desired = desired;
        match (&self.state, self.desired.stop) {
            (&LifecycleState::Draining { reason, .. }, Some(StopMode::Abort(_))) => self.close(reason, now),
            (
                LifecycleState::Draining { .. }
                | LifecycleState::Closing { .. }
                | LifecycleState::Releasing { .. }
                | LifecycleState::Terminated,
                _,
            ) => {}
            (_, Some(end)) => self.termination(end, now),
            (LifecycleState::Gone | LifecycleState::Suspended(Some(_)), None) => {}
            (LifecycleState::Suspended(None), None) => self.resume(),
            (_, None) if self.desired.suspended => self.on_guest_lost(now),
            (LifecycleState::New, None) => self.open(),
            (_, None) if self.backend != self.desired.spec.guest.backend => {
                // The backend has changed, which is allowed only before the endpoint first serves.
                self.actions.extend([Action::CancelPending, Action::Stage(EndpointStage::Waiting)]);
                self.open();
            }
            // READY usually follows the route. The result of the lookup rechecks the app.
            (LifecycleState::Running(_), None) if self.awaited_route.is_some() => self.request_route(),
            (_, None) => self.reconcile_app(),
        }
    }

    /// Binds the ports and opens the guest's acceptor.
    fn open(&mut self) {
        if self.backend != self.desired.spec.guest.backend {
            self.backend = self.desired.spec.guest.backend.clone();
            self.actions.push(Action::CloseGuest);
        }
        self.report(Phase::Waiting, PhaseReason::WaitingForSvid, "opening ports and guest socket");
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
                let route_error = self.awaited_route.as_ref().map(|route| route.message.as_str());
                let actions = app.on_opened(opened, &self.desired.spec, &self.svid, route_error, now);
                self.actions.extend(actions);
            }
            _ => {}
        }
    }

    /// Handles an update from the identity source. A new SVID takes effect immediately. Otherwise the old one is used
    /// until it expires, after which handshakes fail.
    fn on_svid(&mut self, svid: SvidStatus, now: &Conditions) {
        self.svid = svid;
        let is_revoked = matches!(self.svid, SvidStatus::Revoked(_));
        match &self.state {
            LifecycleState::AwaitingSvid(_) => self.check_svid(now),
            LifecycleState::AddingRoute(_) | LifecycleState::FetchingCredentials | LifecycleState::Running(_)
                if is_revoked =>
            {
                // Revocation must cut the workload off in both directions.
                self.actions.extend([Action::CancelPending, Action::Stage(EndpointStage::Waiting)]);
                self.state = LifecycleState::AwaitingSvid(Some(now.time + self.timing.svid_timeout));
                self.check_svid(now);
            }
            &LifecycleState::Draining { reason, .. } if is_revoked => self.close(reason, now),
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

    /// Adds the route to the endpoint's addresses or, with external routes, waits for it to appear.
    fn add_route(&mut self) {
        self.awaited_route = None;
        self.state = LifecycleState::AddingRoute(Retry::new(&self.timing));
        self.request_route();
    }

    fn request_route(&mut self) {
        if let Some(route) = &mut self.awaited_route {
            route.retry.next_attempt = None;
        }

        // A request that is already in flight will do.
        if self.route != RouteState::Requested {
            self.route = RouteState::Requested;
            self.actions.push(Action::AddRoute);
        }
    }

    fn route_result(&mut self, routed: Result<(), RouteError>, now: &Conditions) {
        self.route = if routed.is_ok() { RouteState::Held } else { RouteState::None };
        match &mut self.state {
            LifecycleState::AddingRoute(retry) => match routed {
                Ok(()) => self.fetch_credentials(),
                Err(error) => {
                    retry.schedule(&self.timing, now);
                    let retry = *retry;

                    // Report SVID_READY, because the node agent may wait for it before adding the route.
                    self.report(Phase::SvidReady, PhaseReason::RouteMissing, error.to_string());
                    if matches!(error, RouteError::Missing(_)) {
                        self.awaited_route = Some(AwaitedRoute { retry, message: error.to_string() });
                        self.fetch_credentials();
                    }
                }
            },
            LifecycleState::Running(_) => self.awaited_route_result(routed, now),
            LifecycleState::Releasing { .. } => self.release(),
            _ => {}
        }
    }

    fn awaited_route_result(&mut self, routed: Result<(), RouteError>, now: &Conditions) {
        let Some(route) = &mut self.awaited_route else { return };
        match routed {
            Ok(()) => {
                self.awaited_route = None;
                self.actions.push(Action::Stage(EndpointStage::EgressOnly));
            }
            Err(error) => {
                route.retry.schedule(&self.timing, now);
                route.message = error.to_string();
            }
        }

        self.reconcile_app();
    }

    fn fetch_credentials(&mut self) {
        self.state = LifecycleState::FetchingCredentials;
        self.actions.push(Action::FetchCredentials);
    }

    fn start_running(&mut self) {
        if !matches!(self.state, LifecycleState::FetchingCredentials) {
            return;
        }

        if self.awaited_route.is_none() {
            self.actions.push(Action::Stage(EndpointStage::EgressOnly));
            self.report(Phase::SvidReady, PhaseReason::Normal, "the app can make outbound calls");
        }

        let (app, check) = AppMonitor::new(&self.desired.spec, &self.timing);
        self.state = LifecycleState::Running(app);
        self.actions.push(check);
    }

    fn reconcile_app(&mut self) {
        if let LifecycleState::Running(app) = &mut self.state {
            self.actions.extend(app.recheck(&self.desired.spec));
        }
    }

    /// Suspends the endpoint after its guest is lost.
    ///
    /// A CID may soon be reused by another guest, so only a newer generation can serve again. A Unix socket is in the
    /// pod's own directory, so a connection on it that presents the boot token is from the same guest.
    fn on_guest_lost(&mut self, now: &Conditions) {
        self.actions.extend([Action::CancelPending, Action::Stage(EndpointStage::Waiting)]);
        if matches!(self.backend, Backend::Hybrid { .. } | Backend::Direct { .. }) {
            self.state = LifecycleState::Suspended(Some(now.time + MIN_SUSPEND_TIME));
            self.actions.push(Action::AwaitGuest(true));
            let message = "guest lost; waiting for its relay to reconnect or for a newer generation";
            self.report(Phase::Waiting, PhaseReason::PresenceLost, message);
        } else {
            self.state = LifecycleState::Gone;
            self.actions.push(Action::CloseGuest);
            self.report(Phase::Waiting, PhaseReason::PresenceLost, "guest lost; a newer generation is required");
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
            LifecycleState::Running(app) if app.next_timeout().is_some_and(|due| due <= now.time) => {
                self.actions.push(app.check(&self.desired.spec));
            }
            LifecycleState::Running(_) => self.request_route(),
            LifecycleState::Draining { reason, deadline, next_poll, poll_interval } => {
                let reason = *reason;
                let deadline = *deadline;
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
            LifecycleState::New
            | LifecycleState::FetchingCredentials
            | LifecycleState::Gone
            | LifecycleState::Releasing { .. }
            | LifecycleState::Terminated => {}
        }
    }

    fn report(&mut self, phase: Phase, reason: PhaseReason, message: impl Into<String>) {
        self.actions.push(Action::Report(phase, reason, message.into()));
    }
}
