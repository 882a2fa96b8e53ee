//! Starts, exits, removals and grants.

use nova_local::grant;
use nova_local_api::{
    AddGrants, ErrorCode, EventKind, Inspect, Remove, Restart, RevokeGrants, Start, State, Stop, WaitCondition, Watch,
    WorkloadSpec,
};

use super::fake_agent::{EXIT_KILLED, EXIT_TERMINATED};
use super::fixture::{ID, TestNode, job, removal};

fn exited(exit_code: u8) -> State {
    State::Exited { exit_code, error: None }
}

#[test]
fn announces_each_step() {
    let node = TestNode::new();
    let mut watch = node.client().call_and_hold(Watch::default()).unwrap().connection;

    node.run(job());
    node.agent.exit(ID, 7);
    assert_eq!(node.wait(WaitCondition::Finished).state, exited(7));
    node.call(removal());

    for kind in [EventKind::Created, EventKind::Started, EventKind::Exited { exit_code: Some(7) }, EventKind::Removed] {
        assert_eq!(watch.next_event().unwrap().unwrap().kind, kind);
    }
    assert_eq!(node.error_code(Inspect { id: ID.into() }), ErrorCode::NotFound);
}

#[test]
fn starts_once_per_generation() {
    let node = TestNode::new();
    node.run(job());
    node.call(Stop { id: ID.into() });

    node.call(Start { id: ID.into(), generation: Some(0), attach: false });
    assert_eq!(node.inspect().status.state, exited(EXIT_TERMINATED));

    node.call(Start { id: ID.into(), generation: Some(1), attach: false });
    assert_eq!(node.inspect().status.generation, 2);
}

#[test]
fn auto_removal_follows_exit_but_not_restart() {
    let node = TestNode::new();
    node.run(WorkloadSpec { auto_remove: true, ..job() });
    node.call(Restart { id: ID.into(), generation: None });

    node.agent.exit(ID, 3);
    assert_eq!(node.wait(WaitCondition::Removed).state, exited(3));
    assert_eq!(node.count_files("workloads") + node.count_files("containers"), 0);
}

#[test]
fn removing_active_workload_needs_force() {
    let node = TestNode::new();
    node.run(job());
    assert_eq!(node.error_code(removal()), ErrorCode::FailedPrecondition);

    node.call(Remove { force: true, ..removal() });
    assert_eq!(node.wait(WaitCondition::Finished).state, exited(EXIT_KILLED));
}

#[test]
fn publishes_grants_before_responding() {
    let node = TestNode::new();
    let grants = vec![grant::parse("a.test:22").unwrap()];
    node.run(job());
    assert!(!node.allows("a.test"));

    node.call(AddGrants { id: ID.into(), grants: grants.clone() });
    assert!(node.allows("a.test"));

    node.call(RevokeGrants { id: ID.into(), grants: grants.clone(), networks: false });
    assert!(!node.allows("a.test"));
    assert_eq!(node.error_code(RevokeGrants { id: ID.into(), grants, networks: false }), ErrorCode::NotFound);
}

#[test]
fn adds_all_grants_or_none() {
    let node = TestNode::new();
    node.run(job());

    let grants = ["a.test:22", "169.254.169.254:80"].map(|text| grant::parse(text).unwrap()).into();
    assert_eq!(node.error_code(AddGrants { id: ID.into(), grants }), ErrorCode::InvalidArgument);
    assert!(node.inspect().workload.grants.is_empty());
}
