//! Streams that end where they should not, say things twice, or say what this build does not know; and none for a long time.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use nova_proto::control as proto;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Phase, State};
use nova_supervisor::control::convert;
use nova_supervisor::endpoint::Stage;
use nova_testkit::novalet::{Parrot, with_unknown_fields};

use crate::control_support::{FakeNovalet, Node, endpoint, remove, snapshot, until};

fn me() -> u32 {
    nix::unistd::getuid().as_raw()
}

#[tokio::test]
async fn a_snapshot_that_is_cut_in_the_middle_changes_nothing_and_the_next_one_counts() {
    let dir = tempfile::tempdir().expect("a folder");
    let socket = dir.path().join("novalet.sock");
    let node = Node::start();
    let mut novalet = FakeNovalet::start_at(socket.clone());
    node.call(&socket, me());
    let (mut session, _) = novalet.session().await;
    let a = || endpoint("a", 1, 11, State::Ready);
    session.send(snapshot(vec![a()])).await;
    session.phase("a", 1, Phase::Serving).await;
    let (before, diary) = (node.endpoint("a"), node.diary.lines());
    drop((session, novalet));
    // It lacks a, and b comes whole before most of the cuts.
    let whole = with_unknown_fields(&[endpoint("b", 1, 12, State::Ready), endpoint("c", 1, 13, State::Ready)], 1);
    for end in [1, 5, 6, whole.len() / 2, whole.len() - 1] {
        let parrot = Parrot::start_at(socket.clone(), whole[..end].to_vec());
        until("it calls again and again", || parrot.calls() > 1).await;
    }
    assert_eq!(node.diary.lines(), diary);
    let mut novalet = FakeNovalet::start_at(socket);
    let (mut session, _) = novalet.session().await;
    session.send(snapshot(vec![a()])).await;
    session.phase("a", 1, Phase::Serving).await;
    assert!(Arc::ptr_eq(&before, &node.endpoint("a")));
    assert_eq!((node.diary.lines(), node.table.load().len()), (diary, 1));
}

#[tokio::test]
async fn fields_that_this_build_does_not_know_change_nothing() {
    let dir = tempfile::tempdir().expect("a folder");
    let socket = dir.path().join("novalet.sock");
    let node = Node::start();
    let _parrot = Parrot::start_at(socket.clone(), with_unknown_fields(&[endpoint("a", 1, 11, State::Ready)], 1));
    node.call(&socket, me());
    until("a is known", || node.table.load().len() == 1).await;
    until("a serves", || node.endpoint("a").stage() == Stage::Serving).await;
}

#[tokio::test]
async fn what_is_said_twice_is_done_once() {
    let mut novalet = FakeNovalet::start();
    let node = Node::start();
    node.call(&novalet.socket, me());
    let (mut session, _) = novalet.session().await;
    let a = || endpoint("a", 1, 11, State::Ready);
    session.send(snapshot(vec![a(), a()])).await;
    session.phase("a", 1, Phase::Serving).await;
    let diary = node.diary.lines();
    for again in [Op::Upsert(a()), Op::Upsert(a()), snapshot(vec![a(), a(), a()])] {
        session.send(again).await;
        session.applied().await;
    }
    assert_eq!(node.diary.lines(), diary);
    for _ in 0..2 {
        session.send(remove("a", 1)).await;
        session.phase("a", 1, Phase::Drained).await;
    }
    let ends = |line: &&String| line.as_str() == "acceptor- a:1";
    assert_eq!(node.diary.lines().iter().filter(ends).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_node_agent_that_is_away_for_an_hour_is_not_missed() {
    let node = Node::start();
    let rows = |pods: &[(&str, u32)]| {
        let row = |(pod, cid): &(&str, u32)| {
            let mut row = endpoint(pod, 1, *cid, State::Ready);
            // An hour of checks as often as usual.
            row.ports[0].health = None;
            convert::endpoint(row, None)
        };
        nova_supervisor::control::Update::Snapshot { epoch: 1, rows: pods.iter().map(row).collect() }
    };
    node.control.apply(rows(&[("a", 11), ("b", 12)])).await;
    until("both serve", || ["a", "b"].iter().all(|pod| node.endpoint(pod).stage() == Stage::Serving)).await;
    let (a, diary) = (node.endpoint("a"), node.diary.lines());
    let connection = a.take_connection().expect("below the cap");
    for _ in 0..60 {
        tokio::time::sleep(Duration::from_mins(1)).await;
        // Its app is well one minute and ill the next.
        let reason = nova_supervisor::reason::Reason::GuestRefused;
        let is_ill = node.endpoint("b").status.load().as_ref().is_some_and(|status| status.phase == "UNHEALTHY");
        node.plane.set_health("b", if is_ill { Ok(()) } else { Err(reason) });
    }
    assert_eq!(node.diary.lines(), diary, "nothing was opened and nothing closed");
    let waiting = std::iter::from_fn(|| node.control.board().next().now_or_never()).count();
    assert!((1..=40).contains(&waiting), "{waiting} statuses wait for its return");
    node.control.apply(rows(&[("a", 11)])).await;
    until("b is gone", || node.table.load().len() == 1).await;
    assert!(Arc::ptr_eq(&a, &node.endpoint("a")) && a.stage() == Stage::Serving);
    assert_eq!(a.open_connections(), 1, "as when it left");
    drop(connection);
}

#[tokio::test]
async fn the_second_owner_of_an_address_is_not_touched_by_the_removal_of_the_first() {
    let mut novalet = FakeNovalet::start();
    let node = Node::start();
    node.call(&novalet.socket, me());
    let (mut session, _) = novalet.session().await;
    let draining = |row: proto::Endpoint| proto::Endpoint { state: State::Draining as i32, ..row };
    let first = endpoint("a", 5, 11, State::Ready);
    let second = proto::Endpoint { workload_ip: first.workload_ip.clone(), ..endpoint("b", 1, 12, State::Pending) };
    session.send(snapshot(vec![first.clone()])).await;
    session.phase("a", 5, Phase::Serving).await;
    session.send(Op::Upsert(draining(first.clone()))).await;
    session.send(snapshot(vec![draining(first), second])).await;
    assert_eq!(session.phase("b", 1, Phase::Rejected).await.reason, "ip_in_use");
    session.send(remove("a", 5)).await;
    session.phase("b", 1, Phase::Healthy).await;
    let b = node.endpoint("b");
    // Late, and for the second time.
    session.send(remove("a", 5)).await;
    session.phase("a", 5, Phase::Drained).await;
    assert!(Arc::ptr_eq(&b, &node.endpoint("b")) && b.stage() == Stage::EgressOnly);
    assert!(!node.diary.has("acceptor- b:1"));
}
