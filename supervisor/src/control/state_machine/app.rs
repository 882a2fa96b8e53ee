//! What the checks say of an app, and when it may be called: novalet, app and policy must all say so.

use std::sync::Arc;
use std::time::Duration;

use nova_model::{HealthCheck, HealthPlan, PortTarget};
use tokio::time::Instant;

use super::events::{OpenError, Conditions, CheckFailure, Action, SvidStatus};
use crate::control::plane::Timing;
use crate::control::why::{Phase, PhaseReason};
use crate::endpoint::{EndpointSpec, EndpointStage};
use crate::reason::Reason;

/// As long as an app has not been asked, it counts as one that cannot be reached.
const NOT_CHECKED: CheckFailure = CheckFailure { port: 0, reason: Reason::GuestUnreachable, others_healthy: false, remedy: "" };

/// Follows an app from check to check.
#[derive(Debug)]
pub(super) struct AppMonitor {
    /// What the newest check is about.
    spec: Arc<EndpointSpec>,
    health: HealthTracker,
    listeners: ListenerState,
    /// What was told last.
    phase: Phase,
    /// The guest was seen at least once: one that never came may still come.
    guest_seen: bool,
    pending: PendingOperation,
    /// Order or policy have changed since the newest check began.
    is_outdated: bool,
}

/// Whether callers are let in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ListenerState {
    /// The app was never well.
    NotStarted,
    Open,
    /// They were, and are left to the other instance until the app is well again.
    HandedOver,
}

/// What is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PendingOperation {
    /// The answer of the app.
    Check,
    /// The ports, which follow the order.
    Ports,
    /// The listeners of an endpoint that may serve.
    Listeners,
    /// The next check.
    Sleep(Instant),
}

impl AppMonitor {
    /// Begins with a check.
    pub(super) fn new(spec: &Arc<EndpointSpec>, timing: &Timing) -> (Self, Action) {
        let mut monitor = Self {
            spec: Arc::clone(spec),
            health: HealthTracker::new(timing.min_retry_delay),
            listeners: ListenerState::NotStarted,
            phase: Phase::SvidReady,
            guest_seen: false,
            pending: PendingOperation::Check,
            is_outdated: false,
        };
        let check = monitor.check(spec);
        (monitor, check)
    }

    /// Checks the app as `order` says.
    pub(super) fn check(&mut self, spec: &Arc<EndpointSpec>) -> Action {
        self.spec = Arc::clone(spec);
        (self.pending, self.is_outdated) = (PendingOperation::Check, false);
        Action::Check(Arc::clone(spec))
    }

    /// Order or policy have changed: checks now, or when what is under way has ended.
    pub(super) fn recheck(&mut self, spec: &Arc<EndpointSpec>) -> Option<Action> {
        if matches!(self.pending, PendingOperation::Sleep(_)) {
            return Some(self.check(spec));
        }
        self.is_outdated = true;
        None
    }

    /// Whether callers are served.
    pub(super) fn is_serving(&self) -> bool {
        self.phase == Phase::Serving
    }

    /// Leaves callers to the other instance, or lets them in again although the app is unwell.
    pub(super) fn set_handed_over(&mut self, handed_over: bool) {
        if self.listeners != ListenerState::NotStarted {
            self.listeners = if handed_over { ListenerState::HandedOver } else { ListenerState::Open };
        }
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        match self.pending {
            PendingOperation::Sleep(until) => Some(until),
            PendingOperation::Check | PendingOperation::Ports | PendingOperation::Listeners => None,
        }
    }

    /// Notes the answer to a check. A guest may have gone without a word, as while the supervisor was restarted.
    pub(super) fn on_checked(&mut self, result: Result<(), CheckFailure>, is_gone: bool) -> Vec<Action> {
        if self.pending != PendingOperation::Check {
            return Vec::new();
        }
        let is_lost = is_gone && self.guest_seen;
        self.guest_seen |= !is_gone;
        self.health.record(result, &self.spec.health, self.spec.state == nova_model::State::Ready);
        self.pending = PendingOperation::Ports;
        let open = Action::Open { spec: Arc::clone(&self.spec), listen: self.listeners == ListenerState::Open };
        is_lost.then_some(Action::GuestLost).into_iter().chain([open]).collect()
    }

