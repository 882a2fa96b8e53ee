//! The address table on the control stream.

use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{AddressUpdate, Phase, Pod, State};
use nova_supervisor::endpoint::addresses::TableState;
use nova_testkit::node::fake_agent::{
    FakeNodeAgent, Session, address_table, endpoint, listed_pod, snapshot, snapshot_with_addresses,
};

use crate::control_support::{TestNode, current_uid};

async fn connect() -> (TestNode, FakeNodeAgent, Session) {
    let mut agent = FakeNodeAgent::start();
    let node = TestNode::start();
    node.connect(&agent.socket, current_uid());

    let session = accept(&mut agent).await;
    (node, agent, session)
}

async fn accept(agent: &mut FakeNodeAgent) -> Session {
    let (mut session, _) = agent.accept().await;
    session.send(snapshot_with_addresses(Vec::new())).await;
    session.wait_for_applied().await;
    session
}

async fn apply(session: &mut Session, update: AddressUpdate) {
    session.send(Op::Addresses(update)).await;
    session.wait_for_applied().await;
}

fn upsert(upsert_pods: Vec<Pod>) -> AddressUpdate {
    AddressUpdate { upsert_pods, ..AddressUpdate::default() }
}

fn listed(node: &TestNode) -> Vec<String> {
    node.table.addresses().replicas().iter().map(|(workload, ips)| format!("{workload} {ips:?}")).collect()
}

#[tokio::test]
async fn resolves_name_by_ready_pods() {
    let (node, _agent, mut session) = connect().await;
    let pods = vec![
        listed_pod("t/a", "10.0.0.1"),
        listed_pod("t/a", "10.0.0.2"),
        Pod { ready: Some(false), ..listed_pod("t/a", "10.0.0.3") },
        Pod { ready: Some(false), ..listed_pod("t/starting", "10.0.0.4") },
        Pod { ready: None, ..listed_pod("t/in-dns", "10.0.0.5") },
    ];
    apply(&mut session, address_table(pods)).await;
    assert_eq!(listed(&node), ["t/a [10.0.0.1, 10.0.0.2]", "t/starting []"]);

    let remove_pods = vec!["t/a@10.0.0.1".into(), "t/starting@10.0.0.4".into()];
    apply(&mut session, AddressUpdate { remove_pods, ..upsert(vec![listed_pod("t/a", "10.0.0.3")]) }).await;
    assert_eq!(listed(&node), ["t/a [10.0.0.2, 10.0.0.3]"]);
}

#[tokio::test]
async fn skips_invalid_entries() {
    let (node, _agent, mut session) = connect().await;
    let ips = ["nowhere", "10.0.0.2", "169.254.169.254"].map(str::to_owned).to_vec();
    let pods = vec![listed_pod("T/a", "10.0.0.1"), Pod { ips, ..listed_pod("t/a", "") }, listed_pod("t/b", "fd00::1")];

    apply(&mut session, address_table(pods)).await;
    assert_eq!(listed(&node), ["t/a [10.0.0.2]", "t/b [fd00::1]"]);
}

#[tokio::test]
async fn keeps_table_until_next_is_complete() {
    let (node, mut agent, mut session) = connect().await;
    apply(&mut session, address_table(vec![listed_pod("t/old", "10.0.0.1")])).await;
    let first_part = |workload| AddressUpdate { begins_table: true, ..upsert(vec![listed_pod(workload, "10.0.0.2")]) };

    // The stream breaks in the middle of a table.
    apply(&mut session, first_part("t/abandoned")).await;
    drop(session);
    let mut session = accept(&mut agent).await;

    apply(&mut session, first_part("t/a")).await;
    apply(&mut session, upsert(vec![listed_pod("t/b", "10.0.0.3")])).await;
    assert_eq!(listed(&node), ["t/old [10.0.0.1]"]);
    assert_eq!(node.table.addresses().state(), TableState::Complete);

    apply(&mut session, AddressUpdate { ends_table: true, ..AddressUpdate::default() }).await;
    assert_eq!(listed(&node), ["t/a [10.0.0.2]", "t/b [10.0.0.3]"]);
}

#[tokio::test]
async fn starts_pod_between_parts() {
    let (node, _agent, mut session) = connect().await;
    apply(&mut session, AddressUpdate { begins_table: true, ..AddressUpdate::default() }).await;

    session.send(Op::Upsert(endpoint("a", 1, 3, State::Ready))).await;
    session.wait_for_phase("a", 1, Phase::Serving).await;
    assert_eq!(node.table.addresses().state(), TableState::Awaited);
}

#[tokio::test]
async fn drops_table_of_agent_that_sends_none() {
    let (node, mut agent, mut session) = connect().await;
    apply(&mut session, address_table(vec![listed_pod("t/a", "10.0.0.1")])).await;

    session.send(snapshot(Vec::new())).await;
    session.wait_for_applied().await;
    assert_eq!(listed(&node), ["t/a [10.0.0.1]"], "only a stream's first snapshot counts");

    drop(session);
    let (mut session, _) = agent.accept().await;
    session.send(snapshot(Vec::new())).await;
    session.wait_for_applied().await;
    assert_eq!((listed(&node).len(), node.table.addresses().state()), (0, TableState::Absent));
}
