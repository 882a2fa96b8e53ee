//! Tracks an app's health and decides when it may serve. The node agent, the health checks and the policy must all
//! agree.

use std::sync::Arc;
use std::time::Duration;

use nova_audit::Reason;
use nova_model::{HealthCheck, HealthPlan, PortTarget};
use nova_proto::phase::{Phase, PhaseReason};
use tokio::time::Instant;

use super::events::{Action, Conditions, OpenError, PortCheckError, SvidStatus};
use crate::control::plane::Timing;
use crate::endpoint::{EndpointSpec, EndpointStage};

/// The `Running` state: schedules health checks and derives the endpoint's phase from the results.
#[derive(Debug)]
pub(super) struct AppMonitor {
    /// The spec used for the latest check.
    spec: Arc<EndpointSpec>,
    health: HealthTracker,
    listeners: ListenerState,
    phase: Phase,
    /// Whether the guest has ever been seen. A guest that has not may still be starting.
    guest_seen: bool,
    pending: PendingOperation,
    /// Whether the spec or the policy has changed since the latest check began.
    is_outdated: bool,
}

/// Whether the endpoint's ports accept clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ListenerState {
    /// The endpoint has never served.
    NotStarted,
    Open,
    /// Clients are handed over to the other instance until the app recovers.
    HandedOver,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PendingOperation {
    Check,
    /// Updating the bound ports to match the spec.
    Ports,
    /// Starting the listeners, now that the endpoint may serve.
    Listeners,
    /// Sleeping until the next check.
    Sleep(Instant),
}

impl AppMonitor {
    /// Creates a monitor and returns it with its first health check.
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

    pub(super) fn check(&mut self, spec: &Arc<EndpointSpec>) -> Action {
        self.spec = Arc::clone(spec);
        self.pending = PendingOperation::Check;
        self.is_outdated = false;
        Action::Check(Arc::clone(spec))
    }

    /// Checks the app after a spec or policy change: immediately if idle, otherwise after the current operation.
    pub(super) fn recheck(&mut self, spec: &Arc<EndpointSpec>) -> Option<Action> {
        if matches!(self.pending, PendingOperation::Sleep(_)) {
            return Some(self.check(spec));
        }
        self.is_outdated = true;
        None
    }

    /// Restarts the checks of an app that is still starting. A check that began during the boot may hang until its
    /// timeout, and the delay between checks has grown since.
    pub(super) fn on_guest_connected(&mut self, spec: &Arc<EndpointSpec>, timing: &Timing) -> Option<Action> {
        if !matches!(self.health.state, HealthState::Starting(_)) {
            return None;
        }

        self.health.delay = timing.min_retry_delay;
        Some(self.check(spec))
    }

    pub(super) fn is_serving(&self) -> bool {
        self.phase == Phase::Serving
    }

    /// Hands clients over to the other instance, or takes them back even though the app is unhealthy.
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

    /// Records a health check result. Also detects a guest that exited unnoticed, for example during a supervisor
    /// restart.
    pub(super) fn on_checked(&mut self, result: Result<(), PortCheckError>, is_gone: bool) -> Vec<Action> {
        if self.pending != PendingOperation::Check {
            return Vec::new();
        }

        let is_lost = is_gone && self.guest_seen;
        self.guest_seen |= !is_gone;
        self.health.record(result, &self.spec.health, self.spec.state == nova_model::State::Ready);
        self.pending = PendingOperation::Ports;
        let open = Action::Open { spec: Arc::clone(&self.spec), listen: self.listeners == ListenerState::Open };
        if is_lost { vec![Action::GuestLost, open] } else { vec![open] }
    }

    /// Handles the result of opening ports: reports the phase and schedules the next check. `route_error` is set while
    /// the route is missing.
    pub(super) fn on_opened(
        &mut self,
        result: Result<(), OpenError>,
        latest_spec: &Arc<EndpointSpec>,
        svid: &SvidStatus,
        route_error: Option<&str>,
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
            Ok(()) if let Some(error) = route_error => self.evaluate_without_route(error, svid, now),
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
            self.pending = PendingOperation::Sleep(next_check(now.epoch, now.time, self.health.delay));
        }

