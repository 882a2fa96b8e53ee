//! Control stream faults: truncation, duplicate updates, unknown fields and long node agent outages.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use nova_proto::control as proto;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Phase, State};
use nova_supervisor::control::convert;
use nova_supervisor::endpoint::EndpointStage;
use nova_testkit::node::fake_agent::{ReplayAgent, with_unknown_fields};

use crate::control_support::{
    FakeNodeAgent, TestNode, current_uid, endpoint, remove, snapshot, start_serving, start_with_snapshot, until,
};

#[tokio::test]
async fn ignores_truncated_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("novalet.sock");
    let node = TestNode::start();
    let mut agent = FakeNodeAgent::start_at(socket.clone());
    node.connect(&socket, current_uid());
    let (mut session, _) = agent.accept().await;
    let a = || endpoint("a", 1, 11, State::Ready);
    session.send(snapshot(vec![a()])).await;
    session.wait_for_phase("a", 1, Phase::Serving).await;
    let before = node.endpoint("a");
    let events = node.events.entries();
    drop((session, agent));

    // This snapshot omits a and adds b, so applying any part of it would be visible.
    let encoded = with_unknown_fields(&[endpoint("b", 1, 12, State::Ready), endpoint("c", 1, 13, State::Ready)], 1);
    for end in [1, 5, 6, encoded.len() / 2, encoded.len() - 1] {
        let replay = ReplayAgent::start_at(socket.clone(), encoded[..end].to_vec());
        until("the supervisor reconnects", || replay.call_count() > 1).await;
    }

    assert_eq!(node.events.entries(), events);
    let mut agent = FakeNodeAgent::start_at(socket);
    let (mut session, _) = agent.accept().await;
    session.send(snapshot(vec![a()])).await;
    session.wait_for_phase("a", 1, Phase::Serving).await;
    assert!(Arc::ptr_eq(&before, &node.endpoint("a")));
    assert_eq!((node.events.entries(), node.table.load().len()), (events, 1));
}

#[tokio::test]
async fn ignores_unknown_fields() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("novalet.sock");
    let node = TestNode::start();
    let _replay = ReplayAgent::start_at(socket.clone(), with_unknown_fields(&[endpoint("a", 1, 11, State::Ready)], 1));
    node.connect(&socket, current_uid());
    until("a is in the table", || node.table.load().len() == 1).await;
    until("a is serving", || node.endpoint("a").stage() == EndpointStage::Serving).await;
}

#[tokio::test]
async fn applies_duplicate_updates_once() {
    let a = || endpoint("a", 1, 11, State::Ready);
    let (node, _agent, mut session) = start_with_snapshot(vec![a(), a()]).await;
    session.wait_for_phase("a", 1, Phase::Serving).await;
    let events = node.events.entries();

    for duplicate in [Op::Upsert(a()), Op::Upsert(a()), snapshot(vec![a(), a(), a()])] {
        session.send(duplicate).await;
        session.wait_for_applied().await;
    }

    assert_eq!(node.events.entries(), events);
    for _ in 0..2 {
        session.send(remove("a", 1)).await;
        session.wait_for_phase("a", 1, Phase::Drained).await;
    }

    let is_close_event = |line: &&String| line.as_str() == "acceptor- a:1";
    assert_eq!(node.events.entries().iter().filter(is_close_event).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn keeps_serving_during_long_agent_outage() {
    let node = TestNode::start();
    let snapshot_of = |pods: &[(&str, u32)]| {
        let row = |(pod, cid): &(&str, u32)| {
            let mut row = endpoint(pod, 1, *cid, State::Ready);
            // Use the default health check interval for the simulated hour.
            row.ports[0].health = None;
            convert::endpoint(row, None)
        };
        nova_supervisor::control::Update::Snapshot { epoch: 1, rows: pods.iter().map(row).collect() }
    };

    node.control.apply(snapshot_of(&[("a", 11), ("b", 12)])).await;
    let is_serving = |pod| node.endpoint(pod).stage() == EndpointStage::Serving;
    until("both endpoints are serving", || is_serving("a") && is_serving("b")).await;
    let a = node.endpoint("a");
    let events = node.events.entries();
    let connection = a.try_admit().unwrap();

    for _ in 0..60 {
        tokio::time::sleep(Duration::from_mins(1)).await;
        // b's health flaps every minute.
        let reason = nova_audit::Reason::GuestRefused;
        let is_unhealthy =
            node.endpoint("b").status.load().as_ref().is_some_and(|status| status.phase.as_str() == "UNHEALTHY");
        node.plane.set_health("b", if is_unhealthy { Ok(()) } else { Err(reason) });
    }

    assert_eq!(node.events.entries(), events, "no socket should have been opened or closed");
    let queued = std::iter::from_fn(|| node.control.statuses().next().now_or_never()).count();
    assert!((1..=40).contains(&queued), "expected a bounded status queue, found {queued}");

    node.control.apply(snapshot_of(&[("a", 11)])).await;
    until("b is removed", || node.table.load().len() == 1).await;
    assert!(Arc::ptr_eq(&a, &node.endpoint("a")) && a.stage() == EndpointStage::Serving);
    assert_eq!(a.open_connections(), 1, "the connection should still be open");
    drop(connection);
}

#[tokio::test]
async fn late_removal_spares_new_address_owner() {
    let draining = |row: proto::Endpoint| proto::Endpoint { state: State::Draining as i32, ..row };
    let first = endpoint("a", 5, 11, State::Ready);
    let second = proto::Endpoint { workload_ip: first.workload_ip.clone(), ..endpoint("b", 1, 12, State::Pending) };
    let (node, _agent, mut session) = start_serving(first.clone()).await;
    session.send(Op::Upsert(draining(first.clone()))).await;
    session.send(snapshot(vec![draining(first), second])).await;
    assert_eq!(session.wait_for_phase("b", 1, Phase::Rejected).await.reason, "ip_in_use");

    session.send(remove("a", 5)).await;
    session.wait_for_phase("b", 1, Phase::Healthy).await;
    let b = node.endpoint("b");

    // A late duplicate of the removal.
    session.send(remove("a", 5)).await;
    session.wait_for_phase("a", 5, Phase::Drained).await;
    assert!(Arc::ptr_eq(&b, &node.endpoint("b")) && b.stage() == EndpointStage::EgressOnly);
    assert!(!node.events.contains("acceptor- b:1"));
}