    /// The ports are as they should be, or not: says how far the endpoint is, and what comes next.
    pub(super) fn on_opened(
        &mut self,
        result: Result<(), OpenError>,
        latest_spec: &Arc<EndpointSpec>,
        svid: &SvidStatus,
        now: &Conditions,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        let (phase, reason, message) = match result {
            Err(OpenError { reason, message }) => (self.failure_phase(), reason, message),
            Ok(()) if self.pending == PendingOperation::Listeners => {
                self.listeners = ListenerState::Open;
                actions.push(Action::Report(Phase::Listening, PhaseReason::Normal, String::new()));
                actions.push(Action::Stage(EndpointStage::Serving));
                (Phase::Serving, PhaseReason::Normal, String::new())
            }
            Ok(()) => match self.evaluate(svid, now) {
                Some(status) => status,
                None => {
                    self.pending = PendingOperation::Listeners;
                    let healthy = Action::Report(Phase::Healthy, PhaseReason::Normal, String::new());
                    return vec![healthy, Action::Open { spec: Arc::clone(&self.spec), listen: true }];
                }
            },
        };
        self.phase = phase;
        actions.push(Action::Report(phase, reason, message));
        if self.is_outdated {
            actions.push(self.check(latest_spec));
        } else {
            self.pending = PendingOperation::Sleep(now.time + self.health.delay);
        }
        actions
    }

    fn failure_phase(&self) -> Phase {
        if self.listeners == ListenerState::NotStarted { Phase::Waiting } else { Phase::Unhealthy }
    }

    /// How far the endpoint is while its app is well, and every call would be refused.
    fn blocked_phase(&self) -> Phase {
        if self.listeners == ListenerState::NotStarted { Phase::SvidReady } else { Phase::Unhealthy }
    }

    /// How far the endpoint is; `None`: it may serve from now on.
    fn evaluate(&self, svid: &SvidStatus, now: &Conditions) -> Option<(Phase, PhaseReason, String)> {
        let svid_error = svid.error();
        // Without ports too: the workload calls others with it.
        if !now.has_svid {
            let message = svid_error.unwrap_or("the SVID is over and no new one came");
            return Some((self.failure_phase(), PhaseReason::SvidExpired, message.to_owned()));
        }
        let spec = &self.spec;
        let (phase, reason, message) = match self.health.state {
            HealthState::Starting(failure) => {
                let message = format!("the app does not answer yet on {}", describe_check(spec, failure));
                return Some((Phase::SvidReady, PhaseReason::App(failure.reason), message));
            }
            HealthState::Unhealthy(failure) => {
                let message = format!("the app does not answer on {}", describe_check(spec, failure));
                return Some((Phase::Unhealthy, PhaseReason::App(failure.reason), message));
            }
            HealthState::Healthy if self.listeners == ListenerState::Open && now.can_authorize => {
                (Phase::Serving, svid_error.map_or(PhaseReason::Normal, |_| PhaseReason::SvidNotRenewed), svid_error.unwrap_or_default())
            }
            HealthState::Healthy if !now.is_in_policy => {
                (self.blocked_phase(), PhaseReason::WaitingForPolicy, "no active bundle knows this workload")
            }
            HealthState::Healthy if !now.can_authorize => {
                let message =
                    "every call is refused, since the audit log cannot be written: `nova-supervisor ready` says why";
                (self.blocked_phase(), PhaseReason::AuditUnavailable, message)
            }
            HealthState::Healthy if spec.state == nova_model::State::Pending => {
                (Phase::Healthy, PhaseReason::WaitingForReady, "waiting for READY")
            }
            HealthState::Healthy => return None,
        };
        Some((phase, reason, message.to_owned()))
    }
}

