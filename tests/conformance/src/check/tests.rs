//! Checker tests: one conforming agent, and a violation of each rule.

use nova_proto::control::endpoint::Backend;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{AddressUpdate, Endpoint, EndpointKey, HybridVsock, Snapshot, Subnets};
use nova_testkit::node::fake_agent::{address_table, listed_pod};

use super::super::rules::Outcome;
use super::*;

const COOLDOWN: Duration = Duration::from_secs(1);
const NONE: [Rule; 0] = [];

/// A scripted node agent.
struct FakeAgent {
    checker: Checker,
    revision: u64,
    at: Duration,
}

impl FakeAgent {
    /// Starts with slot 0 connected and an empty snapshot sent.
    fn new() -> Self {
        let checker = Checker::new(Expectations { cooldown: COOLDOWN, dedicated: String::new() });
        let mut agent = Self { checker, revision: 0, at: Duration::ZERO };
        agent.checker.on_connect(0);
        agent.snapshot(Vec::new());
        agent
    }

    fn update(&mut self, op: Op) -> EndpointUpdate {
        self.revision += 1;
        EndpointUpdate { op: Some(op), revision: self.revision, epoch: 1, live_slots: 1 }
    }

    fn send(&mut self, op: Op) {
        let update = self.update(op);
        self.checker.on_update(self.at, 0, &update);
    }

    fn snapshot(&mut self, endpoints: Vec<Endpoint>) {
        self.send(Op::Snapshot(Snapshot { endpoints, ..Snapshot::default() }));
    }

    fn upsert(&mut self, endpoint: &Endpoint) {
        self.send(Op::Upsert(endpoint.clone()));
    }

    fn remove(&mut self, endpoint: &Endpoint) {
        let key = EndpointKey { pod_uid: endpoint.pod_uid.clone(), generation: endpoint.generation };
        self.send(Op::Remove(key));
    }

    fn report_phase(&mut self, endpoint: &Endpoint, phase: Phase) {
        let pod_uid = endpoint.pod_uid.clone();
        let generation = endpoint.generation;
        let status = EndpointStatus { pod_uid, generation, phase: phase as i32, ..EndpointStatus::default() };
        self.checker.on_status(0, &status);
    }

    /// Moves a pod to READY following the protocol.
    fn serve(&mut self, endpoint: &Endpoint) {
        self.upsert(endpoint);
        self.report_phase(endpoint, Phase::Healthy);
        self.upsert(&in_state(endpoint, State::Ready));
    }

