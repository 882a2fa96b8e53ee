//! The whole control service, with everything that can happen to it in any order, against the books of its data plane.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend;
use nova_proto::ids::PodUid;
use nova_supervisor::control::{Key, Phase, Row, Timing, Update, convert};
use nova_supervisor::endpoint::Stage;
use nova_supervisor::reason::Reason;
use proptest::prelude::*;

use crate::control_support::{Node, endpoint, fast, port, until};

const PODS: [&str; 3] = ["a", "b", "c"];
const STATES: [proto::State; 3] = [proto::State::Pending, proto::State::Ready, proto::State::Draining];

/// An endpoint of a source: pod, generation, CID and address, state, whether it has a second port and a hybrid socket.
type Ordered = (usize, u64, u32, usize, bool, bool);

#[derive(Debug, Clone)]
enum Act {
    Upsert(Ordered),
    Remove(usize, u64),
    Snapshot(Vec<Ordered>),
    /// The presence connection of a guest has ended, or is back.
    Presence(usize, u64, bool),
    Health(usize, bool),
    Revoke(usize, bool),
    Policy(bool),
    /// Somebody connects and stays.
    Connect(usize),
    Wait(u64),
}

fn ordered() -> impl Strategy<Value = Ordered> {
    (0..PODS.len(), 1..4_u64, 3..7_u32, 0..STATES.len(), any::<bool>(), any::<bool>())
}

fn act() -> impl Strategy<Value = Act> {
    let pod = || 0..PODS.len();
    prop_oneof![
        6 => ordered().prop_map(Act::Upsert),
        3 => (pod(), 1..4_u64).prop_map(|(pod, generation)| Act::Remove(pod, generation)),
        2 => prop::collection::vec(ordered(), 0..4).prop_map(Act::Snapshot),
        2 => (pod(), 1..4_u64, any::<bool>()).prop_map(|(pod, generation, back)| Act::Presence(pod, generation, back)),
        2 => (pod(), any::<bool>()).prop_map(|(pod, is_well)| Act::Health(pod, is_well)),
        2 => (pod(), any::<bool>()).prop_map(|(pod, is_revoked)| Act::Revoke(pod, is_revoked)),
        1 => any::<bool>().prop_map(Act::Policy),
        2 => pod().prop_map(Act::Connect),
        6 => (0..1500_u64).prop_map(Act::Wait),
    ]
}

