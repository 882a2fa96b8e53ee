//! What the checks say of an app, and when it may be called: novalet, app and policy must all say so.

use std::sync::Arc;
use std::time::Duration;

use nova_model::{HealthCheck, HealthPlan, PortTarget};
use tokio::time::Instant;

use super::events::{Failure, Now, Sick, Step, Svid};
use crate::control::plane::Timing;
use crate::control::why::{Phase, Why};
use crate::endpoint::{EndpointSpec, Stage};
use crate::reason::Reason;

/// As long as an app has not been asked, it counts as one that cannot be reached.
const NOT_ASKED: Sick = Sick { port: 0, reason: Reason::GuestUnreachable, others_answer: false, remedy: "" };

/// Follows an app from check to check.
#[derive(Debug)]
pub(super) struct Following {
    /// What the newest check is about.
    order: Arc<EndpointSpec>,
    app: App,
    door: Door,
    /// What was told last.
    phase: Phase,
    /// The guest was seen at least once: one that never came may still come.
    was_there: bool,
    turn: Turn,
    /// Order or policy have changed since the newest check began.
    is_outdated: bool,
}

/// Whether callers are let in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Door {
    /// The app was never well.
    NotYet,
    Open,
    /// They were, and are left to the other instance until the app is well again.
    Left,
}

/// What is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// The answer of the app.
    Check,
    /// The ports, which follow the order.
    Ports,
    /// The listeners of an endpoint that may serve.
    Listeners,
    /// The next check.
    Pause(Instant),
}

impl Following {
    /// Begins with a check.
    pub(super) fn begin(order: &Arc<EndpointSpec>, timing: &Timing) -> (Self, Step) {
        let mut following = Self {
            order: Arc::clone(order),
            app: App::new(timing.first_retry),
            door: Door::NotYet,
            phase: Phase::SvidReady,
            was_there: false,
            turn: Turn::Check,
            is_outdated: false,
        };
        let check = following.check(order);
        (following, check)
    }

    /// Checks the app as `order` says.
    pub(super) fn check(&mut self, order: &Arc<EndpointSpec>) -> Step {
        self.order = Arc::clone(order);
        (self.turn, self.is_outdated) = (Turn::Check, false);
        Step::Check(Arc::clone(order))
    }

    /// Order or policy have changed: checks now, or when what is under way has ended.
    pub(super) fn look_again(&mut self, order: &Arc<EndpointSpec>) -> Option<Step> {
        if matches!(self.turn, Turn::Pause(_)) {
            return Some(self.check(order));
        }
        self.is_outdated = true;
        None
    }

    /// Whether callers are served.
    pub(super) fn is_well(&self) -> bool {
        self.phase == Phase::Serving
    }

    /// Leaves callers to the other instance, or lets them in again although the app is unwell.
    pub(super) fn leave_callers(&mut self, leaves: bool) {
        if self.door != Door::NotYet {
            self.door = if leaves { Door::Left } else { Door::Open };
        }
    }

    pub(super) fn wakes(&self) -> Option<Instant> {
        match self.turn {
            Turn::Pause(until) => Some(until),
            Turn::Check | Turn::Ports | Turn::Listeners => None,
        }
    }

    /// Notes the answer to a check. A guest may have gone without a word, as while the supervisor was restarted.
    pub(super) fn checked(&mut self, result: Result<(), Sick>, is_gone: bool) -> Vec<Step> {
        if self.turn != Turn::Check {
            return Vec::new();
        }
        let is_lost = is_gone && self.was_there;
        self.was_there |= !is_gone;
        self.app.note(result, &self.order.health, self.order.state == nova_model::State::Ready);
        self.turn = Turn::Ports;
        let open = Step::Open { order: Arc::clone(&self.order), listen: self.door == Door::Open };
        is_lost.then_some(Step::GuestLost).into_iter().chain([open]).collect()
    }

