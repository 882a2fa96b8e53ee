//! A full node: thousands of endpoints, all in one snapshot of novalet's stream.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend;
use nova_proto::control::supervisor_ack::Kind;
use nova_testkit::novalet::{DEADLINE, FakeNovalet, Session, endpoint, port, snapshot};
use nova_testkit::{Node, Plan, Source, X, socket_of, until_within};

use crate::pressure::cpu_time;

const FEW: u32 = 1000;
const MANY: u32 = 5000;
const ROUNDS: u64 = 3;

fn pod(number: u32) -> String {
    format!("pod-{number}")
}

fn rows(numbers: Range<u32>, generation: u64) -> Vec<proto::Endpoint> {
    static NETS: LazyLock<Vec<String>> =
        LazyLock::new(|| (0..MANY.div_ceil(250)).map(|_| nova_testkit::free_net()).collect());
    let vmm_uid = nix::unistd::getuid().as_raw();
    // Each further check would cost something.
    let rarely = proto::HealthCheck { interval_ms: 60_000, timeout_ms: 60_000, ..proto::HealthCheck::default() };
    let row = |number: u32| proto::Endpoint {
        workload_ip: format!("{}.{}", NETS[number as usize / 250], 1 + number % 250),
        backend: Some(Backend::Hybrid(proto::HybridVsock {
            file: "v.sock".to_owned(),
            vmm_uid,
            half_close: true,
            ..proto::HybridVsock::default()
        })),
        ports: vec![proto::Port { health: Some(rarely.clone()), ..port("https", 8443) }],
        ..endpoint(&pod(number), generation, 3, proto::State::Ready)
    };
    numbers.map(row).collect()
}

/// All pods have the same guest: its socket lies in each of their folders.
fn place_guests(node: &Node) {
    let guest = socket_of(&node.dir, X);
    for number in 0..MANY {
        let folder = node.dir.path().join("guests").join(pod(number));
        std::fs::create_dir_all(&folder).expect("a folder");
        std::fs::hard_link(&guest, folder.join("v.sock")).expect("the same file system");
    }
}

/// Sends a snapshot, waits until so many pods have come to `phase`, and says what each cost the supervisor.
async fn cost(
    node: &Node,
    session: &mut Session,
    rows: Vec<proto::Endpoint>,
    (phase, pods, new): (proto::Phase, u32, u32),
) -> Duration {
    let before = cpu_time(node);
    session.send(snapshot(rows)).await;
    let mut there = HashSet::new();
    while there.len() < pods as usize {
        if let Kind::Status(status) = session.next().await
            && status.phase() == phase
        {
            there.insert(status.pod_uid);
        }
    }
    (cpu_time(node) - before) / new
}

#[tokio::test]
#[ignore = "stress: needs root and a free CPU core"]
async fn an_endpoint_of_thousands_costs_what_one_of_a_few_does() {
    nova_testkit::many_descriptors();
    let node = Node::with(Plan { source: Source::Test, workers: 1, ..Plan::default() });
    place_guests(&node);
    let before = node.descriptors();
    let mut novalet = FakeNovalet::start_at(node.dir.path().join("novalet.sock"));
    let (mut session, _) = novalet.session().await;
    let serving = proto::Phase::Serving;
    // Beside other programs the same work takes now less and now more CPU time, so one good round is enough.
    for round in 1..=ROUNDS {
        let of_few = cost(&node, &mut session, rows(0..FEW, round), (serving, FEW, FEW)).await;
        let of_many = cost(&node, &mut session, rows(0..MANY, round), (serving, MANY, MANY - FEW)).await;
        let to_end = cost(&node, &mut session, Vec::new(), (proto::Phase::Drained, MANY, MANY)).await;
        println!("CPU time per endpoint: {of_few:?} of {FEW}, {of_many:?} of {MANY}, {to_end:?} to drain");
        if of_many <= of_few * 2 && to_end <= of_few * 2 {
            break;
        }
        assert!(round < ROUNDS, "the cost per endpoint grows with the number of endpoints");
    }
    until_within(DEADLINE, "every listener and socket is closed", || node.descriptors() <= before + 8);
}