fn row((pod, generation, cid, state, has_second, is_hybrid): Ordered) -> Row {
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
fn steady() -> Row {
    convert::endpoint(endpoint("steady", 1, 99, proto::State::Ready), None)
}

async fn happen(node: &Node, act: Act, connections: &mut Vec<Box<dyn Send>>) {
    let uid = |pod: usize| PODS[pod].parse::<PodUid>().expect("valid");
    match act {
        Act::Upsert(ordered) => node.control.apply(Update::Upsert(Box::new(row(ordered)))).await,
        Act::Remove(pod, generation) => node.control.apply(Update::Remove(Key { pod: uid(pod), generation })).await,
        Act::Snapshot(all) => {
            let rows = all.into_iter().map(row).chain([steady()]).collect();
            node.control.apply(Update::Snapshot { epoch: 1, rows }).await;
        }
        Act::Presence(pod, generation, true) => node.control.presence_back(&uid(pod), generation),
        Act::Presence(pod, generation, false) => node.control.presence_lost(&uid(pod), generation),
        Act::Health(pod, is_well) => {
            node.plane.set_health(PODS[pod], if is_well { Ok(()) } else { Err(Reason::GuestRefused) });
        }
        Act::Revoke(pod, is_revoked) => node.identity.set_revoked(PODS[pod], is_revoked),
        Act::Policy(knows) => node.policy.set_knows(knows),
        Act::Connect(pod) => {
            if let Some(endpoint) = node.table.load().get(&uid(pod)).filter(|now| now.stage() == Stage::Serving) {
                connections.extend(endpoint.take_connection().ok().map(|open| Box::new(open) as Box<dyn Send>));
            }
        }
        Act::Wait(millis) => tokio::time::sleep(Duration::from_millis(millis)).await,
    }
}

/// What is held after everything in the diary, which must make sense line by line.
#[derive(Default)]
struct Books {
    held: BTreeSet<String>,
    /// The newest generation of each pod.
    newest: BTreeMap<String, u64>,
    /// Every generation that began.
    began: BTreeSet<(String, u64)>,
}

impl Books {
    fn read(lines: &[String]) -> Self {
        let mut books = Self::default();
        for line in lines {
            let (what, whose) = line.split_once(' ').expect("two words");
            match what {
                "acceptor+" => books.begin(whose),
                "acceptor-" => assert!(books.held.remove(&format!("acceptor {whose}")), "{line}: it was closed"),
                "listen" => assert!(books.held.insert(format!("listener {whose}")), "{line}: it listens already"),
                "close" => assert!(books.held.remove(&format!("listener {whose}")), "{line}: it does not listen"),
                // Asked for again when a guest is back.
                "route+" => {
                    books.held.insert(format!("route {whose}"));
                }
                "route-" => assert!(books.held.remove(&format!("route {whose}")), "{line}: there is none"),
                // Bound sockets close themselves, and listeners close at the begin of a drain.
                "bind" | "closed" => {}
                other => panic!("{other}?"),
            }
        }
        books
    }

    fn begin(&mut self, whose: &str) {
        let (pod, generation) = whose.split_once(':').expect("pod and generation");
        let generation = generation.parse().expect("a number");
        let others = format!("acceptor {pod}:");
        assert!(!self.held.iter().any(|held| held.starts_with(&others)), "two generations of {pod} at a time");
        let newest = self.newest.entry(pod.to_owned()).or_default();
        assert!(generation >= *newest, "{whose} is stale");
        *newest = generation;
        self.began.insert((pod.to_owned(), generation));
        self.held.insert(format!("acceptor {whose}"));
    }
}

async fn live(acts: Vec<Act>) {
    // Short, so that they pass while things happen.
    let (svid_deadline, cut_deadline) = (Duration::from_millis(500), Duration::from_secs(2));
    let node = Node::with(Timing { svid_deadline, cut_deadline, ..fast() });
    node.control.apply(Update::Snapshot { epoch: 1, rows: vec![steady()] }).await;
    until("the steady one serves", || node.endpoint("steady").stage() == Stage::Serving).await;
    let before = node.endpoint("steady");
    let mut connections: Vec<Box<dyn Send>> = vec![Box::new(before.take_connection().expect("below the cap"))];
    for act in acts {
        happen(&node, act, &mut connections).await;
    }
    let steady = node.endpoint("steady");
    assert!(Arc::ptr_eq(&before, &steady) && steady.stage() == Stage::Serving && steady.open_connections() == 1);
    let lines = node.diary.lines();
    let of_steady: Vec<_> = lines.iter().filter(|line| line.contains("steady")).collect();
    assert_eq!(of_steady, ["bind steady:1 443", "acceptor+ steady:1", "listen steady:1 443"]);

    node.control.apply(Update::Snapshot { epoch: 1, rows: Vec::new() }).await;
    until("everything has ended, also what is connected", || node.table.load().is_empty()).await;
    let books = Books::read(&node.diary.lines());
    assert!(books.held.is_empty(), "{:?}", books.held);
    let forgotten = || node.asked.lines().iter().filter(|line| line.ends_with("is forgotten")).count();
    until("nobody follows an SVID", || forgotten() * 2 == node.asked.lines().len()).await;

    let mut drained = BTreeSet::new();
    while let Ok(status) = tokio::time::timeout(Duration::from_secs(1), node.control.board().next()).await {
        if status.phase == Phase::Drained {
            drained.insert((status.pod, status.generation));
        }
    }
    assert!(books.began.is_subset(&drained), "{:?} of {:?}", drained, books.began);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn whatever_happens_nothing_stale_serves_nothing_is_left_and_what_did_not_change_goes_on(
        acts in prop::collection::vec(act(), 0..40),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.expect("a runtime").block_on(live(acts));
    }
}
