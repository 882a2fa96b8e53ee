//! An agent that keeps all rules, and one for each that breaks it.

use nova_proto::control::endpoint::Backend;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Endpoint, EndpointKey, HybridVsock, Snapshot};

use super::super::rules::Outcome;
use super::*;

const COOLDOWN: Duration = Duration::from_secs(1);
const NONE: [Rule; 0] = [];

/// An agent whose every word the test decides.
struct Agent {
    checker: Checker,
    revision: u64,
    at: Duration,
}

impl Agent {
    /// Slot 0 is connected and knows that there are no pods.
    fn new() -> Self {
        let checker = Checker::new(Expected { cooldown: COOLDOWN, dedicated: String::new() });
        let mut agent = Self { checker, revision: 0, at: Duration::ZERO };
        agent.checker.connected(0);
        agent.snapshot(Vec::new());
        agent
    }

    fn update(&mut self, op: Op) -> EndpointUpdate {
        self.revision += 1;
        EndpointUpdate { op: Some(op), revision: self.revision, epoch: 1, live_slots: 1 }
    }

    fn tell(&mut self, op: Op) {
        let update = self.update(op);
        self.checker.told(self.at, 0, &update);
    }

    fn snapshot(&mut self, endpoints: Vec<Endpoint>) {
        self.tell(Op::Snapshot(Snapshot { endpoints }));
    }

    fn upsert(&mut self, endpoint: &Endpoint) {
        self.tell(Op::Upsert(endpoint.clone()));
    }

    fn remove(&mut self, endpoint: &Endpoint) {
        let key = EndpointKey { pod_uid: endpoint.pod_uid.clone(), generation: endpoint.generation };
        self.tell(Op::Remove(key));
    }

    fn hear(&mut self, endpoint: &Endpoint, phase: Phase) {
        let (pod_uid, generation) = (endpoint.pod_uid.clone(), endpoint.generation);
        self.checker.said(0, &EndpointStatus { pod_uid, generation, phase: phase as i32, ..EndpointStatus::default() });
    }

    /// Takes a pod to READY as it should be.
    fn serve(&mut self, endpoint: &Endpoint) {
        self.upsert(endpoint);
        self.hear(endpoint, Phase::Healthy);
        self.upsert(&in_state(endpoint, State::Ready));
    }

    /// The broken rules.
    fn broken(&self) -> Vec<Rule> {
        let verdicts = self.checker.verdicts().into_iter();
        verdicts.filter(|verdict| verdict.outcome == Outcome::Broken).map(|verdict| verdict.rule).collect()
    }
}

fn pod(name: &str, generation: u64) -> Endpoint {
    let token = name.bytes().chain(generation.to_be_bytes()).chain([0; 16]).take(16).collect();
    Endpoint {
        workload_id: name.into(),
        spiffe_id: format!("spiffe://dev.invalid/t/t/w/{name}"),
        pod_uid: name.into(),
        generation,
        workload_ip: "10.64.3.21".into(),
        isolation: "shared".into(),
        state: State::Pending as i32,
        boot_token: token,
        backend: Some(Backend::Hybrid(HybridVsock { file: "v.sock".into(), ..HybridVsock::default() })),
        ..Endpoint::default()
    }
}

fn in_state(endpoint: &Endpoint, state: State) -> Endpoint {
    Endpoint { state: state as i32, ..endpoint.clone() }
}

#[test]
fn an_agent_that_keeps_every_rule_is_told_so_for_each() {
    let mut agent = Agent::new();
    let (first, second, other) = (pod("a", 1), pod("a", 2), pod("b", 1));
    agent.serve(&first);
    agent.checker.settled();
    agent.checker.lost(0, None);
    agent.checker.connected(0);
    agent.snapshot(vec![in_state(&first, State::Ready)]);
    agent.upsert(&in_state(&first, State::Draining));
    agent.serve(&second);
    agent.upsert(&in_state(&second, State::Draining));
    agent.hear(&second, Phase::Drained);
    agent.remove(&second);
    agent.at += COOLDOWN;
    agent.upsert(&other);
    assert_eq!(agent.broken(), NONE);
    let unseen = agent.checker.verdicts().into_iter().filter(|verdict| verdict.outcome == Outcome::NotSeen);
    assert_eq!(unseen.map(|verdict| verdict.rule).collect::<Vec<_>>(), NONE);
    assert!(agent.checker.is_complete());
}

#[test]
fn a_pod_that_becomes_ready_before_anybody_has_reached_it_is_found_out() {
    let mut agent = Agent::new();
    agent.upsert(&pod("a", 1));
    agent.hear(&pod("a", 1), Phase::SvidReady);
    agent.upsert(&in_state(&pod("a", 1), State::Ready));
    assert_eq!(agent.broken(), [Rule::ReadyAfterHealthy]);
}