    /// The ports are as they should be, or not: says how far the endpoint is, and what comes next.
    pub(super) fn opened(
        &mut self,
        opened: Result<(), Failure>,
        newest: &Arc<EndpointSpec>,
        svid: &Svid,
        now: &Now,
    ) -> Vec<Step> {
        let mut steps = Vec::new();
        let (phase, why, message) = match opened {
            Err(Failure { why, message }) => (self.phase_of_failure(), why, message),
            Ok(()) if self.turn == Turn::Listeners => {
                self.door = Door::Open;
                steps.push(Step::Report(Phase::Listening, Why::Fine, String::new()));
                steps.push(Step::Stage(Stage::Serving));
                (Phase::Serving, Why::Fine, String::new())
            }
            Ok(()) => match self.judge(svid, now) {
                Some(told) => told,
                None => {
                    self.turn = Turn::Listeners;
                    let healthy = Step::Report(Phase::Healthy, Why::Fine, String::new());
                    return vec![healthy, Step::Open { order: Arc::clone(&self.order), listen: true }];
                }
            },
        };
        self.phase = phase;
        steps.push(Step::Report(phase, why, message));
        if self.is_outdated {
            steps.push(self.check(newest));
        } else {
            self.turn = Turn::Pause(now.time + self.app.delay);
        }
        steps
    }

    fn phase_of_failure(&self) -> Phase {
        if self.door == Door::NotYet { Phase::Waiting } else { Phase::Unhealthy }
    }

    /// How far the endpoint is while its app is well, and every call would be refused.
    fn phase_in_vain(&self) -> Phase {
        if self.door == Door::NotYet { Phase::SvidReady } else { Phase::Unhealthy }
    }

    /// How far the endpoint is; `None`: it may serve from now on.
    fn judge(&self, svid: &Svid, now: &Now) -> Option<(Phase, Why, String)> {
        let problem = svid.problem();
        // Without ports too: the workload calls others with it.
        if !now.has_svid {
            let over = problem.unwrap_or("the SVID is over and no new one came");
            return Some((self.phase_of_failure(), Why::SvidExpired, over.to_owned()));
        }
        let order = &self.order;
        let (phase, why, message) = match self.app.state {
            State::New(sick) => {
                let silent = format!("the app does not answer yet on {}", asked(order, sick));
                return Some((Phase::SvidReady, Why::App(sick.reason), silent));
            }
            State::Bad(sick) => {
                let silent = format!("the app does not answer on {}", asked(order, sick));
                return Some((Phase::Unhealthy, Why::App(sick.reason), silent));
            }
            State::Good if self.door == Door::Open && now.decides => {
                (Phase::Serving, problem.map_or(Why::Fine, |_| Why::SvidNotRenewed), problem.unwrap_or_default())
            }
            State::Good if !now.is_known => {
                (self.phase_in_vain(), Why::WaitingForPolicy, "no active bundle knows this workload")
            }
            State::Good if !now.decides => {
                let refused =
                    "every call is refused, since the audit log cannot be written: `nova-supervisor ready` says why";
                (self.phase_in_vain(), Why::AuditUnavailable, refused)
            }
            State::Good if order.state == nova_model::State::Pending => {
                (Phase::Healthy, Why::WaitingForOrder, "waiting for READY")
            }
            State::Good => return None,
        };
        Some((phase, why, message.to_owned()))
    }
}

