//! The control service against a fake node agent and a fake data plane.

use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use nova_audit::Reason;
use nova_proto::admin::ProblemCode;
use nova_proto::control as proto;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Phase, State};
use nova_supervisor::control::{EndpointKey, Update, convert};
use nova_supervisor::endpoint::EndpointStage;
use tokio::io::AsyncReadExt;

use crate::control_support::{
    FakeNodeAgent, SESSION_TIMEOUT, TestNode, connect_agent, current_uid, endpoint, foreign_socket, port, remove,
    snapshot, start_serving, start_with_snapshot, until,
};

#[tokio::test]
async fn sends_nothing_to_untrusted_socket() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
    let socket = dir.path().join("novalet.sock");
    let (listener, agent_uid) = foreign_socket(&socket);
    let node = TestNode::start();
    let client = node.connect(&socket, agent_uid);

    for _ in 0..2 {
        let accepted = tokio::time::timeout(SESSION_TIMEOUT, listener.accept()).await.unwrap();
        let (mut stream, _) = accepted.unwrap();
        let mut bytes = Vec::new();
        let read = tokio::time::timeout(SESSION_TIMEOUT, stream.read_to_end(&mut bytes)).await.unwrap();
        assert_eq!((read.unwrap(), bytes.len()), (0, 0), "no bytes may be sent to an untrusted peer");
    }

    client.abort();
}

#[tokio::test]
async fn sends_instance_info_in_hello() {
    let mut agent = FakeNodeAgent::start();
    let node = TestNode::start();
    node.connect(&agent.socket, current_uid());
    let (_, hello) = agent.accept().await;
    assert_eq!((hello.instance.as_str(), hello.slot, hello.bundle_revision.as_str()), ("a", 0, "rev-7"));
    assert_eq!(hello.dedicated_workload, "");
}

#[tokio::test]
async fn shared_instance_rejects_dedicated_pods() {
    let dedicated = |row: proto::Endpoint| proto::Endpoint { isolation: "dedicated".into(), ..row };
    let a = endpoint("a", 1, 11, State::Ready);
    let b = endpoint("b", 1, 12, State::Ready);
    let (node, _agent, mut session) = start_with_snapshot(vec![dedicated(a.clone()), b.clone()]).await;
    assert_eq!(session.wait_for_phase("a", 1, Phase::Rejected).await.reason, "dedicated_not_here");

    session.wait_for_phase("b", 1, Phase::Serving).await;
    assert_eq!(node.subscriptions.entries(), ["spiffe://dev.invalid/t/t/w/x of b"]);

    let is_held = |line: &String| line.contains("a:1") || line.contains("10.64.3.11");
    assert!(!node.events.entries().iter().any(is_held), "a rejected endpoint must hold no resources");

    let before = node.endpoint("b");
    session.send(Op::Upsert(dedicated(b))).await;
    session.wait_for_phase("b", 1, Phase::Drained).await;
    assert!(before.stage() == EndpointStage::Closed && before.svid.current().is_none());
    assert!(node.events.contains("route- 10.64.3.12"), "the route must be released for the other instance");
}

#[tokio::test]
async fn dedicated_instance_serves_one_workload() {
    let mut agent = FakeNodeAgent::start();
    let node = TestNode::start();
    node.connect_as(Some("x"), &agent.socket, current_uid());
    let (mut session, hello) = agent.accept().await;
    assert_eq!(hello.dedicated_workload, "x");

    let dedicated = |row: proto::Endpoint| proto::Endpoint { isolation: "dedicated".into(), ..row };
    let other_workload = proto::Endpoint {
        workload_id: "y".into(),
        spiffe_id: "spiffe://dev.invalid/t/t/w/y".into(),
        ..endpoint("c", 1, 13, State::Ready)
    };

    let own = dedicated(endpoint("a", 1, 11, State::Ready));
    session.send(snapshot(vec![endpoint("b", 1, 12, State::Ready), dedicated(other_workload), own])).await;

    for pod in ["b", "c"] {
        assert_eq!(session.wait_for_phase(pod, 1, Phase::Rejected).await.reason, "only_one_workload");
    }

    session.wait_for_phase("a", 1, Phase::Serving).await;
    assert_eq!(node.subscriptions.entries(), ["spiffe://dev.invalid/t/t/w/x of a"]);
}

