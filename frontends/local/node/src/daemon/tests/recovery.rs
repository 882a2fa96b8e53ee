//! The state that a new daemon finds.

use std::fs;

use nova_local::grant;
use nova_local_api::{Create, ErrorCode, Remove, RemoveImage, Start, WaitCondition, WorkloadSpec};
use serde_json::json;

use super::fixture::{ID, OTHER_ID, TestNode, image_id, job, other_job, removal, with_secret};
use crate::daemon::agent::NodeAgent;

#[test]
fn adopts_only_started_workloads() {
    let mut node = TestNode::new();
    node.run(WorkloadSpec { grants: vec![grant::parse("a.test:22").unwrap()], ..job() });
    node.call(Create::new(other_job()));
    let before = node.inspect().status;

    node.kill_daemon();
    node.start_daemon();

    assert_eq!(node.inspect().status, before);
    assert!(node.allows("a.test"));
    assert!(node.agent.watch(OTHER_ID).is_none());
}

#[test]
fn removes_job_that_exited_meanwhile() {
    let mut node = TestNode::new();
    node.run(WorkloadSpec { auto_remove: true, ..job() });

    node.kill_daemon();
    node.agent.exit(ID, 0);
    node.start_daemon();

    node.wait(WaitCondition::Removed);
    assert_eq!(node.count_files("workloads"), 0);
}

#[test]
fn finishes_offline_removal() {
    const CREDENTIALS: &str = "node/secrets/_shared/credentials";

    let mut node = TestNode::new();
    node.call(with_secret(job()));
    node.call(Start { id: ID.into(), generation: None, attach: false });
    assert_eq!(node.count_files(CREDENTIALS), 1);

    // A daemon that crashes leaves its PID file.
    node.kill_daemon();
    fs::write(node.home.join("node/node.pid"), "").unwrap();
    assert_eq!(node.error_code(removal()), ErrorCode::FailedPrecondition);

    node.call(Remove { force: true, ..removal() });
    assert_eq!(node.count_files("containers"), 0);
    node.call(RemoveImage { image: image_id(), name: None });

    node.start_daemon();
    node.wait(WaitCondition::Removed);
    assert!(node.agent.watch(ID).is_none());
    assert_eq!(node.count_files("workloads") + node.count_files(CREDENTIALS), 0);
}

#[test]
fn kills_pod_without_record() {
    let mut node = TestNode::new();
    node.run(job());

    node.kill_daemon();
    fs::remove_file(node.home.join(format!("workloads/{ID}.json"))).unwrap();
    node.start_daemon();

    assert!(node.agent.watch(ID).is_none());
}

#[test]
fn unknown_field_marks_record_as_damaged() {
    let mut node = TestNode::new();
    let mut record = json!(node.call(Create::new(job())).workload);
    record["restriction_of_later_version"] = true.into();

    node.kill_daemon();
    fs::write(node.home.join(format!("workloads/{ID}.json")), record.to_string()).unwrap();
    node.start_daemon();

    assert!(node.inspect().workload.damage.is_some());
    assert_eq!(
        node.error_code(Start { id: ID.into(), generation: None, attach: false }),
        ErrorCode::FailedPrecondition
    );
    node.call(removal());
}
