//! Tests for dedicated supervisors that the agent starts itself.

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nova_daemon::files::{self, FileMode, ReplaceOptions};
use nova_proto::admin::supervisor::{EndpointView, Request};
use nova_testkit::wait_until;

use crate::common::leftover_pids;
use crate::test_node::TestNode;

const SHARED: (&str, u8, &str) = ("shared", 21, "");
const DEDICATED: (&str, u8, &str) = ("own", 22, "    isolation: dedicated\n");
const NEXT: (&str, u8, &str) = ("next", 23, "    isolation: dedicated\n");
const DEDICATED_ARGS: [&str; 4] = ["--dedicated-config", "DIR/supervisor.toml", "--dedicated-dir", "DIR/instances"];

#[test]
#[ignore = "needs root"]
fn runs_separate_supervisor_for_dedicated_pod() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let first_uid = nova_testkit::free_uids();
    let users = format!("{first_uid}-{}", first_uid + 8);
    let args = ["--keep", "--dedicated-users", &users];
    let mut node = TestNode::start(&[SHARED, DEDICATED], &[&DEDICATED_ARGS[..], &args].concat());
    let status = node.wait_until_running();
    let shared = TestNode::supervisor_pid(&status, "shared-0");
    let dedicated = TestNode::supervisor_pid(&status, "own.t");
    let mut conn = node.connect(22);
    let _other = node.connect(21);
    // Each supervisor holds its pod's listener and one connection.
    assert!(node.count_sockets(shared, 21) >= 2 && node.count_sockets(dedicated, 22) >= 2);
    assert_eq!((node.count_sockets(shared, 22), node.count_sockets(dedicated, 21)), (0, 0));
    let proc_status = std::fs::read_to_string(format!("/proc/{dedicated}/status")).unwrap();
    assert!(proc_status.contains(&format!("Uid:\t{first_uid}\t{first_uid}")), "{proc_status}");
    assert_eq!(std::fs::metadata(node.agent.path("instances/own.t/own")).unwrap().uid(), first_uid);
    for (pod, port, exists) in
        [("own", 15_100, true), ("own", 15_001, false), ("shared", 15_001, true), ("shared", 15_100, false)]
    {
        assert_eq!(node.agent.path(&format!("guests/{pod}/v.sock_{port}")).exists(), exists, "{pod} {port}");
    }

    node.agent.kill();
    node.restart_agent();
    assert_eq!(TestNode::supervisor_pid(&node.wait_until_running(), "own.t"), dedicated);
    conn.echo("after agent restart");

    node.set_pods(&[SHARED]);
    node.agent
        .until("supervisor is removed with its pod", |status| status.pods.len() == 1 && status.supervisors.len() == 1);
    let dir = node.agent.path("instances/own.t");
    wait_until("supervisor has exited", || leftover_pids(&dir).is_empty());

    // The supervisor returns under a new UID, and must still be able to use its audit log and bundle store.
    node.set_pods(&[SHARED, DEDICATED]);
    node.agent.until("pod is placed again", |status| status.pods.len() == 2);
    node.wait_until_running();
    assert_eq!(std::fs::metadata(node.agent.path("instances/own.t/own/audit.jsonl")).unwrap().uid(), first_uid + 1);
    node.stop();
}

#[test]
#[ignore = "needs root"]
fn audit_group_reads_only_logs() {
    let uid = nova_testkit::free_uids();
    let reader = uid + 1;
    let args = ["--dedicated-users", &format!("{uid}-{uid}"), "--dedicated-audit-group", &reader.to_string()];
    let mut node = TestNode::start(&[DEDICATED], &[&DEDICATED_ARGS[..], &args].concat());
    node.wait_until_running();

    let dir = node.agent.path("instances/own.t/own");
    assert!(dir.join("admin.sock").exists() && dir.join("store").exists());
    assert_eq!(accessible_files(&dir, reader), "r .\nr ./audit.jsonl\n");

    // The log stays readable when another workload gets the UID, but not to that workload.
    node.agent.kill();
    wait_until("supervisor has exited", || leftover_pids(node.agent.dir.path()).is_empty());
    node.set_pods(&[NEXT]);
    node.restart_agent();
    node.agent.until("next supervisor has started", |status| {
        status.supervisors.iter().any(|supervisor| supervisor.name == "next.t")
    });

    assert_eq!(accessible_files(&dir, reader), "r .\nr ./audit.jsonl\n");
    assert_eq!(accessible_files(&dir, uid), "");
    node.stop();
}