#[tokio::test]
async fn warns_while_disconnected() {
    let (node, agent, session) = start_with_snapshot(Vec::new()).await;
    let source_error = || node.table.rejections().source_error();
    assert_eq!(source_error(), None);
    drop((session, agent));
    let is_reported = || source_error().is_some_and(|error| error.code == ProblemCode::AgentDisconnected);
    until("the disconnection is reported", is_reported).await;
}

#[tokio::test]
async fn acknowledges_every_revision() {
    let mut invalid = endpoint("a", 1, 11, State::Ready);
    invalid.backend = Some(proto::endpoint::Backend::VsockCid(2));
    let (_node, _agent, mut session) = start_with_snapshot(vec![invalid]).await;
    assert_eq!(session.wait_for_applied().await, 1);
    session.send(remove("a", 1)).await;
    assert_eq!(session.wait_for_applied().await, 2);
}

#[tokio::test]
async fn divides_limits_among_live_instances() {
    let limits =
        proto::Limits { max_connections: 6, max_handshakes: 16, connections_per_second: 2, ..proto::Limits::default() };
    let row = || proto::Endpoint { limits: Some(limits), ..endpoint("a", 1, 11, State::Ready) };
    let (node, _agent, mut session) = start_serving(row()).await;
    let a = node.endpoint("a");
    let source = |number: u8| [10, 64, 9, number].into();

    // Collecting keeps every permit held until all are counted.
    let capacity = || (0..20).map_while(|_| a.try_admit().ok()).collect::<Vec<_>>().len();
    let handshakes =
        || (0..20).map_while(|number| a.acquire_handshake(source(number)).now_or_never()).collect::<Vec<_>>().len();
    assert_eq!((capacity(), handshakes()), (6, 16), "a single instance gets the full limits");

    session.send_with_live_slots(2, snapshot(vec![row()])).await;
    until("the limit is halved", || capacity() == 3).await;
    assert_eq!(handshakes(), 8);

    // The rate is now 1/s. At 2/s, the hundredth connection would wait less than a minute.
    let max_delay = (0..100).map(|_| a.charge_connection()).max();
    assert!(max_delay > Some(std::time::Duration::from_secs(60)), "{max_delay:?}");

    // The other instance is gone. Only an update changes the share, not a brief disconnection from the agent.
    session.send_with_live_slots(1, snapshot(vec![row()])).await;
    until("the full limit is restored", || capacity() == 6).await;
}

#[tokio::test]
async fn reconnects_after_protocol_violation() {
    let node = TestNode::start();
    let (mut agent, mut session) = connect_agent(&node).await;
    session.send(Op::Upsert(endpoint("a", 1, 11, State::Ready))).await;
    assert!(session.wait_closed().await, "a delta before the snapshot must close the stream");

    let (mut session, _) = agent.accept().await;
    session.send_with_revision(5, 1, snapshot(vec![endpoint("a", 1, 11, State::Ready)])).await;
    session.wait_for_phase("a", 1, Phase::Serving).await;
    session.send_with_revision(5, 1, snapshot(vec![])).await;
    assert!(session.wait_closed().await, "a repeated revision must close the stream");

    agent.accept().await;
    assert_eq!(node.endpoint("a").stage(), EndpointStage::Serving, "the invalid snapshot must be ignored");
}