#[test]
fn a_removal_without_a_drain_or_before_its_end_is_found_out() {
    let mut agent = Agent::new();
    agent.serve(&pod("a", 1));
    agent.remove(&pod("a", 1));
    assert_eq!(agent.broken(), [Rule::DrainingFirst]);
    let mut agent = Agent::new();
    agent.serve(&pod("a", 1));
    agent.upsert(&in_state(&pod("a", 1), State::Draining));
    agent.hear(&pod("a", 1), Phase::DrainingNow);
    agent.remove(&pod("a", 1));
    assert_eq!(agent.broken(), [Rule::RemovedWhenDrained]);
}

#[test]
fn an_address_that_does_not_rest_is_found_out() {
    let mut agent = Agent::new();
    agent.upsert(&in_state(&pod("a", 1), State::Draining));
    agent.hear(&pod("a", 1), Phase::Drained);
    agent.remove(&pod("a", 1));
    agent.at += COOLDOWN / 2;
    agent.upsert(&pod("b", 1));
    assert_eq!(agent.broken(), [Rule::AddressRests]);
    let mut agent = Agent::new();
    agent.upsert(&pod("a", 1));
    agent.upsert(&pod("b", 1));
    assert_eq!(agent.broken(), [Rule::AddressRests], "two have it at once");
}

#[test]
fn a_restart_with_the_old_generation_or_the_old_token_is_found_out() {
    let mut agent = Agent::new();
    agent.serve(&pod("a", 2));
    agent.upsert(&pod("a", 1));
    assert_eq!(agent.broken(), [Rule::GenerationsGrow]);
    let mut agent = Agent::new();
    agent.serve(&pod("a", 1));
    agent.upsert(&Endpoint { boot_token: pod("a", 1).boot_token, ..pod("a", 2) });
    assert_eq!(agent.broken(), [Rule::FreshTokens]);
}

#[test]
fn what_changes_within_a_generation_is_found_out() {
    let mut agent = Agent::new();
    agent.serve(&pod("a", 1));
    agent.upsert(&pod("a", 1));
    assert_eq!(agent.broken(), [Rule::StateGoesForward]);
    let mut agent = Agent::new();
    agent.upsert(&pod("a", 1));
    agent.upsert(&Endpoint { workload_ip: "10.64.3.22".into(), ..pod("a", 1) });
    assert_eq!(agent.broken(), [Rule::FixedInGeneration]);
}

#[test]
fn what_is_said_twice_or_out_of_turn_is_found_out() {
    let mut agent = Agent::new();
    agent.upsert(&pod("a", 1));
    agent.upsert(&pod("a", 1));
    assert_eq!(agent.broken(), [Rule::NothingTwice]);
    let mut agent = Agent::new();
    agent.snapshot(Vec::new());
    assert_eq!(agent.broken(), [Rule::NothingTwice], "nothing is new in it");
    let mut agent = Agent::new();
    agent.revision = 0;
    agent.upsert(&pod("a", 1));
    assert_eq!(agent.broken(), [Rule::RevisionsGrow]);
    let mut agent = Agent::new();
    agent.checker.connected(1);
    let update = agent.update(Op::Upsert(pod("a", 1)));
    agent.checker.told(agent.at, 1, &update);
    assert_eq!(agent.broken(), [Rule::SnapshotFirst]);
}

#[test]
fn a_restart_because_a_supervisor_went_away_is_found_out() {
    let mut agent = Agent::new();
    agent.serve(&pod("a", 1));
    agent.checker.lost(0, None);
    agent.checker.connected(0);
    agent.snapshot(vec![pod("a", 2)]);
    assert_eq!(agent.broken(), [Rule::UntouchedByReconnect]);
}

#[test]
fn a_wrong_count_of_supervisors_counts_only_when_nothing_more_comes() {
    let mut agent = Agent::new();
    agent.upsert(&pod("a", 1));
    assert!(agent.checker.is_settled(false) && !agent.checker.is_settled(true), "it waits for READY");
    agent.checker.connected(1);
    assert!(!agent.checker.is_settled(false), "the second one has heard nothing");
    assert_eq!(agent.broken(), NONE);
    agent.checker.settled();
    assert_eq!(agent.broken(), [Rule::LiveSlots]);
}

#[test]
fn an_endpoint_that_a_supervisor_would_refuse_is_found_out_with_its_reasons() {
    let mut agent = Agent::new();
    agent.upsert(&Endpoint { boot_token: vec![0; 16], workload_ip: "224.0.0.1".into(), ..pod("a", 1) });
    agent.upsert(&Endpoint { isolation: "dedicated".into(), workload_ip: "10.64.3.22".into(), ..pod("b", 1) });
    assert_eq!(agent.broken(), [Rule::WholeEndpoints, Rule::OwnEndpoints]);
    let verdicts = agent.checker.verdicts();
    let seen = &verdicts.iter().find(|verdict| verdict.rule == Rule::WholeEndpoints).expect("judged").seen;
    assert!(seen.contains("bad_token: ") && seen.contains("bad_ip: "), "{seen}");
}
