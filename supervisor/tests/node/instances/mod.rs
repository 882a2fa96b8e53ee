//! Two supervisor instances on one node. Clients and apps never retry, so every reset is visible to the test.

mod admin;
pub(crate) mod failover;
mod support;

use std::sync::Arc;
use std::{fs, thread};

use nix::sys::signal::Signal;
use nova_testkit::namespaces::enter_netns_with_loopback;
use nova_testkit::node::fake_agent::{FakeNodeAgent, snapshot};
use nova_testkit::node::pair::SecondSupervisor;
use nova_testkit::node::relay::TestRelay;
use nova_testkit::{
    EndpointSource, HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, TlsClient, Upstream, client_config, dial, wait_until,
};
use serde_json::json;

use self::support::{connect_clients, connect_via_relay, decision_ids, ingress_succeeds, proxy_request_succeeds};

/// Number of concurrent clients. The probability that all of them reach the same instance is 2^-39.
const CLIENT_COUNT: usize = 40;

#[test]
fn ingress_fails_over_on_kill() {
    let node = Node::start();
    let second = SecondSupervisor::start_serving(&node);
    let mut open = connect_clients(&node, CLIENT_COUNT);
    wait_until("every connection is counted", || {
        node.open_connections("service-a") + second.open_connections("service-a") == CLIENT_COUNT as u64
    });
    let on_second = usize::try_from(second.open_connections("service-a")).unwrap();
    assert!(
        0 < on_second && on_second < CLIENT_COUNT,
        "{on_second} of {CLIENT_COUNT} clients reached the second instance"
    );
    wait_until("every request is audited", || {
        decision_ids(&node.audit_records()).len() + decision_ids(&second.audit_records()).len() == CLIENT_COUNT
    });
    assert!(decision_ids(&node.audit_records()).is_disjoint(&decision_ids(&second.audit_records())));

    node.kill();
    let new_connections = connect_clients(&node, CLIENT_COUNT);
    assert_eq!(open.iter_mut().filter_map(|tls| ingress_succeeds(tls).then_some(())).count(), on_second);
    drop(new_connections);
}

#[test]
fn egress_fails_over_on_kill() {
    let node = Node::start_with(NodeOptions { half_close: false, ..NodeOptions::default() });
    let second = SecondSupervisor::start_serving(&node);
    let _plain = Upstream::http(&node.addr(80, 8080));
    let relay = TestRelay::start(node.dir.path(), POD_X, &json!({"host_ports": [15001, 15002]}));
    let mut calls = Vec::new();
    // The relay must first discover both instances. It then evens out any initial imbalance.
    wait_until("connections are balanced", || {
        calls.push(connect_via_relay(&relay));
        calls.len() >= 20 && node.open_connections("x").abs_diff(second.open_connections("x")) <= 1
    });

    second.kill();
    let new_connections: Vec<_> = (0..CLIENT_COUNT).map(|_| connect_via_relay(&relay)).collect();
    let survivors = calls.iter_mut().filter_map(|app| proxy_request_succeeds(app).then_some(())).count();
    let total = calls.len();
    assert!(survivors.abs_diff(total / 2) <= 2, "{survivors} of {total} connections used the surviving instance");
    drop(new_connections);
}

/// Queues clients on a stopped instance, sends it `signals` and returns the number of clients that are served.
fn count_served_after_signals(signals: &[Signal]) -> usize {
    // A long drain timeout keeps the test reliable on a loaded machine.
    let node = Node::start_with(NodeOptions::default().edit_endpoint("service-a", json!({"drain_timeout_ms": 30_000})));
    let _second = SecondSupervisor::start_serving(&node);
    let source = node.ip(99);
    let address = node.addr(21, HTTPS_PORT);
    let tls_config = client_config(Some(&node.svid("x")));
    node.freeze();
    let waiting: Vec<_> = (0..CLIENT_COUNT).map(|_| dial(&source, &address).unwrap()).collect();
    signals.iter().for_each(|signal| node.signal(*signal));

    let call = |tcp| {
        let tls_config = Arc::clone(&tls_config);
        thread::spawn(move || {
            TlsClient::handshake(tcp, tls_config, "service-a.t.nova").is_ok_and(|mut tls| ingress_succeeds(&mut tls))
        })
    };

    let calls: Vec<_> = waiting.into_iter().map(call).collect();
    calls.into_iter().map(|call| call.join().unwrap()).filter(|is_served| *is_served).count()
}

