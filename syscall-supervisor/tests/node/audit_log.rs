//! Rotation and the format of the audit log.

use nova_daemon::audit::{rotations, verify_log};
use nova_proto::hello::HelloKind;
use nova_proto::syscalls::ExecTarget;
use nova_testkit::{assert_matches_audit_schema, wait_until};

use crate::test_node::{GETPID, NodeOptions, POD_A, POD_B, TestNode};

/// Returns a distinct exec, whose record takes more than 1,000 bytes.
fn long_exec(index: usize) -> ExecTarget {
    ExecTarget { arguments: vec![format!("{index:01000}").into_bytes()], ..super::exec_target("/bin/app", 9) }
}

#[test]
fn rotates_and_prunes_in_sandbox() {
    let audit = "rotate_bytes = 1048576\nretain_bytes = 2097152";
    let node = TestNode::allowing_getpid(NodeOptions { audit, ..NodeOptions::default() });
    let mut guest = node.connect_guest(POD_A);
    let log = node.path("syscalls.jsonl");

    for index in 0..2000 {
        assert_eq!(guest.exec(long_exec(index)), 0);
    }

    wait_until("the oldest file is deleted", || {
        let report = verify_log(std::slice::from_ref(&log), None, |_, _, _| {});
        report.is_ok_and(|report| report.faults.is_empty() && report.deleted_start.is_some())
            && rotations(&log).len() == 1
    });
}

#[test]
#[ignore = "needs interop tools (Python with jsonschema)"]
fn records_match_schema() {
    let node = TestNode::allowing_getpid(NodeOptions { audit: "bytes_per_hour = 65536", ..NodeOptions::default() });
    assert!(node.connect_guest_with(POD_A, [8; 16], HelloKind::Syscalls).is_closed());
    assert!(node.connect_guest(POD_B).plan().is_err());

    let mut guest = node.connect_guest(POD_A);
    assert_eq!(guest.syscall(GETPID), 0);

    (0..200).for_each(|index| assert_eq!(guest.exec(long_exec(index)), 0));
    node.wait_for_record(&["dropped"]);
    assert_matches_audit_schema(&node.path("syscalls.jsonl"), "connection dropped start started syscall");
}