        actions
    }

    fn failure_phase(&self) -> Phase {
        if self.listeners == ListenerState::NotStarted { Phase::Waiting } else { Phase::Unhealthy }
    }

    /// Returns the phase for a healthy app whose requests would all be denied.
    fn blocked_phase(&self) -> Phase {
        if self.listeners == ListenerState::NotStarted { Phase::SvidReady } else { Phase::Unhealthy }
    }

    /// Returns the status of an endpoint whose route is missing, which is a fault only once the endpoint is READY.
    fn evaluate_without_route(&self, error: &str, svid: &SvidStatus, now: &Conditions) -> (Phase, PhaseReason, String) {
        match self.evaluate(svid, now) {
            Some((Phase::Healthy, ..)) => (Phase::Healthy, PhaseReason::RouteMissing, error.to_owned()),
            // The app may be failing because it cannot call out.
            Some((phase, reason, message)) if self.spec.state == nova_model::State::Pending => {
                (phase, reason, format!("{message}; it cannot call out until its route exists"))
            }
            _ => (Phase::SvidReady, PhaseReason::RouteMissing, error.to_owned()),
        }
    }

    /// Returns the status to report, or `None` if the endpoint may start serving.
    fn evaluate(&self, svid: &SvidStatus, now: &Conditions) -> Option<(Phase, PhaseReason, String)> {
        let svid_error = svid.error();
        // A workload without ports also needs an SVID, for outbound calls.
        if !now.has_svid {
            let message = svid_error.unwrap_or("the SVID expired and was not renewed");
            return Some((self.failure_phase(), PhaseReason::SvidExpired, message.to_owned()));
        }

        let spec = &self.spec;
        let (phase, reason, message) = match self.health.state {
            HealthState::Starting(PortCheckError::NO_GUEST) => {
                (Phase::SvidReady, PhaseReason::GuestUnreachable, "the guest has not connected yet")
            }
            HealthState::Unhealthy(PortCheckError::NO_GUEST) => {
                (Phase::Unhealthy, PhaseReason::GuestUnreachable, "the guest is not connected")
            }
            HealthState::Starting(failure) => {
                let message = format!("the app is not responding yet on {}", describe_check(spec, failure));
                return Some((Phase::SvidReady, failure.phase_reason(), message));
            }
            HealthState::Unhealthy(failure) => {
                let message = format!("the app is not responding on {}", describe_check(spec, failure));
                return Some((Phase::Unhealthy, failure.phase_reason(), message));
            }
            HealthState::Healthy if self.listeners == ListenerState::Open && now.can_authorize => (
                Phase::Serving,
                svid_error.map_or(PhaseReason::Normal, |_| PhaseReason::SvidNotRenewed),
                svid_error.unwrap_or_default(),
            ),
            HealthState::Healthy if !now.is_in_policy => (
                self.blocked_phase(),
                PhaseReason::WaitingForPolicy,
                "this workload is not in the active policy bundle",
            ),
            HealthState::Healthy if !now.can_authorize => {
                let message = "all requests are denied because the audit log cannot be written: run `nova-supervisor \
                     ready` for details";
                (self.blocked_phase(), PhaseReason::AuditUnavailable, message)
            }
            HealthState::Healthy if now.lags_peer => (
                self.blocked_phase(),
                PhaseReason::WaitingForAddresses,
                "only the other instance has the node agent's address table",
            ),
            HealthState::Healthy if spec.state == nova_model::State::Pending => {
                (Phase::Healthy, PhaseReason::WaitingForReady, "waiting for READY")
            }
            HealthState::Healthy => return None,
        };
        Some((phase, reason, message.to_owned()))
    }
}

/// Returns `now + delay`, rounded down to a quarter of `delay`. Endpoints then share wakeups, which cost more than the
/// checks themselves.
fn next_check(epoch: Instant, now: Instant, delay: Duration) -> Instant {
    let excess = (now - epoch).as_nanos().checked_rem((delay / 4).as_nanos()).unwrap_or(0);
    now + delay - Duration::from_nanos_u128(excess)
}