#[test]
#[ignore = "needs user namespaces"]
fn migrates_accept_queue_on_kill() {
    if !enter_netns_with_loopback(&migrates_accept_queue_on_kill) {
        return;
    }

    let set_migrate_req =
        |value| fs::write("/proc/sys/net/ipv4/tcp_migrate_req", value).expect("requires Linux 5.14 or later");
    set_migrate_req("1");
    assert_eq!(count_served_after_signals(&[Signal::SIGKILL]), CLIENT_COUNT);

    // Control: without the sysctl, queued clients are lost.
    set_migrate_req("0");
    let served = count_served_after_signals(&[Signal::SIGKILL]);
    assert!(served < CLIENT_COUNT, "all {served} clients were served without tcp_migrate_req");
}

#[test]
fn serves_accept_queue_on_sigterm() {
    assert_eq!(count_served_after_signals(&[Signal::SIGTERM, Signal::SIGCONT]), CLIENT_COUNT);
}

/// Starts clients that never get a response from the app and so keep their connection slots.
fn spawn_stalled_clients(node: &Node) {
    let source = node.ip(99);
    let address = node.addr(21, HTTPS_PORT);
    let tls_config = client_config(Some(&node.svid("x")));
    for _ in 0..CLIENT_COUNT {
        let tcp = dial(&source, &address).unwrap();
        let tls_config = Arc::clone(&tls_config);
        thread::spawn(move || {
            TlsClient::handshake(tcp, tls_config, "service-a.t.nova").is_ok_and(|mut tls| ingress_succeeds(&mut tls))
        });
    }
}

#[test]
fn splits_connection_limit_between_instances() {
    let options = || NodeOptions::default().with_limits("service-a", json!({"max_connections": 8}));
    // The node agent reports the instance count. Instances configured from a file discover each other.
    for options in [options().with_agent(), options()] {
        let node = Node::start_with(options);
        let second = SecondSupervisor::start_serving(&node);
        assert_splits_limit(&node, &second);
    }
}

#[test]
fn splits_limit_without_live_slots() {
    let options = NodeOptions::default().with_limits("service-a", json!({"max_connections": 8}));
    let node = Node::start_with(NodeOptions { source: EndpointSource::Test, ..options });
    let second = SecondSupervisor::start(&node);

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut agent = runtime.block_on(async { FakeNodeAgent::start_at(node.dir.path().join("novalet.sock")) });
    let mut sessions = [(); 2].map(|()| runtime.block_on(agent.accept()).0);
    for session in &mut sessions {
        runtime.block_on(session.send_with_revision(0, 0, snapshot(node.endpoint_messages())));
    }

    node.wait_serving(&["service-a"]);
    wait_until("both instances serve", || second.endpoint("service-a").is_some_and(|row| row["stage"] == "serving"));
    assert_splits_limit(&node, &second);
}

fn assert_splits_limit(node: &Node, second: &SecondSupervisor) {
    node.guest(POD_A).serve(|mut link, _| drop(link.read_remaining()));
    spawn_stalled_clients(node);
    wait_until("each instance holds half the limit", || {
        (node.open_connections("service-a"), second.open_connections("service-a")) == (4, 4)
    });

    second.kill();
    spawn_stalled_clients(node);
    wait_until("the survivor holds the whole limit", || node.open_connections("service-a") == 8);
}
