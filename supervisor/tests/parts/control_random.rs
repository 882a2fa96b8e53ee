//! The whole control service, with everything that can happen to it in any order, against the books of its data plane.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend;
use nova_proto::ids::PodUid;
use nova_supervisor::control::{EndpointKey, Phase, EndpointResult, Timing, Update, convert};
use nova_supervisor::endpoint::EndpointStage;
use nova_supervisor::reason::Reason;
use proptest::prelude::*;

use crate::control_support::{TestNode, endpoint, fast_timing, port, until};

const PODS: [&str; 3] = ["a", "b", "c"];
const STATES: [proto::State; 3] = [proto::State::Pending, proto::State::Ready, proto::State::Draining];

/// An endpoint of a source: pod, generation, CID and address, state, whether it has a second port and a hybrid socket.
type EndpointParams = (usize, u64, u32, usize, bool, bool);

#[derive(Debug, Clone)]
enum Action {
    Upsert(EndpointParams),
    Remove(usize, u64),
    Snapshot(Vec<EndpointParams>),
    /// The presence connection of a guest has ended, or is back.
    Presence(usize, u64, bool),
    Health(usize, bool),
    Revoke(usize, bool),
    Policy(bool),
    /// Somebody connects and stays.
    Connect(usize),
    Wait(u64),
}

fn endpoint_params() -> impl Strategy<Value = EndpointParams> {
    (0..PODS.len(), 1..4_u64, 3..7_u32, 0..STATES.len(), any::<bool>(), any::<bool>())
}

fn arb_action() -> impl Strategy<Value = Action> {
    let pod = || 0..PODS.len();
    prop_oneof![
        6 => endpoint_params().prop_map(Action::Upsert),
        3 => (pod(), 1..4_u64).prop_map(|(pod, generation)| Action::Remove(pod, generation)),
        2 => prop::collection::vec(endpoint_params(), 0..4).prop_map(Action::Snapshot),
        2 => (pod(), 1..4_u64, any::<bool>()).prop_map(|(pod, generation, is_present)| Action::Presence(pod, generation, is_present)),
        2 => (pod(), any::<bool>()).prop_map(|(pod, is_healthy)| Action::Health(pod, is_healthy)),
        2 => (pod(), any::<bool>()).prop_map(|(pod, is_revoked)| Action::Revoke(pod, is_revoked)),
        1 => any::<bool>().prop_map(Action::Policy),
        2 => pod().prop_map(Action::Connect),
        6 => (0..1500_u64).prop_map(Action::Wait),
    ]
}

fn build_endpoint((pod, generation, cid, state, has_second, is_hybrid): EndpointParams) -> EndpointResult {
    let mut row = endpoint(PODS[pod], generation, cid, STATES[state]);
    row.drain_timeout_ms = Some(300);
    if has_second {
        row.ports.push(port("second", 444));
    }
    if is_hybrid {
        let file = "v.sock".to_owned();
        row.backend = Some(Backend::Hybrid(proto::HybridVsock { file, ..proto::HybridVsock::default() }));
    }
    convert::endpoint(row, None)
}

/// In every snapshot, and never changed.
fn steady_endpoint() -> EndpointResult {
    convert::endpoint(endpoint("steady", 1, 99, proto::State::Ready), None)
}

async fn apply_action(node: &TestNode, action: Action, connections: &mut Vec<Box<dyn Send>>) {
    let uid = |pod: usize| PODS[pod].parse::<PodUid>().expect("valid");
    match action {
        Action::Upsert(params) => node.control.apply(Update::Upsert(Box::new(build_endpoint(params)))).await,
        Action::Remove(pod, generation) => node.control.apply(Update::Remove(EndpointKey { pod: uid(pod), generation })).await,
        Action::Snapshot(endpoints) => {
            let rows = endpoints.into_iter().map(build_endpoint).chain([steady_endpoint()]).collect();
            node.control.apply(Update::Snapshot { epoch: 1, rows }).await;
        }
        Action::Presence(pod, generation, true) => node.control.presence_restored(&uid(pod), generation),
        Action::Presence(pod, generation, false) => node.control.presence_lost(&uid(pod), generation),
        Action::Health(pod, is_healthy) => {
            node.plane.set_health(PODS[pod], if is_healthy { Ok(()) } else { Err(Reason::GuestRefused) });
        }
        Action::Revoke(pod, is_revoked) => node.identity.set_revoked(PODS[pod], is_revoked),
        Action::Policy(is_known) => node.policy.set_has_workloads(is_known),
        Action::Connect(pod) => {
            if let Some(endpoint) = node.table.load().get(&uid(pod)).filter(|current| current.stage() == EndpointStage::Serving) {
                connections.extend(endpoint.try_admit().ok().map(|admission| Box::new(admission) as Box<dyn Send>));
            }
        }
        Action::Wait(millis) => tokio::time::sleep(Duration::from_millis(millis)).await,
    }
}