#[tokio::test]
async fn listens_only_once_ready() {
    let (node, _agent, mut session) = start_with_snapshot(vec![endpoint("a", 1, 11, State::Pending)]).await;
    let status = session.wait_for_phase("a", 1, Phase::Healthy).await;
    assert_eq!(status.reason, "waiting_for_ready");
    assert_eq!(node.events.entries(), ["bind a:1 443", "acceptor+ a:1", "route+ 10.64.3.11"]);

    let a = node.endpoint("a");
    assert_eq!(a.stage(), EndpointStage::EgressOnly);
    assert!(a.svid.current().is_some());

    session.send(Op::Upsert(endpoint("a", 1, 11, State::Ready))).await;
    session.wait_for_phase("a", 1, Phase::Listening).await;
    session.wait_for_phase("a", 1, Phase::Serving).await;
    assert!(node.events.contains("listen a:1 443"));
    assert_eq!(a.stage(), EndpointStage::Serving);
}

#[tokio::test]
async fn waits_for_healthy_app_and_policy() {
    let node = TestNode::start();
    node.plane.set_health("a", Err(Reason::GuestRefused));
    node.policy.set_has_workloads(false);
    let (_agent, mut session) = connect_agent(&node).await;
    session.send(snapshot(vec![endpoint("a", 1, 11, State::Ready)])).await;
    while session.wait_for_phase("a", 1, Phase::SvidReady).await.reason != "guest_refused" {}
    node.plane.set_health("a", Ok(()));
    while session.wait_for_phase("a", 1, Phase::SvidReady).await.reason != "waiting_for_policy" {}
    assert!(!node.events.contains("listen a:1 443"));

    node.policy.set_has_workloads(true);
    session.wait_for_phase("a", 1, Phase::Serving).await;
}

#[tokio::test]
async fn reports_missing_svid_then_timeout() {
    // The dev source does not issue SVIDs for other trust domains.
    let foreign =
        proto::Endpoint { spiffe_id: "spiffe://prod.test/t/t/w/x".into(), ..endpoint("a", 1, 11, State::Ready) };
    let (node, _agent, mut session) = start_with_snapshot(vec![foreign, endpoint("b", 1, 12, State::Ready)]).await;
    let mut reasons = Vec::new();
    while reasons.last().is_none_or(|reason| reason != "svid_timeout") {
        let status = session.wait_for_phase("a", 1, Phase::Waiting).await;
        let has_detail =
            status.message.contains("spiffe://prod.test/t/t/w/x") || status.message.contains("opening ports");
        assert!(has_detail, "{status:?}");
        reasons.push(status.reason);
    }

    assert!(reasons.contains(&"waiting_for_svid".to_owned()), "{reasons:?}");
    assert_eq!(node.endpoint("a").stage(), EndpointStage::Waiting);
    assert!(!node.events.contains("listen a:1 443"));
    until("b is serving", || node.endpoint("b").stage() == EndpointStage::Serving).await;
}

#[tokio::test]
async fn keeps_listening_while_unhealthy() {
    let (node, _agent, mut session) = start_serving(endpoint("a", 1, 11, State::Ready)).await;
    node.plane.set_health("a", Err(Reason::GuestRefused));
    let status = session.wait_for_phase("a", 1, Phase::Unhealthy).await;
    assert!(status.message.contains("port 443"), "{}", status.message);
    assert_eq!(status.reason, "guest_refused");
    assert_eq!(node.endpoint("a").stage(), EndpointStage::Serving);
    assert!(!node.events.contains("closed a:1 443"));

    node.plane.set_health("a", Ok(()));
    session.wait_for_phase("a", 1, Phase::Serving).await;
}

#[tokio::test]
async fn rejects_older_generation() {
    let (node, _agent, mut session) = start_serving(endpoint("a", 7, 11, State::Ready)).await;
    session.send(Op::Upsert(endpoint("a", 6, 12, State::Ready))).await;
    let status = session.wait_for_phase("a", 6, Phase::Rejected).await;
    assert_eq!(status.reason, "older_generation");
    assert!(status.message.contains('6') && status.message.contains('7'), "{}", status.message);

    session.send(remove("a", 6)).await;
    session.wait_for_applied().await;
    assert_eq!(node.endpoint("a").stage(), EndpointStage::Serving);
}

