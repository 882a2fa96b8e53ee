//! Specs, records and dry runs.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;

use nova_local::{compat, grant, records};
use nova_local_api::{Create, ErrorCode, List, Request, WaitCondition, WorkloadSpec};
use serde_json::{Value, json};

use super::fixture::{ID, OTHER_ID, TestNode, job, other_job, with_secret};

fn dry_run(spec: WorkloadSpec) -> Create {
    Create { dry_run: true, ..Create::new(spec) }
}

#[test]
fn saves_flat_record() {
    let node = TestNode::new();
    let created = node.call(with_secret(job())).workload;
    assert!(records::all(&node.home).unwrap() == [created]);

    let text = fs::read_to_string(node.home.join(format!("workloads/{ID}.json"))).unwrap();
    let record: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(record["name"], "job");
    assert_eq!(record["host_number"], 2);
    assert!(!text.contains("hunter2"));
}

#[test]
fn repeated_create_returns_same_record() {
    let node = TestNode::new();
    let first = node.call(Create::new(job())).workload;
    assert!(node.call(Create::new(job())).workload == first);
}

#[test]
fn spec_cannot_set_fields_of_node() {
    let node = TestNode::new();
    let mut request = json!(Request::from(Create::new(job())));
    request["workload"]["is_supervised"] = true.into();

    let mut stream = UnixStream::connect(node.home.api_socket()).unwrap();
    writeln!(stream, "{request}").unwrap();

    let response = BufReader::new(stream).lines().nth(1).unwrap().unwrap();
    assert!(response.contains("invalid_argument") && response.contains("is_supervised"), "{response}");
}

#[test]
fn rejects_unusable_specs() {
    let node = TestNode::new();
    node.call(Create::new(other_job()));

    let mut restarting = WorkloadSpec { auto_remove: true, ..job() };
    restarting.guest.restart = Some("always".into());
    let mut unpulled = job();
    unpulled.guest.image = Some(format!("sha256:{}", "b".repeat(64)));
    let mut microvm = job();
    microvm.guest.runtime = None;
    let metadata = grant::parse("169.254.169.254:80").unwrap();

    for (spec, code) in [
        (restarting, ErrorCode::InvalidArgument),
        (WorkloadSpec { name: "../key".into(), ..job() }, ErrorCode::InvalidArgument),
        (WorkloadSpec { pod_uid: "../node/keys".into(), ..job() }, ErrorCode::InvalidArgument),
        (WorkloadSpec { grants: vec![metadata], ..job() }, ErrorCode::InvalidArgument),
        (WorkloadSpec { name: "other".into(), ..job() }, ErrorCode::AlreadyExists),
        (WorkloadSpec { pod_uid: OTHER_ID.into(), ..job() }, ErrorCode::AlreadyExists),
        (unpulled, ErrorCode::NotFound),
        (microvm, ErrorCode::FailedPrecondition),
    ] {
        assert_eq!(node.error_code(Create::new(spec)), code);
    }
    assert_eq!(node.count_files("workloads"), 1);
}

#[test]
fn dry_run_writes_nothing() {
    let node = TestNode::new();
    let mut spec = *with_secret(job()).workload;
    spec.guest.mounts = ["/srv:/srv", "data:/data"].map(|text| compat::parse_volume(text).unwrap()).into();

    node.call(dry_run(spec));
    assert!(node.call(List::default()).is_empty());
    assert_eq!(node.count_files("workloads"), 0);
    assert!(!node.home.join("shares.json").exists());
}

#[test]
fn dry_run_checks_limits_before_pull() {
    let node = TestNode::new();
    node.call(Create::new(job()));

    let mut successor = WorkloadSpec { pod_uid: OTHER_ID.into(), ..job() };
    successor.guest.image = None;
    node.call(dry_run(successor.clone()));

    successor.guest.options.millicpus = Some(500);
    assert_eq!(node.error_code(dry_run(successor)), ErrorCode::FailedPrecondition);
}

#[test]
fn secret_needs_one_value() {
    let node = TestNode::new();
    for secret_values in [[].into(), [("../../key".into(), "x".into())].into()] {
        assert_eq!(node.error_code(Create { secret_values, ..with_secret(job()) }), ErrorCode::InvalidArgument);
    }
}

#[test]
fn provisional_workload_ends_with_connection() {
    let node = TestNode::new();
    node.call(Create { is_provisional: true, ..Create::new(job()) });

    node.wait(WaitCondition::Removed);
    assert_eq!(node.count_files("workloads"), 0);
}

#[test]
fn error_code_follows_cause() {
    let node = TestNode::new();
    let mut spec = job();
    spec.guest.mounts = ["/srv:/srv", "data:/data"].map(|text| compat::parse_volume(text).unwrap()).into();

    let disk = node.home.join("volumes/data.ext4");
    fs::create_dir_all(node.home.join("volumes")).unwrap();
    fs::write(&disk, "").unwrap();
    assert_eq!(node.error_code(Create::new(spec.clone())), ErrorCode::FailedPrecondition);

    fs::remove_file(disk).unwrap();
    fs::write(node.home.join("shares.json"), "half").unwrap();
    assert_eq!(node.error_code(Create::new(spec)), ErrorCode::Internal);
}