    /// Returns the violated rules.
    fn violations(&self) -> Vec<Rule> {
        let verdicts = self.checker.results.verdicts().into_iter();
        verdicts.filter(|verdict| verdict.outcome == Outcome::Failed).map(|verdict| verdict.rule).collect()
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
fn passes_conforming_agent() {
    let mut agent = FakeAgent::new();
    let first = pod("a", 1);
    let second = pod("a", 2);
    let other = pod("b", 1);
    agent.serve(&first);
    agent.checker.check_live_slots();
    agent.checker.on_disconnect(0, None);
    agent.checker.on_connect(0);
    agent.snapshot(vec![in_state(&first, State::Ready)]);
    agent.upsert(&in_state(&first, State::Draining));
    agent.serve(&second);
    agent.upsert(&in_state(&second, State::Draining));
    agent.report_phase(&second, Phase::Drained);
    agent.remove(&second);
    agent.at += COOLDOWN;
    agent.upsert(&other);
    assert_eq!(agent.violations(), NONE);

    let unseen =
        agent.checker.results.verdicts().into_iter().filter(|verdict| verdict.outcome == Outcome::NotExercised);
    assert_eq!(unseen.map(|verdict| verdict.rule).collect::<Vec<_>>(), NONE);
    assert!(agent.checker.results.is_complete());
}

#[test]
fn detects_ready_before_healthy() {
    let mut agent = FakeAgent::new();
    agent.upsert(&pod("a", 1));
    agent.report_phase(&pod("a", 1), Phase::SvidReady);
    agent.upsert(&in_state(&pod("a", 1), State::Ready));
    assert_eq!(agent.violations(), [Rule::ReadyAfterHealthy]);
}

#[test]
fn detects_removal_before_drained() {
    let mut agent = FakeAgent::new();
    agent.serve(&pod("a", 1));
    agent.remove(&pod("a", 1));
    assert_eq!(agent.violations(), [Rule::DrainBeforeRemoval]);

    let mut agent = FakeAgent::new();
    agent.serve(&pod("a", 1));
    agent.upsert(&in_state(&pod("a", 1), State::Draining));
    agent.report_phase(&pod("a", 1), Phase::DrainingNow);
    agent.remove(&pod("a", 1));
    assert_eq!(agent.violations(), [Rule::RemovedWhenDrained]);
}

#[test]
fn detects_ip_reuse_during_cooldown() {
    let mut agent = FakeAgent::new();
    agent.upsert(&in_state(&pod("a", 1), State::Draining));
    agent.report_phase(&pod("a", 1), Phase::Drained);
    agent.remove(&pod("a", 1));
    agent.at += COOLDOWN / 2;
    agent.upsert(&pod("b", 1));
    assert_eq!(agent.violations(), [Rule::IpCooldown]);

    let mut agent = FakeAgent::new();
    agent.upsert(&pod("a", 1));
    agent.upsert(&pod("b", 1));
    assert_eq!(agent.violations(), [Rule::IpCooldown], "two pods hold the address at once");
}

#[test]
fn detects_stale_generation_or_token() {
    let mut agent = FakeAgent::new();
    agent.serve(&pod("a", 2));
    agent.upsert(&pod("a", 1));
    assert_eq!(agent.violations(), [Rule::GenerationsIncrease]);

    let mut agent = FakeAgent::new();
    agent.serve(&pod("a", 1));
    agent.upsert(&Endpoint { boot_token: pod("a", 1).boot_token, ..pod("a", 2) });
    assert_eq!(agent.violations(), [Rule::UniqueTokens]);
}

#[test]
fn detects_changes_within_generation() {
    let mut agent = FakeAgent::new();
    agent.serve(&pod("a", 1));
    agent.upsert(&pod("a", 1));
    assert_eq!(agent.violations(), [Rule::StateMonotonic]);

    let mut agent = FakeAgent::new();
    agent.upsert(&pod("a", 1));
    agent.upsert(&Endpoint { workload_ip: "10.64.3.22".into(), ..pod("a", 1) });
    assert_eq!(agent.violations(), [Rule::ImmutableFields]);
}

#[test]
fn detects_duplicate_or_misordered_updates() {
    let mut agent = FakeAgent::new();
    agent.upsert(&pod("a", 1));
    agent.upsert(&pod("a", 1));
    assert_eq!(agent.violations(), [Rule::NoDuplicates]);

    let mut agent = FakeAgent::new();
    agent.snapshot(Vec::new());
    assert_eq!(agent.violations(), [Rule::NoDuplicates], "the snapshot changes nothing");

    let mut agent = FakeAgent::new();
    agent.revision = 0;
    agent.upsert(&pod("a", 1));
    assert_eq!(agent.violations(), [Rule::RevisionsIncrease]);

    let mut agent = FakeAgent::new();
    agent.checker.on_connect(1);
    let update = agent.update(Op::Upsert(pod("a", 1)));
    agent.checker.on_update(agent.at, 1, &update);
    assert_eq!(agent.violations(), [Rule::SnapshotFirst]);
}

#[test]
fn detects_restart_on_reconnect() {
    let mut agent = FakeAgent::new();
    agent.serve(&pod("a", 1));
    agent.checker.on_disconnect(0, None);
    agent.checker.on_connect(0);
    agent.snapshot(vec![pod("a", 2)]);
    assert_eq!(agent.violations(), [Rule::StableOnReconnect]);
}

#[test]
fn accepts_updates_without_counters() {
    let mut agent = FakeAgent { checker: Checker::default(), revision: 0, at: Duration::ZERO };
    for slot in [0, 1] {
        agent.checker.on_connect(slot);
        for op in [Op::Snapshot(Snapshot::default()), Op::Upsert(pod("a", 0))] {
            let update = EndpointUpdate { op: Some(op), ..EndpointUpdate::default() };
            agent.checker.on_update(Duration::ZERO, slot, &update);
        }
    }

    agent.checker.check_live_slots();
    assert!(agent.checker.is_settled(false));
    assert_eq!(agent.violations(), NONE);
}

#[test]
fn checks_live_slots_only_when_settled() {
    let mut agent = FakeAgent::new();
    agent.upsert(&pod("a", 1));
    assert!(agent.checker.is_settled(false) && !agent.checker.is_settled(true), "the pod is still pending");

    agent.checker.on_connect(1);
    assert!(!agent.checker.is_settled(false), "slot 1 has received no update");
    assert_eq!(agent.violations(), NONE);

    agent.checker.check_live_slots();
    assert_eq!(agent.violations(), [Rule::LiveSlots]);
}

#[test]
fn reports_invalid_endpoint_reasons() {
    let mut agent = FakeAgent::new();
    agent.upsert(&Endpoint { boot_token: vec![0; 16], workload_ip: "224.0.0.1".into(), ..pod("a", 1) });
    agent.upsert(&Endpoint { isolation: "dedicated".into(), workload_ip: "10.64.3.22".into(), ..pod("b", 1) });
    assert_eq!(agent.violations(), [Rule::ValidEndpoints, Rule::EndpointIsolation]);
    let verdicts = agent.checker.results.verdicts();
    let observed = &verdicts.iter().find(|verdict| verdict.rule == Rule::ValidEndpoints).unwrap().observed;
    assert!(observed.contains("boot token") && observed.contains("bad_ip: "), "{observed}");
}

/// Sends a snapshot and `updates`. Returns whether they are valid, and the warning.
fn check_addresses(sends_addresses: bool, updates: &[AddressUpdate]) -> (bool, Option<&'static str>) {
    let mut agent = FakeAgent::new();
    agent.checker.on_connect(0);
    agent.send(Op::Snapshot(Snapshot { sends_addresses, ..Snapshot::default() }));
    for update in updates {
        agent.send(Op::Addresses(update.clone()));
    }

    (!agent.violations().contains(&Rule::ValidAddresses), agent.checker.addresses.warning())
}

#[test]
fn checks_address_table() {
    let table = address_table(vec![listed_pod("t/a", "10.0.0.1")]);
    let change = AddressUpdate { remove_pods: vec!["a".into()], ..AddressUpdate::default() };
    assert_eq!(check_addresses(true, &[table.clone(), change.clone()]), (true, None));

    let invalid = [
        vec![change, table.clone()],
        vec![table.clone(), AddressUpdate { begins_table: false, ..table.clone() }],
        vec![address_table(vec![listed_pod("t/a", "0.0.0.0")])],
        vec![AddressUpdate { subnets: Some(Subnets { cidrs: vec!["10.0.0.1".into()] }), ..table.clone() }],
    ];
    for updates in invalid {
        assert!(!check_addresses(true, &updates).0, "{updates:?}");
    }
    assert!(!check_addresses(false, &[table]).0);
}

#[test]
fn warns_without_addresses_or_subnets() {
    let warning = |updates: &[AddressUpdate]| check_addresses(true, updates).1.unwrap_or_default();
    let empty = address_table(Vec::new());
    let subnets = AddressUpdate { subnets: Some(Subnets { cidrs: vec!["10.0.0.0/16".into()] }), ..empty.clone() };

    assert!(warning(&[]).contains("neither addresses nor subnets"));
    assert!(warning(&[empty]).contains("neither addresses nor subnets"));
    assert!(warning(&[AddressUpdate { ends_table: false, ..subnets.clone() }]).contains("never completed"));
    assert_eq!(warning(&[subnets]), "");
}