/// Describes the target of a failed check, followed by the remedy if one is known, or else the expected response.
fn describe_check(spec: &EndpointSpec, failure: PortCheckError) -> String {
    let PortCheckError { port: number, remedy, .. } = failure;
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
        HealthCheck::Http(path) => format!("{target} as its health check requires: GET {path} must return 2xx"),
        HealthCheck::Grpc => {
            format!("{target} as its health check requires: grpc.health.v1.Health must return SERVING")
        }
        HealthCheck::Connect | HealthCheck::Disabled => target,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HealthState {
    /// No check has succeeded yet.
    Starting(PortCheckError),
    Healthy,
    /// The app was healthy and then reached the failure threshold.
    Unhealthy(PortCheckError),
}

/// Health state derived from consecutive check results.
#[derive(Debug)]
struct HealthTracker {
    state: HealthState,
    failures: u32,
    /// Delay before the next check.
    delay: Duration,
}

impl HealthTracker {
    fn new(initial_delay: Duration) -> Self {
        Self { state: HealthState::Starting(PortCheckError::NO_GUEST), failures: 0, delay: initial_delay }
    }

    /// Records a check result. `is_ready` means that the spec's state is READY, which a node agent sets only after the
    /// app has been healthy.
    fn record(&mut self, result: Result<(), PortCheckError>, plan: &HealthPlan, is_ready: bool) {
        match result {
            Ok(()) => {
                self.state = HealthState::Healthy;
                self.failures = 0;
                self.delay = plan.interval;
            }
            // An overloaded app is neither unhealthy nor proven healthy.
            Err(failure) if failure.reason == Reason::LimitConnections => {
                if let HealthState::Starting(_) = self.state {
                    self.state = HealthState::Starting(failure);
                }
            }
            Err(failure) => {
                self.failures = self.failures.saturating_add(1);
                match self.state {
                    // After a supervisor restart, resume serving the ports that work. The next failed check marks the
                    // app unhealthy.
                    HealthState::Starting(_)
                        if is_ready && failure.others_healthy && self.failures >= plan.unhealthy_after =>
                    {
                        self.state = HealthState::Healthy;
                    }
                    HealthState::Starting(_) => {
                        self.state = HealthState::Starting(failure);
                        // Check a starting app frequently at first, then back off.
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

    const FAILURE: PortCheckError =
        PortCheckError { port: 8080, reason: Reason::GuestRefused, others_healthy: false, remedy: "" };

    #[test]
    fn aligns_checks_without_delaying_them() {
        let epoch = Instant::now();
        let ms = Duration::from_millis;
        for (now, due) in [(0, 2000), (499, 2000), (500, 2500), (2003, 4000)] {
            assert_eq!(next_check(epoch, epoch + ms(now), ms(2000)), epoch + ms(due));
        }
    }

    #[test]
    fn counts_consecutive_failures() {
        let plan = HealthPlan { unhealthy_after: 3, ..HealthPlan::default() };
        let mut health = HealthTracker::new(Duration::from_millis(250));
        health.record(Err(FAILURE), &plan, true);
        assert_eq!(health.state, HealthState::Starting(FAILURE), "no check has succeeded yet");

        health.record(Ok(()), &plan, true);
        for failed in 1..=3 {
            health.record(Err(FAILURE), &plan, true);
            assert_eq!(health.state == HealthState::Unhealthy(FAILURE), failed == 3, "{failed}");
        }

        health.record(Ok(()), &plan, true);
        health.record(Err(FAILURE), &plan, true);
        assert_eq!(health.state, HealthState::Healthy, "success should reset the failure count");
    }

    #[test]
    fn serves_partially_healthy_ready_app() {
        let plan = HealthPlan::default();
        let partial = PortCheckError { others_healthy: true, ..FAILURE };
        for is_ready in [false, true] {
            let mut health = HealthTracker::new(Duration::from_millis(250));
            for _ in 1..plan.unhealthy_after {
                health.record(Err(partial), &plan, is_ready);
                assert_eq!(health.state, HealthState::Starting(partial), "the app may still be starting");
            }

            health.record(Err(partial), &plan, is_ready);
            assert_eq!(health.state == HealthState::Healthy, is_ready);

            health.record(Err(partial), &plan, is_ready);
            assert_eq!(health.state == HealthState::Unhealthy(partial), is_ready);
        }
    }

    #[test]
    fn overload_does_not_change_health() {
        let plan = HealthPlan::default();
        let busy = PortCheckError { reason: Reason::LimitConnections, ..FAILURE };
        let mut health = HealthTracker::new(Duration::from_millis(250));
        health.record(Err(busy), &plan, true);
        assert_eq!(health.state, HealthState::Starting(busy), "overload does not prove health");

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