/// What is held after everything in the diary, which must make sense line by line.
#[derive(Default)]
struct Ledger {
    held: BTreeSet<String>,
    /// The newest generation of each pod.
    newest: BTreeMap<String, u64>,
    /// Every generation that began.
    started: BTreeSet<(String, u64)>,
}

impl Ledger {
    fn replay(lines: &[String]) -> Self {
        let mut ledger = Self::default();
        for line in lines {
            let (event, subject) = line.split_once(' ').expect("two words");
            match event {
                "acceptor+" => ledger.start_generation(subject),
                "acceptor-" => assert!(ledger.held.remove(&format!("acceptor {subject}")), "{line}: it was closed"),
                "listen" => assert!(ledger.held.insert(format!("listener {subject}")), "{line}: it listens already"),
                "close" => assert!(ledger.held.remove(&format!("listener {subject}")), "{line}: it does not listen"),
                // Asked for again when a guest is back.
                "route+" => {
                    ledger.held.insert(format!("route {subject}"));
                }
                "route-" => assert!(ledger.held.remove(&format!("route {subject}")), "{line}: there is none"),
                // Bound sockets close themselves, and listeners close at the begin of a drain.
                "bind" | "closed" => {}
                other => panic!("{other}?"),
            }
        }
        ledger
    }

    fn start_generation(&mut self, subject: &str) {
        let (pod, generation) = subject.split_once(':').expect("pod and generation");
        let generation = generation.parse().expect("a number");
        let prefix = format!("acceptor {pod}:");
        assert!(!self.held.iter().any(|held| held.starts_with(&prefix)), "two generations of {pod} at a time");
        let newest = self.newest.entry(pod.to_owned()).or_default();
        assert!(generation >= *newest, "{subject} is stale");
        *newest = generation;
        self.started.insert((pod.to_owned(), generation));
        self.held.insert(format!("acceptor {subject}"));
    }
}

async fn run_scenario(actions: Vec<Action>) {
    // Short, so that they pass while things happen.
    let (svid_timeout, abort_timeout) = (Duration::from_millis(500), Duration::from_secs(2));
    let node = TestNode::with_timing(Timing { svid_timeout, abort_timeout, ..fast_timing() });
    node.control.apply(Update::Snapshot { epoch: 1, rows: vec![steady_endpoint()] }).await;
    until("the steady one serves", || node.endpoint("steady").stage() == EndpointStage::Serving).await;
    let before = node.endpoint("steady");
    let mut connections: Vec<Box<dyn Send>> = vec![Box::new(before.try_admit().expect("below the cap"))];
    for action in actions {
        apply_action(&node, action, &mut connections).await;
    }
    let steady = node.endpoint("steady");
    assert!(Arc::ptr_eq(&before, &steady) && steady.stage() == EndpointStage::Serving && steady.open_connections() == 1);
    let lines = node.events.entries();
    let steady_events: Vec<_> = lines.iter().filter(|line| line.contains("steady")).collect();
    assert_eq!(steady_events, ["bind steady:1 443", "acceptor+ steady:1", "listen steady:1 443"]);

    node.control.apply(Update::Snapshot { epoch: 1, rows: Vec::new() }).await;
    until("everything has ended, also what is connected", || node.table.load().is_empty()).await;
    let ledger = Ledger::replay(&node.events.entries());
    assert!(ledger.held.is_empty(), "{:?}", ledger.held);
    let released = || node.subscriptions.entries().iter().filter(|line| line.ends_with("is forgotten")).count();
    until("nobody follows an SVID", || released() * 2 == node.subscriptions.entries().len()).await;

    let mut drained = BTreeSet::new();
    while let Ok(status) = tokio::time::timeout(Duration::from_secs(1), node.control.statuses().next()).await {
        if status.phase == Phase::Drained {
            drained.insert((status.pod, status.generation));
        }
    }
    assert!(ledger.started.is_subset(&drained), "{:?} of {:?}", drained, ledger.started);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn upholds_invariants_under_random_events(
        actions in prop::collection::vec(arb_action(), 0..40),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.expect("a runtime").block_on(run_scenario(actions));
    }
}
