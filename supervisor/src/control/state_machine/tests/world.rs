//! A world that keeps books of what a life does, and answers it.

use std::collections::{BTreeMap, VecDeque};

use nova_model::State;
use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend as ProtoBackend;

use super::super::*;
use crate::control::convert;
use crate::endpoint::EndpointSpec;
use crate::reason::Reason;

/// Connections that do not end by themselves are cut soon.
pub(super) fn timing() -> Timing {
    Timing { cut_deadline: Duration::from_millis(200), ..Timing::default() }
}

pub(super) fn order(ports: &[u16], is_hybrid: bool, is_ready: bool) -> Arc<EndpointSpec> {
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
    Arc::new(convert::endpoint(message, None).expect("valid"))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Asked {
    Credentials,
    App,
}

/// What the steps of a life have done, and what it will hear if it asks.
pub(super) struct World {
    pub(super) life: Life,
    pub(super) goal: Goal,
    time: Instant,
    pub(super) svid: Svid,
    pub(super) is_expired: bool,
    pub(super) is_known: bool,
    /// Calls are decided, and not all refused.
    pub(super) decides: bool,
    /// Ports and guest socket cannot be opened.
    pub(super) is_blocked: bool,
    pub(super) open: usize,
    pub(super) stage: Stage,
    /// The ports, and whether each listens.
    pub(super) ports: BTreeMap<u16, bool>,
    pub(super) has_acceptor: bool,
    pub(super) follows_svid: bool,
    has_route: bool,
    pub(super) adds_route: bool,
    pub(super) releases_route: bool,
    /// The other instance serves the callers, as far as can be seen from here.
    pub(super) other: bool,
    /// What the life has heard of that.
    has_heard: bool,
    /// Whether the other instance was told that callers are served here, and how often it was told anything.
    pub(super) shares: (Option<bool>, usize),
    /// New callers are left to it.
    pub(super) is_left: bool,
    asked: Option<Asked>,
    was_healthy: bool,
    pub(super) reports: Vec<(Phase, Why)>,
    pub(super) drained: Vec<(Why, usize)>,
    /// How often time alone woke the life.
    pub(super) wakes: usize,
}

impl World {
    pub(super) fn new(order: Arc<EndpointSpec>) -> Self {
        let time = Instant::now();
        let now = Now { time, has_svid: false, is_known: true, decides: true, open: 0, is_quiet: true };
        let goal = Goal { order, end: None, suspended: false };
        let (life, steps) = Life::begin(goal.clone(), timing(), &now);
        let mut world = Self {
            life,
            goal,
            time,
            svid: Svid::Ready { refused: None },
            is_expired: false,
            is_known: true,
            decides: true,
            is_blocked: false,
            open: 0,
            stage: Stage::Waiting,
            ports: BTreeMap::new(),
            has_acceptor: false,
            follows_svid: false,
            has_route: false,
            adds_route: false,
            releases_route: false,
            other: false,
            has_heard: false,
            shares: (None, 0),
            is_left: false,
            asked: None,
            was_healthy: false,
            reports: Vec::new(),
            drained: Vec::new(),
            wakes: 0,
        };
        world.act(steps);
        world
    }

    fn now(&self) -> Now {
        let has_svid = self.follows_svid && !self.is_expired && matches!(self.svid, Svid::Ready { .. });
        let (is_known, decides, is_quiet) = (self.is_known, self.decides, self.open == 0);
        Now { time: self.time, has_svid, is_known, decides, open: self.open, is_quiet }
    }

    pub(super) fn hear(&mut self, event: Event) {
        let steps = self.life.take(event, &self.now());
        self.act(steps);
        self.check();
    }

    pub(super) fn want(&mut self, change: impl FnOnce(&mut Goal)) {
        change(&mut self.goal);
        self.hear(Event::Goal(self.goal.clone()));
    }

    fn act(&mut self, steps: Vec<Step>) {
        let mut steps = VecDeque::from(steps);
        while let Some(step) = steps.pop_front() {
            if let Some(answer) = self.step(step) {
                assert!(steps.is_empty(), "nothing follows on what is answered at once");
                steps.extend(self.life.take(answer, &self.now()));
            }
        }
    }

    fn step(&mut self, step: Step) -> Option<Event> {
        assert!(self.drained.is_empty(), "{step:?} after the end");
        let ends = self.goal.end.is_some();
        match step {
            Step::Stage(stage) => {
                assert!(stage >= Stage::Draining || !ends, "an ending endpoint serves nothing new");
                assert!(
                    stage != Stage::Draining || self.stage > Stage::Waiting,
                    "a drain would let the guest call out"
                );
                let may_decide = self.is_known && self.decides;
                let may_serve = self.now().has_svid && may_decide && self.was_healthy && !self.goal.suspended;
                assert!(stage != Stage::Serving || may_serve && self.ports.values().all(|listens| *listens));
                self.stage = stage;
            }
            Step::Report(phase, why, _) => self.reports.push((phase, why)),
            Step::Open { order, listen } => {
                assert!(!ends, "an ending endpoint opens nothing");
                assert!(!listen || order.state == State::Ready, "it listens on READY only");
                if self.is_blocked {
                    let failure = Failure { why: Why::BindFailed, message: String::new() };
                    return Some(Event::Opened(Err(failure)));
                }
                self.has_acceptor = true;
                let wanted = order.workload.ports.iter().map(|port| port.port);
                self.is_left &= !listen;
                let listens = |number: u16| listen || self.ports.get(&number).is_some_and(|listens| *listens);
                self.ports = wanted.map(|number| (number, listens(number))).collect();
                return Some(Event::Opened(Ok(())));
            }
            Step::CloseGuest => {
                assert!(ends || self.goal.suspended, "nothing else changed");
                self.has_acceptor = false;
            }
            Step::AwaitGuest(_) | Step::GuestLost => {}
            Step::FollowSvid => {
                assert!(!ends);
                self.follows_svid = true;
                return Some(Event::Svid(self.svid.clone()));
            }
            Step::AddRoute => {
                assert!(!ends && !self.adds_route && !self.releases_route, "one at a time");
                self.adds_route = true;
            }
            Step::ReleaseRoute => {
                assert!(ends && !self.adds_route && self.stage == Stage::Closed, "the route goes last");
                self.releases_route = true;
            }
            Step::AskCredentials => self.asked = Some(Asked::Credentials),
            Step::Check(_) => self.asked = Some(Asked::App),
            Step::Share(is_served) => {
                let listens = !self.is_left && self.ports.values().all(|listens| *listens);
                assert!(!is_served || listens && self.decides, "nobody may count on it");
                (self.shares, self.has_heard) = ((Some(is_served), self.shares.1 + 1), false);
            }
            Step::LeaveCallers => {
                assert!(!ends && self.other && self.shares.0 == Some(false));
                self.is_left = true;
                self.ports.values_mut().for_each(|listens| *listens = false);
            }
            Step::TakeCallers(order) => {
                assert!(!ends && !self.other && self.is_left && order.state == State::Ready);
                self.is_left = false;
                self.ports.values_mut().for_each(|listens| *listens = true);
            }
            Step::StopAsking => self.asked = None,
            Step::GiveBack => {
                self.ports.clear();
                self.shares.0 = None;
                self.follows_svid = false;
            }
            Step::Drained(why, cut) => self.drained.push((why, cut)),
        }
        None
    }

    fn check(&self) {
        let (ends, is_revoked) = (self.goal.end.is_some(), matches!(self.svid, Svid::Revoked(_)));
        assert!(!ends || self.stage >= Stage::Draining, "{:?}", self.stage);
        if !ends && (self.goal.suspended || is_revoked && self.follows_svid) {
            assert_eq!(self.stage, Stage::Waiting, "nobody may use what was taken back");
        }
        assert!(ends || self.other || !self.is_left, "somebody must answer callers");
        if self.life.is_over() {
            let held = (self.has_acceptor, self.follows_svid, self.has_route, self.adds_route, self.releases_route);
            assert_eq!(held, (false, false, false, false, false), "what is over holds nothing");
            assert!(
                self.ports.is_empty() && self.shares.0.is_none() && self.asked.is_none() && self.drained.len() == 1
            );
        }
    }

    /// The other instance serves the callers or does not, and the life hears of it if it wants to.
    pub(super) fn other(&mut self, serves: bool) {
        self.other = serves;
        if self.shares.0 == Some(false) && self.has_heard != serves {
            self.has_heard = serves;
            self.hear(Event::Other(serves));
        }
    }

    /// Answers what the app or the credentials were asked.
    pub(super) fn answer(&mut self, is_good: bool) {
        match self.asked.take() {
            Some(Asked::Credentials) => self.hear(Event::Credentials),
            Some(Asked::App) => {
                self.was_healthy |= is_good;
                let sick = Sick { port: 1, reason: Reason::GuestRefused, others_answer: false, remedy: "" };
                self.hear(Event::Checked { result: if is_good { Ok(()) } else { Err(sick) }, is_gone: false });
            }
            None => {}
        }
    }

    /// Answers what was asked about the route.
    pub(super) fn route(&mut self, is_good: bool) {
        if self.adds_route {
            (self.adds_route, self.has_route) = (false, is_good);
            self.hear(Event::Routed(if is_good { Ok(()) } else { Err(String::new()) }));
        } else if self.releases_route {
            (self.releases_route, self.has_route) = (false, false);
            self.hear(Event::Released);
        }
    }

    pub(super) fn wait(&mut self, time: Duration) {
        let until = self.time + time;
        while let Some(wakes) = self.life.wakes().filter(|wakes| *wakes <= until) {
            self.time = self.time.max(wakes);
            self.wakes += 1;
            self.hear(Event::Time);
        }
        self.time = until;
    }

    pub(super) fn has_come_to(&self, phase: Phase) -> bool {
        self.reports.iter().any(|(told, _)| *told == phase)
    }
}
