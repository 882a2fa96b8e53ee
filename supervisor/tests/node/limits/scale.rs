//! Scalability: thousands of endpoints in a single snapshot from the node agent.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend;
use nova_proto::control::supervisor_ack::Kind;
use nova_testkit::node::fake_agent::{FakeNodeAgent, SESSION_TIMEOUT, Session, endpoint, port, snapshot};
use nova_testkit::{
    EndpointSource, Node, NodeOptions, POD_X, free_net, guest_socket, raise_fd_limit, wait_until_within,
};

use super::pressure::cpu_time;

const SMALL_COUNT: u32 = 1000;
const LARGE_COUNT: u32 = 5000;
const MAX_ROUNDS: u64 = 3;

fn pod_uid(number: u32) -> String {
    format!("pod-{number}")
}

fn endpoints(numbers: Range<u32>, generation: u64) -> Vec<proto::Endpoint> {
    static NETS: LazyLock<Vec<String>> = LazyLock::new(|| (0..LARGE_COUNT.div_ceil(250)).map(|_| free_net()).collect());
    let vmm_uid = nix::unistd::getuid().as_raw();

    // A long interval keeps repeated health checks out of the measurement.
    let health_check = proto::HealthCheck { interval_ms: 60_000, timeout_ms: 60_000, ..proto::HealthCheck::default() };
    let make_endpoint = |number: u32| proto::Endpoint {
        workload_ip: format!("{}.{}", NETS[number as usize / 250], 1 + number % 250),
        backend: Some(Backend::Hybrid(proto::HybridVsock {
            file: "v.sock".to_owned(),
            vmm_uid,
            half_close: true,
            ..proto::HybridVsock::default()
        })),
        ports: vec![proto::Port { health: Some(health_check.clone()), ..port("https", 8443) }],
        ..endpoint(&pod_uid(number), generation, 3, proto::State::Ready)
    };
    numbers.map(make_endpoint).collect()
}

/// Hard-links one guest's socket into every pod directory.
fn link_guest_sockets(node: &Node) {
    let guest = guest_socket(&node.dir, POD_X);
    for number in 0..LARGE_COUNT {
        let dir = node.dir.path().join("guests").join(pod_uid(number));
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::hard_link(&guest, dir.join("v.sock")).unwrap();
    }
}

/// Sends a snapshot, waits until `pods` pods reach `phase`, and returns the supervisor's CPU time per changed endpoint.
async fn cpu_per_endpoint(
    node: &Node,
    session: &mut Session,
    endpoints: Vec<proto::Endpoint>,
    phase: proto::Phase,
    pods: u32,
    changed: u32,
) -> Duration {
    let before = cpu_time(node);
    session.send(snapshot(endpoints)).await;

    let mut reached = HashSet::new();
    while reached.len() < pods as usize {
        if let Kind::Status(status) = session.next().await
            && status.phase() == phase
        {
            reached.insert(status.pod_uid);
        }
    }

    (cpu_time(node) - before) / changed
}

#[tokio::test]
#[ignore = "variants: needs root and a free CPU core"]
async fn cost_per_endpoint_stays_constant() {
    raise_fd_limit();
    let node = Node::start_with(NodeOptions { source: EndpointSource::Test, workers: 1, ..NodeOptions::default() });
    link_guest_sockets(&node);
    let before = node.fd_count();
    let mut agent = FakeNodeAgent::start_at(node.dir.path().join("novalet.sock"));
    let (mut session, _) = agent.accept().await;
    let serving = proto::Phase::Serving;

    // CPU time is noisy on a shared machine, so one passing round is enough.
    for round in 1..=MAX_ROUNDS {
        let small = endpoints(0..SMALL_COUNT, round);
        let large = endpoints(0..LARGE_COUNT, round);
        let small_cost = cpu_per_endpoint(&node, &mut session, small, serving, SMALL_COUNT, SMALL_COUNT).await;
        let added = LARGE_COUNT - SMALL_COUNT;
        let large_cost = cpu_per_endpoint(&node, &mut session, large, serving, LARGE_COUNT, added).await;
        let drain_cost =
            cpu_per_endpoint(&node, &mut session, Vec::new(), proto::Phase::Drained, LARGE_COUNT, LARGE_COUNT).await;
        println!(
            "CPU time per endpoint: {small_cost:?} of {SMALL_COUNT}, {large_cost:?} of {LARGE_COUNT}, {drain_cost:?} to drain"
        );

        if large_cost <= small_cost * 2 && drain_cost <= small_cost * 2 {
            break;
        }

        assert!(round < MAX_ROUNDS, "the cost per endpoint grows with the number of endpoints");
    }

    wait_until_within(SESSION_TIMEOUT, "every listener and socket is closed", || node.fd_count() <= before + 8);
}