#[tokio::test]
async fn aborts_old_generation_before_starting_new() {
    let (node, _agent, mut session) = start_serving(endpoint("a", 7, 11, State::Ready)).await;
    let old = node.endpoint("a");
    let connection = old.try_admit().unwrap();

    let mut stage = old.watch_stage();
    let events = node.events.clone();
    tokio::spawn(async move {
        stage.wait_for(|stage| *stage == EndpointStage::Closed).await.map(drop).unwrap();
        events.push("abort a:7".into());
        drop(connection);
    });

    session.send(Op::Upsert(endpoint("a", 8, 11, State::Ready))).await;
    assert_eq!(session.wait_for_phase("a", 7, Phase::Drained).await.reason, "superseded");

    session.wait_for_phase("a", 8, Phase::Serving).await;
    assert!(node.events.position("abort a:7") < node.events.position("bind a:8 443"));

    // Both generations use the same socket path.
    assert!(node.events.position("acceptor- a:7") < node.events.position("acceptor+ a:8"));
}

#[tokio::test]
async fn rejects_address_in_use_until_released() {
    let mut conflicting = endpoint("b", 1, 12, State::Ready);
    conflicting.workload_ip = String::from("10.64.3.11");
    let (node, _agent, mut session) = start_with_snapshot(vec![endpoint("a", 1, 11, State::Ready), conflicting]).await;
    assert_eq!(session.wait_for_phase("b", 1, Phase::Rejected).await.reason, "ip_in_use");

    session.wait_for_phase("a", 1, Phase::Serving).await;
    session.send(remove("a", 1)).await;
    session.wait_for_phase("a", 1, Phase::Drained).await;
    session.wait_for_phase("b", 1, Phase::Serving).await;
    assert!(node.events.position("route- 10.64.3.11") < node.events.position("bind b:1 443"));
}

#[tokio::test]
async fn drains_listeners_then_connections_then_route() {
    let (node, _agent, mut session) = start_serving(endpoint("a", 1, 11, State::Ready)).await;
    let a = node.endpoint("a");
    let connection = a.try_admit().unwrap();
    session.send(Op::Upsert(endpoint("a", 1, 11, State::Draining))).await;
    let status = session.wait_for_phase("a", 1, Phase::DrainingNow).await;
    assert_eq!(status.open_connections, 1);

    until("the listeners are closed", || node.events.contains("closed a:1 443")).await;
    assert_eq!(a.stage(), EndpointStage::Draining);
    assert!(!node.events.contains("route- 10.64.3.11"), "the route must outlive open connections");

    node.events.push("connection closed".into());
    drop(connection);
    let status = session.wait_for_phase("a", 1, Phase::Drained).await;
    assert_eq!((status.open_connections, status.reason.as_str()), (0, "ordered"));

    let closed_at = node.events.position("connection closed");
    assert!(closed_at < node.events.position("acceptor- a:1"), "an open request may still need egress");
    assert!(closed_at < node.events.position("route- 10.64.3.11"));
    assert_eq!(a.stage(), EndpointStage::Closed);
    assert!(a.svid.current().is_none());

    session.send(remove("a", 1)).await;
    session.wait_for_phase("a", 1, Phase::Drained).await;
    until("the endpoint is removed", || node.table.load().is_empty()).await;
}

#[tokio::test]
async fn keeps_svid_subscription_until_drained() {
    let (node, _agent, mut session) = start_serving(endpoint("a", 1, 11, State::Ready)).await;
    let connection = node.endpoint("a").try_admit().unwrap();
    session.send(Op::Upsert(endpoint("a", 1, 11, State::Draining))).await;
    session.wait_for_phase("a", 1, Phase::DrainingNow).await;
    until("the listeners are closed", || node.events.contains("closed a:1 443")).await;

    // On unsubscribe, the SPIRE source would withdraw a trust domain that a connected caller may still need.
    assert!(!node.subscriptions.contains("a unsubscribed"));
    drop(connection);
    session.wait_for_phase("a", 1, Phase::Drained).await;
    until("the SVID subscription is released", || node.subscriptions.contains("a unsubscribed")).await;
}