/// Lists the files in `dir` that a process with this UID and GID can read or write.
fn accessible_files(dir: &std::path::Path, id: u32) -> String {
    let script = r#"cd "$0" && find . -readable -printf 'r %p\n' , -writable -printf 'w %p\n'"#;
    let output = Command::new("sh").args(["-c", script]).arg(dir).uid(id).gid(id).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "needs root"]
fn kills_leftover_processes_before_uid_reuse() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let uid = nova_testkit::free_uids();
    let users = format!("{uid}-{uid}");
    let mut node = TestNode::start(&[DEDICATED], &[&DEDICATED_ARGS[..], &["--dedicated-users", &users]].concat());
    node.wait_until_running();
    node.agent.kill();
    wait_until("supervisor has exited", || leftover_pids(node.agent.dir.path()).is_empty());
    let mut leftover = Command::new("cat").stdin(Stdio::piped()).uid(uid).gid(uid).spawn().unwrap();
    node.set_pods(&[NEXT]);
    node.restart_agent();
    node.agent.until("next supervisor has started", |status| {
        status.supervisors.iter().any(|supervisor| supervisor.name == "next.t")
    });
    assert!(leftover.try_wait().unwrap().is_some(), "leftover process could obtain the next workload's keys");

    let owner = |path: &str| std::fs::metadata(node.agent.path(path)).unwrap().uid();
    assert_eq!((owner("instances/next.t/own"), owner("instances/own.t/own")), (uid, 0));
    node.stop();
}

#[test]
#[ignore = "needs root (because /tmp has an untrusted owner in a user namespace)"]
fn keeps_serving_until_adoption_succeeds() {
    let mut node = TestNode::start(&[DEDICATED], &[&DEDICATED_ARGS[..], &["--keep"]].concat());
    let dedicated = TestNode::supervisor_pid(&node.wait_until_running(), "own.t");
    let template = node.agent.path("supervisor.toml");
    let moved = node.agent.path("away.toml");
    node.agent.kill();
    std::fs::rename(&template, &moved).unwrap();
    node.restart_agent();
    node.agent.until("status reports the missing config", |status| {
        status.pods.iter().any(|pod| pod.status.reason.contains("--dedicated-config"))
    });
    node.connect(22).echo("still serving");
    std::fs::rename(&moved, &template).unwrap();
    assert_eq!(TestNode::supervisor_pid(&node.wait_until_running(), "own.t"), dedicated);
    node.stop();
}

#[test]
#[ignore = "needs root"]
fn secrets_follow_the_workload_not_the_uid() {
    let uid = nova_testkit::free_uids();
    let users = format!("{uid}-{uid}");
    let args = ["--dedicated-users", &users, "--dedicated-secrets", "DIR/secrets"];
    let own = ("own", 22, "    isolation: dedicated\n    credentials: [db]\n");
    let mut node = TestNode::start(&[own], &[&DEDICATED_ARGS[..], &args].concat());
    node.wait_until_running();

    let socket = node.agent.path("instances/own.t/own/admin.sock");
    let has_credential =
        || nova_daemon::admin::call::<Vec<EndpointView>>(&socket, &Request::Endpoints).unwrap()[0].lacks.is_empty();
    assert!(!has_credential());

    let file = node.agent.path("secrets/own.t/credentials/db");
    for value in ["the-first-value", "the-rotated-value"] {
        let options = ReplaceOptions { mode: FileMode::Exact(0o600), ..ReplaceOptions::default() };
        files::replace(&file, value.as_bytes(), options).unwrap();
        wait_until("the supervisor can read the file", || succeeds_as(uid, "cat", &file) && has_credential());
    }
    assert!(!succeeds_as(uid + 1, "cat", &file));
    assert!(!succeeds_as(uid, "touch", &file.with_file_name("new")));

    node.set_pods(&[SHARED]);
    node.agent.until("the supervisor is removed", |status| status.supervisors.len() == 1);
    node.set_pods(&[NEXT]);
    node.agent.until("another workload has the UID", |status| status.supervisors.len() == 2);
    assert!(file.exists() && !succeeds_as(uid, "cat", &file));
    node.stop();
}

fn succeeds_as(uid: u32, program: &str, path: &Path) -> bool {
    Command::new(program).arg(path).uid(uid).gid(uid).output().unwrap().status.success()
}
