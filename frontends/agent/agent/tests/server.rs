//! Tests for the control protocol from the supervisor's side, over a real Unix socket.

use std::sync::Arc;

use nova_agent::control::server;
use nova_agent::control::table::EndpointTable;
use nova_agent::host::sockets;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::supervisor_ack::Kind;
use nova_proto::control::{Applied, Endpoint, Hello, Phase};
use nova_testkit::TIMEOUT;

use crate::common::MockSupervisor;

struct Fixture {
    dir: tempfile::TempDir,
    table: Arc<EndpointTable>,
}

impl Fixture {
    fn new(uids: Vec<u32>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let table = Arc::new(EndpointTable::new(7));
        let listener = sockets::listen(&dir.path().join("c.sock"), 0o660, None).unwrap();
        tokio::spawn(server::serve(listener, uids, Arc::clone(&table)));
        Self { dir, table }
    }

    fn for_current_user() -> Self {
        Self::new(vec![nix::unistd::geteuid().as_raw()])
    }

    fn socket(&self) -> std::path::PathBuf {
        self.dir.path().join("c.sock")
    }
}

fn endpoint(pod: &str, generation: u64) -> Endpoint {
    Endpoint { pod_uid: pod.into(), generation, isolation: "shared".into(), ..Endpoint::default() }
}

#[tokio::test]
async fn rejects_peer_with_wrong_uid() {
    let fixture = Fixture::new(vec![nix::unistd::geteuid().as_raw() + 1]);
    let hello = Kind::Hello(Hello::default());
    let rejected = match MockSupervisor::connect_with(&fixture.socket(), hello).await {
        Ok(mut session) => session.try_next().await.is_err(),
        Err(_) => true,
    };
    assert!(rejected);
    assert!(fixture.table.slots().is_empty());
}

#[tokio::test]
async fn rejects_session_without_hello() {
    let fixture = Fixture::for_current_user();
    let mut session =
        MockSupervisor::connect_with(&fixture.socket(), Kind::Applied(Applied { revision: 1 })).await.unwrap();
    let status = session.try_next().await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::FailedPrecondition);
}

#[tokio::test]
async fn rejects_invalid_slot() {
    let fixture = Fixture::for_current_user();
    let hello = Kind::Hello(Hello { slot: 2, ..Hello::default() });
    let mut session = MockSupervisor::connect_with(&fixture.socket(), hello).await.unwrap();
    assert_eq!(session.try_next().await.unwrap_err().code(), tonic::Code::InvalidArgument);
    assert!(fixture.table.slots().is_empty());
}

#[tokio::test]
async fn sends_snapshot_then_ordered_deltas() {
    let fixture = Fixture::for_current_user();
    fixture.table.upsert(endpoint("p", 1));
    let mut session = MockSupervisor::connect(&fixture.socket(), 0).await;
    let snapshot = session.next().await;
    fixture.table.upsert(endpoint("q", 1));
    fixture.table.upsert(endpoint("q", 2));
    fixture.table.remove("p", 1);
    let mut last_revision = snapshot.revision;
    assert!(matches!(&snapshot.op, Some(Op::Snapshot(snapshot)) if snapshot.endpoints.len() == 1));

    for expected in ["q1", "q2", "-p1"] {
        let update = session.next().await;
        assert!(update.revision > last_revision, "{expected}");
        assert_eq!(update.epoch, 7);

        last_revision = update.revision;
        let actual = match update.op {
            Some(Op::Upsert(endpoint)) => format!("{}{}", endpoint.pod_uid, endpoint.generation),
            Some(Op::Remove(key)) => format!("-{}{}", key.pod_uid, key.generation),
            other => panic!("expected a delta, got {other:?}"),
        };
        assert_eq!(actual, expected);
    }
}

#[tokio::test]
async fn new_session_replaces_slot_and_its_acks() {
    let fixture = Fixture::for_current_user();
    fixture.table.upsert(endpoint("p", 1));
    let mut changes = fixture.table.changes();
    let mut first = MockSupervisor::connect(&fixture.socket(), 0).await;
    let revision = first.next().await.revision;
    first.ack(&endpoint("p", 1), Phase::Healthy).await;
    first.send(Kind::Applied(Applied { revision })).await;

    let applied = async {
        while !fixture.table.slots().values().any(|slot| slot.applied == revision) {
            changes.changed().await.unwrap();
        }
    };

    tokio::time::timeout(TIMEOUT, applied).await.unwrap();
    assert!(fixture.table.any_reached("p", 1, &[Phase::Healthy]));

    let mut second = MockSupervisor::connect(&fixture.socket(), 0).await;
    assert!(matches!(second.next().await.op, Some(Op::Snapshot(_))));

    let error = first.try_next().await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::Aborted);
    assert!(!fixture.table.any_reached("p", 1, &[Phase::Healthy]), "acks from a replaced session should be discarded");
}