#[tokio::test]
async fn aborts_connections_on_drain_timeout() {
    let mut short_drain = endpoint("a", 1, 11, State::Ready);
    short_drain.drain_timeout_ms = Some(30);
    let (node, _agent, mut session) = start_serving(short_drain.clone()).await;
    let a = node.endpoint("a");
    let connection = a.try_admit().unwrap();
    let mut stage = a.watch_stage();

    tokio::spawn(async move {
        stage.wait_for(|stage| *stage == EndpointStage::Closed).await.map(drop).unwrap();
        drop(connection);
    });

    session.send(Op::Upsert(proto::Endpoint { state: State::Draining as i32, ..short_drain })).await;
    let status = session.wait_for_phase("a", 1, Phase::Drained).await;
    assert_eq!((status.open_connections, status.reason.as_str()), (1, "drain_timeout"));
}

#[tokio::test]
async fn remove_aborts_without_draining() {
    for drains_first in [false, true] {
        // One hour, far beyond the test timeout.
        let long_drain = proto::Endpoint { drain_timeout_ms: Some(3_600_000), ..endpoint("a", 1, 11, State::Ready) };
        let (node, _agent, mut session) = start_serving(long_drain.clone()).await;
        let a = node.endpoint("a");
        let connection = a.try_admit().unwrap();

        if drains_first {
            session.send(Op::Upsert(proto::Endpoint { state: State::Draining as i32, ..long_drain })).await;
            session.wait_for_phase("a", 1, Phase::DrainingNow).await;
        }

        session.send(remove("a", 1)).await;
        until("the endpoint is closed", || a.stage() == EndpointStage::Closed).await;
        until("the guest acceptor is closed", || node.events.contains("acceptor- a:1")).await;
        assert!(!node.events.contains("route- 10.64.3.11"), "the route must outlive open connections");

        drop(connection);
        let status = session.wait_for_phase("a", 1, Phase::Drained).await;
        assert_eq!((status.open_connections, status.reason.as_str()), (1, "ordered"));
    }
}

#[tokio::test]
async fn acknowledges_remove_racing_with_drain() {
    let node = TestNode::start();
    let row = |state| Update::Upsert(Box::new(convert::endpoint(endpoint("a", 1, 11, state), None)));

    let key = EndpointKey { pod: "a".parse().unwrap(), generation: 1 };
    let wait_drained =
        async || while node.control.statuses().next().await.phase != nova_proto::phase::Phase::Drained {};
    for _ in 0..50 {
        node.control.apply(row(State::Ready)).await;
        node.control.apply(row(State::Draining)).await;
        wait_drained().await;
        // The endpoint's task has just reported `Drained`, and the service may not have seen it exit yet.
        node.control.apply(Update::Remove(key.clone())).await;
        tokio::time::timeout(SESSION_TIMEOUT, wait_drained()).await.expect("the remove should be acknowledged");
    }
}

