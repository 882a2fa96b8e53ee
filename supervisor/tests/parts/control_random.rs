//! Property test that drives the control service with random events and checks the event log of a fake data plane.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use nova_audit::Reason;
use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend;
use nova_proto::ids::PodUid;
use nova_proto::phase::Phase;
use nova_supervisor::control::{EndpointKey, EndpointResult, Timing, Update, convert};
use nova_supervisor::endpoint::EndpointStage;
use proptest::prelude::*;

use crate::control_support::{TestNode, endpoint, fast_timing, port, until};

const PODS: [&str; 3] = ["a", "b", "c"];
const STATES: [proto::State; 3] = [proto::State::Pending, proto::State::Ready, proto::State::Draining];

/// Pod index, generation, CID (which also selects the address), state index, second port, and hybrid vsock backend.
type EndpointParams = (usize, u64, u32, usize, bool, bool);

#[derive(Debug, Clone)]
enum Action {
    Upsert(EndpointParams),
    Remove(usize, u64),
    Snapshot(Vec<EndpointParams>),
    /// The guest's presence connection is restored (`true`) or lost (`false`).
    Presence(usize, u64, bool),
    Health(usize, bool),
    Revoke(usize, bool),
    Policy(bool),
    /// A client connects and stays connected.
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

/// Returns the endpoint that is in every snapshot and never changes.
fn steady_endpoint() -> EndpointResult {
    convert::endpoint(endpoint("steady", 1, 99, proto::State::Ready), None)
}

async fn apply_action(node: &TestNode, action: Action, connections: &mut Vec<Box<dyn Send>>) {
    let uid = |pod: usize| PODS[pod].parse::<PodUid>().unwrap();
    match action {
        Action::Upsert(params) => node.control.apply(Update::Upsert(Box::new(build_endpoint(params)))).await,
        Action::Remove(pod, generation) => {
            node.control.apply(Update::Remove(EndpointKey { pod: uid(pod), generation })).await
        }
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
            let table = node.table.load();
            if let Some(endpoint) = table.get(&uid(pod)).filter(|current| current.stage() == EndpointStage::Serving) {
                connections.extend(endpoint.try_admit().ok().map(|admission| Box::new(admission) as Box<dyn Send>));
            }
        }
        Action::Wait(millis) => tokio::time::sleep(Duration::from_millis(millis)).await,
    }
}

/// Resources held after replaying the data plane's event log, validated event by event.
#[derive(Default)]
struct Ledger {
    held: BTreeSet<String>,
    /// The newest generation of each pod.
    newest: BTreeMap<String, u64>,
    /// Every generation that was started.
    started: BTreeSet<(String, u64)>,
}

impl Ledger {
    fn replay(lines: &[String]) -> Self {
        let mut ledger = Self::default();
        for line in lines {
            let (event, subject) = line.split_once(' ').unwrap();
            match event {
                "acceptor+" => ledger.start_generation(subject),
                "acceptor-" => {
                    assert!(ledger.held.remove(&format!("acceptor {subject}")), "{line}: acceptor is not open")
                }
                "listen" => assert!(ledger.held.insert(format!("listener {subject}")), "{line}: already listening"),
                "close" => assert!(ledger.held.remove(&format!("listener {subject}")), "{line}: not listening"),
                // The route is requested again when a guest returns.
                "route+" => {
                    ledger.held.insert(format!("route {subject}"));
                }
                "route-" => assert!(ledger.held.remove(&format!("route {subject}")), "{line}: no such route"),
                // Bound sockets close on drop, and listeners close when a drain starts.
                "bind" | "closed" => {}
                other => panic!("unknown event {other}"),
            }
        }

        ledger
    }

    fn start_generation(&mut self, subject: &str) {
        let (pod, generation) = subject.split_once(':').unwrap();
        let generation = generation.parse().unwrap();
        let prefix = format!("acceptor {pod}:");
        assert!(!self.held.iter().any(|held| held.starts_with(&prefix)), "two generations of {pod} are active at once");

        let newest = self.newest.entry(pod.to_owned()).or_default();
        assert!(generation >= *newest, "{subject} is stale");

        *newest = generation;
        self.started.insert((pod.to_owned(), generation));
        self.held.insert(format!("acceptor {subject}"));
    }
}

async fn run_scenario(actions: Vec<Action>) {
    // Short enough to expire during the run.
    let svid_timeout = Duration::from_millis(500);
    let abort_timeout = Duration::from_secs(2);
    let node = TestNode::with_timing(Timing { svid_timeout, abort_timeout, ..fast_timing() });
    node.control.apply(Update::Snapshot { epoch: 1, rows: vec![steady_endpoint()] }).await;
    until("the steady endpoint is serving", || node.endpoint("steady").stage() == EndpointStage::Serving).await;
    let before = node.endpoint("steady");
    let mut connections: Vec<Box<dyn Send>> = vec![Box::new(before.try_admit().unwrap())];
    for action in actions {
        apply_action(&node, action, &mut connections).await;
    }
    let steady = node.endpoint("steady");
    assert!(Arc::ptr_eq(&before, &steady));
    assert_eq!((steady.stage(), steady.open_connections()), (EndpointStage::Serving, 1));
    let lines = node.events.entries();
    let steady_events: Vec<_> = lines.iter().filter(|line| line.contains("steady")).collect();
    assert_eq!(steady_events, ["bind steady:1 443", "acceptor+ steady:1", "listen steady:1 443"]);

    node.control.apply(Update::Snapshot { epoch: 1, rows: Vec::new() }).await;
    until("all endpoints are removed, including those with connections", || node.table.load().is_empty()).await;
    let ledger = Ledger::replay(&node.events.entries());
    assert!(ledger.held.is_empty(), "{:?}", ledger.held);
    let released = || node.subscriptions.entries().iter().filter(|line| line.ends_with("unsubscribed")).count();
    until("all SVID subscriptions are released", || released() * 2 == node.subscriptions.entries().len()).await;

    let mut drained = BTreeSet::new();
    while let Ok(status) = tokio::time::timeout(Duration::from_secs(1), node.control.statuses().next()).await {
        if status.phase == Phase::Drained {
            drained.insert((status.pod, status.generation));
        }
    }
    assert!(ledger.started.is_subset(&drained), "drained {:?}, but started {:?}", drained, ledger.started);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn upholds_invariants_under_random_events(actions in prop::collection::vec(arb_action(), 0..40)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.unwrap().block_on(run_scenario(actions));
    }
}
