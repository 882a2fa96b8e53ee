//! A fake driver that executes the state machine's actions and asserts invariants.

use std::collections::{BTreeMap, VecDeque};

use nova_audit::Reason;
use nova_model::State;
use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend as ProtoBackend;

use super::super::*;
use crate::control::convert;
use crate::endpoint::EndpointSpec;
use crate::net::routes::RouteError;

pub(super) fn timing() -> Timing {
    Timing { abort_timeout: Duration::from_millis(200), ..Timing::default() }
}

pub(super) fn make_spec(ports: &[u16], is_hybrid: bool, is_ready: bool) -> Arc<EndpointSpec> {
    let hybrid = proto::HybridVsock { file: "v.sock".into(), ..proto::HybridVsock::default() };
    let port = |number: &u16| proto::Port {
        name: format!("p{number}"),
        port: (*number).into(),
        target_port: 8080,
        ..proto::Port::default()
    };

    let message = proto::Endpoint {
        workload_id: "x".into(),
        spiffe_id: "spiffe://dev.invalid/t/t/w/x".into(),
        pod_uid: "a".into(),
        generation: 1,
        workload_ip: "10.0.0.1".into(),
        backend: Some(if is_hybrid { ProtoBackend::Hybrid(hybrid) } else { ProtoBackend::VsockCid(3) }),
        ports: ports.iter().map(port).collect(),
        isolation: "shared".into(),
        state: if is_ready { proto::State::Ready } else { proto::State::Pending } as i32,
        boot_token: vec![7; 16],
        drain_timeout_ms: Some(500),
        ..proto::Endpoint::default()
    };
    Arc::new(convert::endpoint(message, None).unwrap())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PendingRequest {
    Credentials,
    HealthCheck,
}

/// The state machine under test, with its simulated environment.
pub(super) struct Simulator {
    pub(super) machine: EndpointStateMachine,
    pub(super) desired: DesiredState,
    time: Instant,
    pub(super) svid: SvidStatus,
    pub(super) is_expired: bool,
    pub(super) is_known: bool,
    /// Whether requests can be authorized, as opposed to all being denied.
    pub(super) decides: bool,
    /// Makes opening the ports and guest socket fail.
    pub(super) is_blocked: bool,
    pub(super) open: usize,
    pub(super) stage: EndpointStage,
    /// Bound ports, and whether each is listening.
    pub(super) ports: BTreeMap<u16, bool>,
    pub(super) has_acceptor: bool,
    pub(super) watches_svid: bool,
    has_route: bool,
    pub(super) adds_route: bool,
    pub(super) releases_route: bool,
    /// Whether the other instance appears to be serving.
    pub(super) other_serving: bool,
    /// The value of `other_serving` last delivered to the state machine.
    other_notified: bool,
    /// The serving state last advertised to the other instance, and the number of advertisements.
    pub(super) advertised: (Option<bool>, usize),
    /// Whether new clients are handed over to the other instance.
    pub(super) handed_over: bool,
    pending: Option<PendingRequest>,
    was_healthy: bool,
    pub(super) reports: Vec<(Phase, PhaseReason)>,
    pub(super) drained: Vec<(PhaseReason, usize)>,
    pub(super) timer_events: usize,
}

impl Simulator {
    pub(super) fn new(spec: Arc<EndpointSpec>) -> Self {
        let time = Instant::now();
        let now = Conditions {
            time,
            epoch: time,
            has_svid: false,
            is_in_policy: true,
            can_authorize: true,
            lags_peer: false,
            open_connections: 0,
            is_idle: true,
        };

        let desired = DesiredState { spec, stop: None, suspended: false };
        let (machine, actions) = EndpointStateMachine::new(desired.clone(), timing(), &now);
        let mut sim = Self {
            machine,
            desired,
            time,
            svid: SvidStatus::Ready { rejected: None },
            is_expired: false,
            is_known: true,
            decides: true,
            is_blocked: false,
            open: 0,
            stage: EndpointStage::Waiting,
            ports: BTreeMap::new(),
            has_acceptor: false,
            watches_svid: false,
            has_route: false,
            adds_route: false,
            releases_route: false,
            other_serving: false,
            other_notified: false,
            advertised: (None, 0),
            handed_over: false,
            pending: None,
            was_healthy: false,
            reports: Vec::new(),
            drained: Vec::new(),
            timer_events: 0,
        };

        sim.execute_all(actions);
        sim
    }

    fn now(&self) -> Conditions {
        let has_svid = self.watches_svid && !self.is_expired && matches!(self.svid, SvidStatus::Ready { .. });
        Conditions {
            time: self.time,
            epoch: self.time,
            has_svid,
            is_in_policy: self.is_known,
            can_authorize: self.decides,
            lags_peer: false,
            open_connections: self.open,
            is_idle: self.open == 0,
        }
    }

    pub(super) fn send(&mut self, event: Event) {
        let actions = self.machine.handle(event, &self.now());
        self.execute_all(actions);
        self.assert_invariants();
    }

    pub(super) fn update_desired(&mut self, change: impl FnOnce(&mut DesiredState)) {
        change(&mut self.desired);
        self.send(Event::Desired(self.desired.clone()));
    }

    fn execute_all(&mut self, actions: Vec<Action>) {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            if let Some(event) = self.step(action) {
                assert!(actions.is_empty(), "an action with an immediate result must be last");
                actions.extend(self.machine.handle(event, &self.now()));
            }
        }
    }

    fn step(&mut self, step: Action) -> Option<Event> {
        assert!(self.drained.is_empty(), "{step:?} after termination");
        let terminating = self.desired.stop.is_some();
        match step {
            Action::Stage(stage) => {
                assert!(stage >= EndpointStage::Draining || !terminating, "a terminating endpoint must not serve");
                let had_egress = self.stage > EndpointStage::Waiting;
                assert!(stage != EndpointStage::Draining || had_egress, "draining must not enable egress");
                let has_traffic = !matches!(stage, EndpointStage::Waiting | EndpointStage::Closed);
                assert!(!has_traffic || self.has_route, "traffic needs a route");
                let may_decide = self.is_known && self.decides;
                let may_serve = self.now().has_svid && may_decide && self.was_healthy && !self.desired.suspended;
                assert!(stage != EndpointStage::Serving || may_serve && self.ports.values().all(|listens| *listens));
                self.stage = stage;
            }
            Action::Report(phase, reason, _) => self.reports.push((phase, reason)),
            Action::Open { spec, listen } => {
                assert!(!terminating, "a terminating endpoint must not open ports");
                assert!(!listen || spec.state == State::Ready, "must listen only when READY");

                if self.is_blocked {
                    let failure = OpenError { reason: PhaseReason::BindFailed, message: String::new() };
                    return Some(Event::Opened(Err(failure)));
                }

                self.has_acceptor = true;
                let wanted = spec.workload.ports.iter().map(|port| port.port);
                self.handed_over &= !listen;
                let listens = |number: u16| listen || self.ports.get(&number).is_some_and(|listens| *listens);
                self.ports = wanted.map(|number| (number, listens(number))).collect();
                return Some(Event::Opened(Ok(())));
            }
            Action::CloseGuest => {
                assert!(terminating || self.desired.suspended, "acceptor closed without cause");
                self.has_acceptor = false;
            }
            Action::AwaitGuest(_) | Action::GuestLost => {}
            Action::WatchSvid => {
                assert!(!terminating);
                self.watches_svid = true;
                return Some(Event::Svid(self.svid.clone()));
            }
            Action::AddRoute => {
                assert!(!terminating && !self.adds_route && !self.releases_route, "overlapping route requests");
                self.adds_route = true;
            }
            Action::ReleaseRoute => {
                let is_closed = self.stage == EndpointStage::Closed;
                assert!(terminating && !self.adds_route && is_closed, "the route must be released last");
                self.releases_route = true;
            }
            Action::FetchCredentials => self.pending = Some(PendingRequest::Credentials),
            Action::Check(_) => self.pending = Some(PendingRequest::HealthCheck),
            Action::Advertise(is_served) => {
                let listens = !self.handed_over && self.ports.values().all(|listens| *listens);
                assert!(!is_served || listens && self.decides, "advertised as serving while unable to");
                self.advertised = (Some(is_served), self.advertised.1 + 1);
                self.other_notified = false;
            }
            Action::HandOver => {
                assert!(!terminating && self.other_serving && self.advertised.0 == Some(false));
                self.handed_over = true;
                self.ports.values_mut().for_each(|listens| *listens = false);
            }
            Action::ResumeListening(spec) => {
                assert!(!terminating && !self.other_serving && self.handed_over && spec.state == State::Ready);
                self.handed_over = false;
                self.ports.values_mut().for_each(|listens| *listens = true);
            }
            Action::CancelPending => self.pending = None,
            Action::ReleaseResources => {
                self.ports.clear();
                self.advertised.0 = None;
                self.watches_svid = false;
            }
            Action::Drained(reason, aborted) => self.drained.push((reason, aborted)),
        }

        None
    }

    fn assert_invariants(&self) {
        let terminating = self.desired.stop.is_some();
        let is_revoked = matches!(self.svid, SvidStatus::Revoked(_));
        assert!(!terminating || self.stage >= EndpointStage::Draining, "{:?}", self.stage);

        if !terminating && (self.desired.suspended || is_revoked && self.watches_svid) {
            assert_eq!(self.stage, EndpointStage::Waiting, "a suspended or revoked endpoint must not serve");
        }

        assert!(terminating || self.other_serving || !self.handed_over, "one instance must keep listening");
        if self.machine.is_terminated() {
            let held = (self.has_acceptor, self.watches_svid, self.has_route, self.adds_route, self.releases_route);
            assert_eq!(held, (false, false, false, false, false), "a terminated endpoint must hold no resources");
            assert!(self.ports.is_empty() && self.advertised.0.is_none() && self.pending.is_none());
            assert_eq!(self.drained.len(), 1);
        }
    }

    /// Sets whether the other instance is serving, and notifies the state machine if it is watching.
    pub(super) fn set_other_serving(&mut self, serves: bool) {
        self.other_serving = serves;
        if self.advertised.0 == Some(false) && self.other_notified != serves {
            self.other_notified = serves;
            self.send(Event::OtherInstance(serves));
        }
    }

    /// Completes the pending health check or credential fetch.
    pub(super) fn respond(&mut self, succeeds: bool) {
        match self.pending.take() {
            Some(PendingRequest::Credentials) => self.send(Event::CredentialsFetched),
            Some(PendingRequest::HealthCheck) => {
                self.was_healthy |= succeeds;
                let failure =
                    PortCheckError { port: 1, reason: Reason::GuestRefused, others_healthy: false, remedy: "" };
                self.send(Event::Checked { result: if succeeds { Ok(()) } else { Err(failure) }, is_gone: false });
            }
            None => {}
        }
    }

    pub(super) fn complete_route(&mut self, succeeds: bool) {
        if self.adds_route {
            self.adds_route = false;
            self.has_route = succeeds;
            self.send(Event::Routed(if succeeds { Ok(()) } else { Err(RouteError::Internal) }));
        } else if self.releases_route {
            self.releases_route = false;
            self.has_route = false;
            self.send(Event::Released);
        }
    }

    /// Completes a pending route request with the result that the node agent has not added the route.
    pub(super) fn miss_route(&mut self) {
        if self.adds_route {
            self.adds_route = false;
            self.has_route = false;
            self.send(Event::Routed(Err(RouteError::Missing(self.desired.spec.ip))));
        }
    }

    pub(super) fn wait(&mut self, duration: Duration) {
        let until = self.time + duration;
        while let Some(deadline) = self.machine.next_timeout().filter(|deadline| *deadline <= until) {
            self.time = self.time.max(deadline);
            self.timer_events += 1;
            self.send(Event::Timeout);
        }
        self.time = until;
    }

    pub(super) fn last_report(&self) -> (Phase, PhaseReason) {
        *self.reports.last().unwrap()
    }

    pub(super) fn has_reported(&self, phase: Phase) -> bool {
        self.reports.iter().any(|(reported, _)| *reported == phase)
    }
}