#[tokio::test]
async fn keeps_serving_across_agent_restart() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("novalet.sock");
    let mut agent = FakeNodeAgent::start_at(socket.clone());
    let node = TestNode::start();
    node.connect(&socket, current_uid());
    let (mut session, _) = agent.accept().await;
    session.send(snapshot(vec![endpoint("a", 1, 11, State::Ready), endpoint("b", 1, 12, State::Ready)])).await;
    session.wait_for_phase("b", 1, Phase::Serving).await;
    until("a is serving", || node.endpoint("a").stage() == EndpointStage::Serving).await;
    let before = node.events.entries();
    let a = node.endpoint("a");
    let connection = node.endpoint("a").try_admit().unwrap();

    drop(session);
    agent.stop();
    let mut agent = FakeNodeAgent::start_at(socket.clone());
    let (session, _) = agent.accept().await;
    drop(session);
    let (mut session, _) = agent.accept().await;
    assert_eq!(node.events.entries(), before, "streams without a snapshot must not remove endpoints");

    session.send(snapshot(vec![endpoint("a", 1, 11, State::Ready)])).await;
    session.wait_for_phase("a", 1, Phase::Serving).await;
    session.wait_for_phase("b", 1, Phase::Drained).await;
    assert!(std::sync::Arc::ptr_eq(&a, &node.endpoint("a")), "the endpoint and its connections must be preserved");
    assert_eq!(a.open_connections(), 1);
    drop(connection);
    let new_events: Vec<_> = node.events.entries().split_off(before.len());
    assert!(new_events.iter().all(|line| !line.contains("a:1") && !line.ends_with("3.11")), "{new_events:?}");
}

#[tokio::test]
async fn suspends_lost_guest_until_new_generation() {
    let (node, _agent, mut session) = start_serving(endpoint("a", 1, 11, State::Ready)).await;
    let a = node.endpoint("a");
    node.control.presence_lost(&a.spec().pod_uid, 0);
    node.control.presence_lost(&a.spec().pod_uid, 1);
    assert_eq!(session.wait_for_phase("a", 1, Phase::Waiting).await.reason, "presence_lost");
    assert_eq!(a.stage(), EndpointStage::Waiting);
    assert!(node.events.contains("acceptor- a:1"), "its CID and socket must no longer be accepted");

    session.send(Op::Upsert(endpoint("a", 1, 11, State::Ready))).await;
    session.wait_for_applied().await;
    assert_eq!(a.stage(), EndpointStage::Waiting, "the same generation must not resume the endpoint");

    session.send(Op::Upsert(endpoint("a", 2, 11, State::Ready))).await;
    session.wait_for_phase("a", 2, Phase::Serving).await;
}

#[tokio::test]
async fn detects_silently_vanished_guest() {
    let portless = proto::Endpoint { ports: Vec::new(), ..endpoint("c", 1, 13, State::Ready) };
    let (node, _agent, mut session) = start_with_snapshot(vec![endpoint("a", 1, 11, State::Ready), portless]).await;
    session.wait_for_phase("a", 1, Phase::Serving).await;
    until("c is serving", || node.endpoint("c").stage() == EndpointStage::Serving).await;

    // An unresponsive guest is unhealthy, not lost.
    node.plane.set_health("a", Err(Reason::GuestUnreachable));
    assert_eq!(session.wait_for_phase("a", 1, Phase::Unhealthy).await.reason, "guest_unreachable");

    node.plane.set_gone("a");
    assert_eq!(session.wait_for_phase("a", 1, Phase::Waiting).await.reason, "presence_lost");

    node.plane.set_gone("c");
    assert_eq!(session.wait_for_phase("c", 1, Phase::Waiting).await.reason, "presence_lost");

    // A guest that has never been up is not lost either, since it may still be starting.
    node.plane.set_gone("b");
    node.plane.set_health("b", Err(Reason::GuestUnreachable));
    session.send(Op::Upsert(endpoint("b", 1, 12, State::Ready))).await;
    while session.wait_for_phase("b", 1, Phase::SvidReady).await.reason != "guest_unreachable" {}
    node.plane.set_health("b", Ok(()));
    session.wait_for_phase("b", 1, Phase::Serving).await;
}

#[tokio::test]
async fn updates_ports_in_place() {
    let (node, _agent, mut session) = start_serving(endpoint("a", 1, 11, State::Ready)).await;
    let mut changed = endpoint("a", 1, 11, State::Ready);
    changed.ports = vec![port("other", 8443)];
    session.send(Op::Upsert(changed)).await;
    until("the new port is listening", || node.events.contains("listen a:1 8443")).await;
    assert!(node.events.contains("close a:1 443"));
    assert_eq!(node.events.entries().iter().filter(|line| line.starts_with("acceptor")).count(), 1);
}