/// Where the app was asked behind a port, what for if that is more than a connection, and what to do if that is known.
fn asked(order: &EndpointSpec, sick: Sick) -> String {
    let Sick { port: number, remedy, .. } = sick;
    let Some(port) = order.workload.ports.iter().find(|own| own.port == number) else {
        return format!("port {number}");
    };
    let place = match &port.target {
        PortTarget::Tcp(target) => format!("port {target} of its guest (for port {number})"),
        PortTarget::Socket(file) => format!("its socket {file} (for port {number})"),
    };
    if !remedy.is_empty() {
        return format!("{place}: {remedy}");
    }
    match &port.health {
        HealthCheck::Http(path) => format!("{place} as its health check wants: GET {path} must give 2xx"),
        HealthCheck::Grpc => format!("{place} as its health check wants: grpc.health.v1.Health must say SERVING"),
        HealthCheck::Connect => place,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// It never answered yet.
    New(Sick),
    Good,
    /// It answered once, and failed as often as the plan allows.
    Bad(Sick),
}

/// What the checks say of an app.
#[derive(Debug)]
struct App {
    state: State,
    failures: u32,
    /// Until the next check.
    delay: Duration,
}

impl App {
    fn new(first: Duration) -> Self {
        Self { state: State::New(NOT_ASKED), failures: 0, delay: first }
    }

    /// `is_ready`: whoever orders the endpoint wants it to serve. With a node agent, the app was well before then.
    fn note(&mut self, result: Result<(), Sick>, plan: &HealthPlan, is_ready: bool) {
        match result {
            Ok(()) => {
                self.state = State::Good;
                self.failures = 0;
                self.delay = plan.interval;
            }
            // It has more to do than it can, which is no illness; nor does it show that the app is well.
            Err(sick) if sick.reason == Reason::LimitConnections => {
                if let State::New(_) = self.state {
                    self.state = State::New(sick);
                }
            }
            Err(sick) => {
                self.failures = self.failures.saturating_add(1);
                match self.state {
                    // As after a restart of the supervisor: what was served goes on. The next check says that the app is sick.
                    State::New(_) if is_ready && sick.others_answer && self.failures >= plan.unhealthy_after => {
                        self.state = State::Good;
                    }
                    State::New(_) => {
                        self.state = State::New(sick);
                        // A starting app is asked often at first.
                        self.delay = (self.delay * 5 / 4).min(plan.interval);
                    }
                    State::Good if self.failures < plan.unhealthy_after => {}
                    State::Good | State::Bad(_) => self.state = State::Bad(sick),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SICK: Sick = Sick { port: 8080, reason: Reason::GuestRefused, others_answer: false, remedy: "" };

    #[test]
    fn an_app_is_unhealthy_after_so_many_failures_in_a_row_and_healthy_after_one_answer() {
        let plan = HealthPlan { unhealthy_after: 3, ..HealthPlan::default() };
        let mut app = App::new(Duration::from_millis(250));
        app.note(Err(SICK), &plan, true);
        assert_eq!(app.state, State::New(SICK), "it never answered");
        app.note(Ok(()), &plan, true);
        for failed in 1..=3 {
            app.note(Err(SICK), &plan, true);
            assert_eq!(app.state == State::Bad(SICK), failed == 3, "{failed}");
        }
        app.note(Ok(()), &plan, true);
        app.note(Err(SICK), &plan, true);
        assert_eq!(app.state, State::Good, "a row begins anew");
    }

    #[test]
    fn an_app_that_shall_serve_and_answers_on_some_ports_is_called_there_and_then_sick() {
        let (plan, partly) = (HealthPlan::default(), Sick { others_answer: true, ..SICK });
        for is_ready in [false, true] {
            let mut app = App::new(Duration::from_millis(250));
            for _ in 1..plan.unhealthy_after {
                app.note(Err(partly), &plan, is_ready);
                assert_eq!(app.state, State::New(partly), "it may be starting");
            }
            app.note(Err(partly), &plan, is_ready);
            assert_eq!(app.state == State::Good, is_ready);
            app.note(Err(partly), &plan, is_ready);
            assert_eq!(app.state == State::Bad(partly), is_ready);
        }
    }

    #[test]
    fn an_app_with_a_full_queue_is_as_well_as_it_was() {
        let (plan, busy) = (HealthPlan::default(), Sick { reason: Reason::LimitConnections, ..SICK });
        let mut app = App::new(Duration::from_millis(250));
        app.note(Err(busy), &plan, true);
        assert_eq!(app.state, State::New(busy), "it has not shown that it is well");
        app.note(Ok(()), &plan, true);
        (0..100).for_each(|_| app.note(Err(busy), &plan, true));
        assert_eq!(app.state, State::Good);
    }

    #[test]
    fn a_starting_app_is_asked_often_at_first_and_never_more_rarely_than_planned() {
        let plan = HealthPlan::default();
        let mut app = App::new(Duration::from_millis(250));
        for _ in 0..100 {
            app.note(Err(SICK), &plan, true);
            assert!(app.delay <= plan.interval);
        }
        assert_eq!(app.delay, plan.interval);
    }
}
