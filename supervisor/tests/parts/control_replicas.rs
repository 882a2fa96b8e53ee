//! Replica addresses on the control stream.

use nova_proto::control as proto;
use nova_proto::control::endpoint_update::Op;
use nova_testkit::node::fake_agent::{FakeNodeAgent, Session, replica_entry, replicas, snapshot};

use crate::control_support::{TestNode, current_uid};

async fn connect() -> (TestNode, FakeNodeAgent, Session) {
    let mut agent = FakeNodeAgent::start();
    let node = TestNode::start();
    node.connect(&agent.socket, current_uid());
    let (session, hello) = agent.accept().await;
    assert!(hello.accepts_replicas);
    (node, agent, session)
}

async fn apply(session: &mut Session, op: Op) {
    session.send(op).await;
    session.wait_for_applied().await;
}

fn with_replicas(replicas: Vec<proto::Replicas>) -> Op {
    Op::Snapshot(proto::Snapshot { replicas, ..proto::Snapshot::default() })
}

fn listed(node: &TestNode) -> Vec<String> {
    node.table.replicas().list().iter().map(|(workload, ips)| format!("{workload} {ips:?}")).collect()
}

#[tokio::test]
async fn updates_one_of_many_workloads() {
    let (node, _agent, mut session) = connect().await;
    let entries = (0..10_000).map(|n| replica_entry(&format!("t/w{n}"), &[&format!("10.1.{}.{}", n / 250, n % 250)]));
    apply(&mut session, with_replicas(entries.collect())).await;
    let table = node.table.replicas();
    let get = |name: &str| table.get(&name.parse().unwrap()).map(|ips| format!("{ips:?}"));
    let version = table.version();
    apply(&mut session, replicas(&[("t/w7", &["10.2.0.1"]), ("other/w7", &[])])).await;
    apply(&mut session, Op::Replicas(proto::ReplicaUpdate { remove: vec!["t/w8".into()], ..Default::default() })).await;
    let found = ["t/w7", "other/w7", "t/w8", "t/w9"].map(get);
    assert_eq!(found.each_ref().map(Option::as_deref), [Some("[10.2.0.1]"), Some("[]"), None, Some("[10.1.0.9]")]);
    assert_eq!((table.list().len(), table.version()), (10_000, version + 2));
}

#[tokio::test]
async fn skips_invalid_replica_entries() {
    let (node, _agent, mut session) = connect().await;
    apply(&mut session, snapshot(Vec::new())).await;
    let mixed = ["nowhere", "10.0.0.2", "169.254.169.254", "10.0.0.2"];
    apply(&mut session, replicas(&[("no-tenant", &["10.0.0.1"]), ("t/a", &mixed), ("t/b", &["fd00::1"])])).await;
    assert_eq!(listed(&node), ["t/a [10.0.0.2]", "t/b [fd00::1]"]);
}

#[tokio::test]
async fn keeps_addresses_until_next_snapshot() {
    let (node, mut agent, mut session) = connect().await;
    apply(&mut session, with_replicas(vec![replica_entry("t/a", &["10.0.0.1"])])).await;
    drop(session);
    let (mut session, _) = agent.accept().await;
    assert_eq!(listed(&node), ["t/a [10.0.0.1]"]);

    // An older agent's snapshot has no addresses.
    apply(&mut session, snapshot(Vec::new())).await;
    assert_eq!(listed(&node), [""; 0]);
}