#[tokio::test]
async fn waits_for_backend() {
    let mut without_backend = endpoint("a", 1, 11, State::Pending);
    without_backend.backend = None;
    let (node, _agent, mut session) = start_with_snapshot(vec![without_backend]).await;
    assert_eq!(session.wait_for_phase("a", 1, Phase::Waiting).await.reason, "waiting_for_backend");
    assert!(node.events.entries().is_empty());
    session.send(Op::Upsert(endpoint("a", 1, 11, State::Pending))).await;
    session.wait_for_phase("a", 1, Phase::Healthy).await;
}

#[tokio::test]
async fn releases_resources_on_shutdown() {
    let (node, _agent, _session) = start_serving(endpoint("a", 1, 11, State::Ready)).await;
    node.control.shutdown().await;
    assert!(node.events.contains("route- 10.64.3.11") && node.events.contains("acceptor- a:1"));
}

/// h2 closes a connection that buffers too many small DATA frames, so flow control must stop each sender before that.
#[tokio::test]
async fn backlog_of_small_messages_does_not_reset_stream() {
    let (_node, _agent, mut session) = start_with_snapshot(Vec::new()).await;
    let mut last = session.wait_for_applied().await;

    // Unread acknowledgements queue up first. The supervisor then stops reading, and updates queue up as well.
    let blocked = std::time::Duration::from_secs(1);
    while last < 50_000 && tokio::time::timeout(blocked, session.send(remove("a", 1))).await.is_ok() {
        last += 1;
        // Lets the transport send each message in its own frame.
        tokio::task::yield_now().await;
    }

    while session.wait_for_applied().await < last {}
}

/// Returns an upsert with only the fields of the original design, a boot token and credentials. Protobuf omits
/// the others, which have their defaults.
fn design_upsert(state: State) -> Op {
    let port = proto::Port { name: "https".into(), port: 443, target_port: 8080, ..proto::Port::default() };
    Op::Upsert(proto::Endpoint {
        workload_id: "x".into(),
        spiffe_id: "spiffe://dev.invalid/t/t/w/x".into(),
        pod_uid: "a".into(),
        generation: 0,
        workload_ip: "10.64.3.21".into(),
        backend: Some(proto::endpoint::Backend::VsockCid(21)),
        ports: vec![port],
        isolation: "shared".into(),
        state: state as i32,
        boot_token: vec![7; 16],
        credentials: vec!["stripe".into()],
        ..proto::Endpoint::default()
    })
}

#[tokio::test]
async fn follows_design_lifecycle() {
    let node = TestNode::start();
    node.routes.are_missing.store(true, Ordering::SeqCst);
    let (_agent, mut session) = connect_agent(&node).await;
    session.send_with_revision(0, 0, snapshot(Vec::new())).await;
    assert_eq!(session.wait_for_applied().await, 0);

    session.send_with_revision(0, 0, design_upsert(State::Pending)).await;
    assert_eq!(session.wait_for_phase("a", 0, Phase::Healthy).await.reason, "route_missing");
    assert_eq!(node.endpoint("a").stage(), EndpointStage::Waiting);

    node.routes.are_missing.store(false, Ordering::SeqCst);
    session.send_with_revision(0, 0, design_upsert(State::Ready)).await;
    session.wait_for_phase("a", 0, Phase::Serving).await;

    session.send_with_revision(0, 0, design_upsert(State::Draining)).await;
    session.wait_for_phase("a", 0, Phase::Drained).await;

    node.routes.are_missing.store(true, Ordering::SeqCst);
    session.send_with_revision(0, 0, remove("a", 0)).await;
    until("the endpoint is removed", || node.table.load().iter().next().is_none()).await;
}