/// Where the app was asked behind a port, what for if that is more than a connection, and what to do if that is known.
fn describe_check(spec: &EndpointSpec, failure: CheckFailure) -> String {
    let CheckFailure { port: number, remedy, .. } = failure;
    let Some(port) = spec.workload.ports.iter().find(|port| port.port == number) else {
        return format!("port {number}");
    };
    let target = match &port.target {
        PortTarget::Tcp(target) => format!("port {target} of its guest (for port {number})"),
        PortTarget::Socket(file) => format!("its socket {file} (for port {number})"),
    };
    if !remedy.is_empty() {
        return format!("{target}: {remedy}");
    }
    match &port.health {
        HealthCheck::Http(path) => format!("{target} as its health check wants: GET {path} must give 2xx"),
        HealthCheck::Grpc => format!("{target} as its health check wants: grpc.health.v1.Health must say SERVING"),
        HealthCheck::Connect => target,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HealthState {
    /// It never answered yet.
    Starting(CheckFailure),
    Healthy,
    /// It answered once, and failed as often as the plan allows.
    Unhealthy(CheckFailure),
}

/// What the checks say of an app.
#[derive(Debug)]
struct HealthTracker {
    state: HealthState,
    failures: u32,
    /// Until the next check.
    delay: Duration,
}

impl HealthTracker {
    fn new(initial_delay: Duration) -> Self {
        Self { state: HealthState::Starting(NOT_CHECKED), failures: 0, delay: initial_delay }
    }

    /// `is_ready`: whoever orders the endpoint wants it to serve. With a node agent, the app was well before then.
    fn record(&mut self, result: Result<(), CheckFailure>, plan: &HealthPlan, is_ready: bool) {
        match result {
            Ok(()) => {
                self.state = HealthState::Healthy;
                self.failures = 0;
                self.delay = plan.interval;
            }
            // It has more to do than it can, which is no illness; nor does it show that the app is well.
            Err(failure) if failure.reason == Reason::LimitConnections => {
                if let HealthState::Starting(_) = self.state {
                    self.state = HealthState::Starting(failure);
                }
            }
            Err(failure) => {
                self.failures = self.failures.saturating_add(1);
                match self.state {
                    // As after a restart of the supervisor: what was served goes on. The next check says that the app is sick.
                    HealthState::Starting(_) if is_ready && failure.others_healthy && self.failures >= plan.unhealthy_after => {
                        self.state = HealthState::Healthy;
                    }
                    HealthState::Starting(_) => {
                        self.state = HealthState::Starting(failure);
                        // A starting app is asked often at first.
                        self.delay = (self.delay * 5 / 4).min(plan.interval);
                    }
                    HealthState::Healthy if self.failures < plan.unhealthy_after => {}
                    HealthState::Healthy | HealthState::Unhealthy(_) => self.state = HealthState::Unhealthy(failure),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILURE: CheckFailure = CheckFailure { port: 8080, reason: Reason::GuestRefused, others_healthy: false, remedy: "" };

    #[test]
    fn counts_consecutive_failures() {
        let plan = HealthPlan { unhealthy_after: 3, ..HealthPlan::default() };
        let mut health = HealthTracker::new(Duration::from_millis(250));
        health.record(Err(FAILURE), &plan, true);
        assert_eq!(health.state, HealthState::Starting(FAILURE), "it never answered");
        health.record(Ok(()), &plan, true);
        for failed in 1..=3 {
            health.record(Err(FAILURE), &plan, true);
            assert_eq!(health.state == HealthState::Unhealthy(FAILURE), failed == 3, "{failed}");
        }
        health.record(Ok(()), &plan, true);
        health.record(Err(FAILURE), &plan, true);
        assert_eq!(health.state, HealthState::Healthy, "a row begins anew");
    }

    #[test]
    fn serves_partially_healthy_ready_app() {
        let (plan, partial) = (HealthPlan::default(), CheckFailure { others_healthy: true, ..FAILURE });
        for is_ready in [false, true] {
            let mut health = HealthTracker::new(Duration::from_millis(250));
            for _ in 1..plan.unhealthy_after {
                health.record(Err(partial), &plan, is_ready);
                assert_eq!(health.state, HealthState::Starting(partial), "it may be starting");
            }
            health.record(Err(partial), &plan, is_ready);
            assert_eq!(health.state == HealthState::Healthy, is_ready);
            health.record(Err(partial), &plan, is_ready);
            assert_eq!(health.state == HealthState::Unhealthy(partial), is_ready);
        }
    }

    #[test]
    fn overload_does_not_change_health() {
        let (plan, busy) = (HealthPlan::default(), CheckFailure { reason: Reason::LimitConnections, ..FAILURE });
        let mut health = HealthTracker::new(Duration::from_millis(250));
        health.record(Err(busy), &plan, true);
        assert_eq!(health.state, HealthState::Starting(busy), "it has not shown that it is well");
        health.record(Ok(()), &plan, true);
        (0..100).for_each(|_| health.record(Err(busy), &plan, true));
        assert_eq!(health.state, HealthState::Healthy);
    }

    #[test]
    fn backs_off_to_check_interval() {
        let plan = HealthPlan::default();
        let mut health = HealthTracker::new(Duration::from_millis(250));
        for _ in 0..100 {
            health.record(Err(FAILURE), &plan, true);
            assert!(health.delay <= plan.interval);
        }
        assert_eq!(health.delay, plan.interval);
    }
}
