//! End-to-end tests of the `nova-syscall-supervisor` binary with scripted guests.
#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod audit_log;
mod containers;
mod hostile;
mod metrics;
mod test_node;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_proto::syscalls::{ExecFile, ExecTarget, SyscallResponse};
use nova_testkit::programs::combined_output;
use nova_testkit::{wait_for, wait_until};
use serde_json::{Value, json};

use test_node::{EPERM, EXECVE, GETPID, MOUNT, NodeOptions, POD_A, POD_B, SOCKET, SYSLOG, TestNode};

fn exec_target(path: &str, byte: u8) -> ExecTarget {
    let file = ExecFile { path: path.as_bytes().to_vec(), sha256: Some([byte; 32]) };
    let arguments = vec![b"app".to_vec(), b"--now".to_vec()];
    ExecTarget { files: vec![file], arguments, loader: b"/nix/ld.so".to_vec() }
}

#[test]
fn enforces_and_reloads_profile() {
    let node = TestNode::new(NodeOptions::default());
    node.approve("a", 2, &["getpid"]);
    let mut guest = node.connect_guest(POD_A);
    assert!(!guest.plan().unwrap().filters.is_empty());
    assert_eq!((guest.syscall(GETPID), guest.syscall(SYSLOG), guest.syscall(MOUNT)), (0, EPERM, EPERM));
    assert_eq!((guest.exec(exec_target("/bin/app", 9)), guest.exec(exec_target("/bin/app", 8))), (0, EPERM));

    let denial = node.wait_for_record(&["\"call\":\"syslog\""]);
    assert_eq!((&denial["reason"], &denial["pod_uid"]), (&Value::from("call_not_listed"), &Value::from(POD_A)));
    assert_eq!(node.wait_for_record(&["\"call\":\"mount\""])["reason"], "never_allowed");

    let exec_denial = node.wait_for_record(&["program_not_listed"]);
    assert_eq!(exec_denial["program"], "/bin/app");
    assert_eq!(exec_denial["arguments"][1], "--now");
    assert_eq!(exec_denial["loader"], "/nix/ld.so");

    node.approve("a", 3, &["getpid", "syslog"]);
    assert_eq!(guest.syscall(SYSLOG), 0, "the new profile should apply to the existing connection");
}

#[test]
fn rejects_tampered_or_rolled_back_profile() {
    let mut node = TestNode::new(NodeOptions::default());
    let old = node.signed_profile("a", 1, &["getpid", "syslog"]);
    node.publish("a.json", &old);
    wait_until("the first profile to be active", || node.serial("a") == 1);
    node.approve("a", 2, &["getpid"]);

    for (name, bytes) in [("a.json", old.replace("syslog", "getppid")), ("a.json", old[..old.len() / 2].to_owned())] {
        node.publish(name, &bytes);
        node.wait_until_reported("a.json");
        assert_eq!(node.serial("a"), 2);
    }

    // A validly signed profile with a lower serial is rejected, even after a restart.
    node.publish("a.json", &old);
    wait_until("the profile to be deactivated", || node.serial("a").is_null());
    assert!(node.admin_text("ready").contains("approve and sign one with serial 3"));

    node.restart();
    assert!(node.serial("a").is_null());
    assert_eq!(node.connect_guest(POD_A).syscall(SYSLOG), EPERM);
}

#[test]
fn rejects_profile_revoked_by_bundle() {
    let node = TestNode::new(NodeOptions { profiles: "bundle = \"bundle.tar.gz\"", ..NodeOptions::default() });
    node.publish("a.json", &node.signed_profile("a", 1, &["getpid"]));
    node.wait_until_reported("the revoked profiles are unknown");
    assert_eq!(node.connect_guest(POD_A).syscall(GETPID), EPERM);

    node.revoke(1, &"0".repeat(64));
    node.approve("a", 1, &["getpid"]);
    let mut guest = node.connect_guest(POD_A);
    assert_eq!(guest.syscall(GETPID), 0);

    node.revoke(10, &node.sha256("a"));
    wait_until("the syscall to be denied", || guest.syscall(GETPID) == EPERM);
    let first = node.signed_profile("a", 1, &["getpid"]);
    node.publish("a.json", &node.signed_profile_after(Some(&first), "a", 2, &["getpid"]));
    node.wait_until_reported("sign a new one with serial 3");
    assert_eq!(guest.syscall(GETPID), EPERM);

    let command = node.admin_json("denials", &[])["propose"][0].to_string();
    assert!(command.contains("a.json --serial 3"), "the proposed command should produce a usable profile: {command}");

    node.approve("a", 3, &["getpid", "syslog"]);
    assert_eq!(guest.syscall(GETPID), 0, "a newer profile should be accepted");
}

#[test]
fn bundle_rollback_keeps_revocations() {
    let mut node = TestNode::new(NodeOptions { profiles: "bundle = \"bundle.tar.gz\"", ..NodeOptions::default() });
    let unrelated_hash = "0".repeat(64);
    node.revoke(1, &unrelated_hash);
    node.approve("a", 1, &["getpid"]);
    node.revoke(2, &node.sha256("a"));
    wait_until("the profile to be revoked", || node.serial("a").is_null());
    node.revoke(1, &unrelated_hash);
    let rollback = "its serial is 1, but this node has seen 2";
    node.wait_until_reported(rollback);
    node.restart();
    assert_eq!(node.connect_guest(POD_A).syscall(GETPID), EPERM);

    node.wait_until_reported(rollback);
    node.revoke(3, &unrelated_hash);
    node.approve("a", 2, &["getpid"]);
    node.revoke(1, &node.sha256("a"));
    wait_until("the older bundle's revocation to apply", || node.serial("a").is_null());
}

#[test]
fn reads_revocations_from_bundle_store() {
    let node = TestNode::new(NodeOptions { profiles: "bundle = \"store\"", ..NodeOptions::default() });
    std::fs::create_dir(node.path("store")).unwrap();
    node.revoke(1, &"0".repeat(64));
    std::fs::rename(node.path("bundle.tar.gz"), node.path("store/bundle-1.tar.gz")).unwrap();
    node.approve("a", 1, &["getpid"]);
    let mut guest = node.connect_guest(POD_A);
    assert_eq!(guest.syscall(GETPID), 0);

    std::fs::write(node.path("store/bundle-9.tar.gz"), "an older bundle that is never read").unwrap();
    node.revoke(10, &node.sha256("a"));
    std::fs::rename(node.path("bundle.tar.gz"), node.path("store/bundle-10.tar.gz")).unwrap();
    wait_until("the syscall to be denied", || guest.syscall(GETPID) == EPERM);
}

#[test]
fn denies_launch_without_profile() {
    let node = TestNode::new(NodeOptions::default());
    // A profile for another image does not apply.
    node.publish("a.json", &node.signed_profile("a", 1, &["getpid"]));
    wait_until("the profile of workload a to be active", || node.serial("a") == 1);
    let mut guest = node.connect_guest(POD_B);
    let reason = guest.plan().unwrap_err();
    assert!(reason.contains("nova-policy profile") && reason.contains(&test_node::image("b")), "{reason}");
    assert_eq!(guest.syscall(GETPID), EPERM);
    assert_eq!(node.wait_for_record(&["\"call\":\"getpid\""])["reason"], "no_profile");

    let ready = node.admin_text("ready");
    assert!(ready.contains("warning: no approved syscall profile"), "{ready}");
    assert_eq!(node.admin_json("denials", &[])["propose"], json!([]), "no proposal is expected before recording");
}

#[test]
fn record_mode_allows_and_logs_syscalls() {
    let node = TestNode::new(NodeOptions { node: "record = true", ..NodeOptions::default() });
    let mut guest = node.connect_guest(POD_A);
    assert!(guest.plan().is_ok());
    assert_eq!((guest.syscall(SOCKET), guest.exec(exec_target("/bin/any", 1)), guest.syscall(MOUNT)), (0, 0, EPERM));

    for call in ["\"call\":\"socket\"", "\"program\":\"/bin/any\""] {
        let record = node.wait_for_record(&[call]);
        assert_eq!(record["verdict"], "recorded");
        assert_eq!(record["image"], test_node::image("a"));
    }

    assert_eq!(node.wait_for_record(&["\"call\":\"mount\""])["verdict"], "deny");
    assert!(node.admin_text("ready").contains("record mode is on"));
}

#[test]
fn holds_syscall_for_operator_verdict() {
    let node = TestNode::allowing_getpid(NodeOptions { node: "hold = \"5m\"", ..NodeOptions::default() });
    let mut guest = node.connect_guest(POD_A);
    assert_eq!(guest.plan().unwrap().hold_ms, 300_000, "the guest should be sent the hold time");

    for (command, errno) in [("allow", 0), ("deny", EPERM)] {
        let request = guest.syscall_request(SYSLOG, None);
        std::io::Write::write_all(&mut guest.stream, &request.encode()).unwrap();
        assert_eq!((guest.syscall(GETPID), guest.syscall(MOUNT)), (0, EPERM), "these should not be held");

        wait_until("the syscall to be held", || node.admin_json("waiting", &[])[0]["call"] == "syslog");
        let id = node.admin_json("waiting", &[])[0]["id"].to_string();
        assert!(node.admin(command, &[&id]).status.success());

        let response = guest.read_response();
        assert!(matches!(response, Ok(SyscallResponse::Verdict { errno: actual, .. }) if actual == errno), "{command}");
        assert_eq!(node.admin(command, &[&id]).status.code(), Some(1), "the syscall should no longer be held");
    }

    assert_eq!(node.wait_for_record(&["allowed_by_operator"])["verdict"], "allow");
    assert_eq!(node.wait_for_record(&["call_not_listed"])["verdict"], "deny");
}

#[test]
fn denies_held_syscall_on_timeout() {
    let node = TestNode::allowing_getpid(NodeOptions { node: "hold = \"100ms\"", ..NodeOptions::default() });
    assert_eq!(node.connect_guest(POD_A).syscall(SYSLOG), EPERM);
    assert_eq!(node.admin_json("waiting", &[]), json!([]));
}

#[test]
fn does_not_hold_unhashed_exec() {
    let node = TestNode::allowing_getpid(NodeOptions { node: "hold = \"5m\"", ..NodeOptions::default() });
    let mut script = exec_target("/bin/script", 1);
    script.files.push(ExecFile { path: b"/bin/interpreter".to_vec(), sha256: None });
    assert_eq!(node.connect_guest(POD_A).exec(script), EPERM, "the exec should be denied without being held");
}

#[test]
fn logs_held_syscall_on_disconnect() {
    let node = TestNode::allowing_getpid(NodeOptions { node: "hold = \"5m\"", ..NodeOptions::default() });
    let mut guest = node.connect_guest(POD_A);
    let request = guest.syscall_request(SYSLOG, None);
    std::io::Write::write_all(&mut guest.stream, &request.encode()).unwrap();
    wait_until("the syscall to be held", || node.admin_json("waiting", &[])[0]["call"] == "syslog");
    drop(guest);
    assert_eq!(node.wait_for_record(&["\"call\":\"syslog\""])["verdict"], "deny");
    assert_eq!(node.admin_json("waiting", &[]), json!([]));
}

#[test]
fn serves_guest_after_crash_restart() {
    let mut node = TestNode::allowing_getpid(NodeOptions::default());
    let mut guest = node.connect_guest(POD_A);
    assert_eq!(guest.syscall(GETPID), 0);
    node.restart();
    assert!(guest.try_syscall(GETPID, None).is_err(), "the old connection should be closed");
    let mut reconnected = node.connect_guest(POD_A);
    assert_eq!((reconnected.syscall(GETPID), reconnected.syscall(SYSLOG)), (0, EPERM));
}

#[test]
fn closes_connection_on_endpoint_change() {
    let node = TestNode::new(NodeOptions::default());
    let mut guest = node.connect_guest(POD_B);
    assert_eq!(guest.syscall(GETPID), EPERM);

    node.write_endpoints("}}\n    generation: 2\n    labels: {x: {y: z");

    // An invalid endpoints file is reported and ignored.
    node.wait_until_reported("endpoints.yaml");
    assert_eq!(guest.syscall(GETPID), EPERM);

    node.write_endpoints(&format!(", vmm_uid: {}", nix::unistd::getuid().as_raw() + 1));
    assert!(guest.is_closed());

    // Denials outlive the endpoint.
    let denials = node.admin_json("denials", &[]);
    assert_eq!(denials["denials"][0]["call"], "getpid");
    assert_eq!(denials["denials"][0]["count"], 2);
    assert!(node.admin_text("metrics").contains("workload=\"b\",tenant=\"t\",call=\"getpid\""));
}

#[test]
fn lists_and_replays_denials() {
    let node = TestNode::allowing_getpid(NodeOptions::default());
    let mut guest = node.connect_guest(POD_A);
    assert_eq!([guest.syscall(SYSLOG), guest.syscall(SYSLOG), guest.exec(exec_target("/bin/sh", 1))], [EPERM; 3]);

    let profiles = node.admin_text("profiles");
    assert!(profiles.contains("owner:owner, security:security") && profiles.contains("none"), "{profiles}");

    let denials = node.admin_json("denials", &[]);
    let find_denial =
        |call: &str| denials["denials"].as_array().unwrap().iter().find(|denial| denial["call"] == call).cloned();
    let syslog = find_denial("syslog").unwrap();
    let execve = find_denial("execve").unwrap();
    assert_eq!((&syslog["count"], &execve["program"]), (&Value::from(2), &Value::from("/bin/sh")));

    let table = node.admin_text("denials");
    let selector_args = format!("--workload a --image {} --from", test_node::image("a"));
    assert!(table.contains("nova-policy profile propose --log") && table.contains(&selector_args), "{table}");
    assert!(table.contains("since this supervisor started"), "{table}");

    let id = syslog["id"].as_str().unwrap();
    node.wait_for_record(&[id]);
    node.approve("a", 2, &["getpid", "syslog"]);
    let replay = node.admin_json("replay", &[id]);
    assert_eq!((&replay["then"]["verdict"], &replay["now"]["verdict"]), (&Value::from("deny"), &Value::from("allow")));
    assert_eq!(node.admin("replay", &["1-1"]).status.code(), Some(1));

    let metrics = node.admin_text("metrics");
    let expected_metric = "nova_syscalls_total{workload=\"a\",tenant=\"t\",call=\"syslog\",verdict=\"deny\",reason=\"call_not_listed\"} 2";
    assert!(metrics.contains(expected_metric), "{metrics}");
}

#[test]
fn check_reports_all_errors() {
    let node = TestNode::new(NodeOptions::default());
    assert!(combined_output(&node.check()).contains("configuration is valid"));

    node.publish("b.json", "{}");
    node.publish("c.json", &node.signed_profile("a", 1, &[]).replace("/bin/app", "/bin/sh"));
    std::fs::write(node.path("endpoints.yaml"), "endpoints: 7").unwrap();
    let output = node.check();
    let report = combined_output(&output);
    assert_eq!(output.status.code(), Some(2), "{report}");
    assert!(["b.json", "c.json", "endpoints.yaml"].iter().all(|file| report.contains(file)), "{report}");
}

#[test]
fn check_locates_configuration_errors() {
    let node = TestNode::new(NodeOptions::default());
    std::fs::write(node.path("syscalls.toml"), "[endpionts]\nfile = \"endpoints.yaml\"\n[audit]\nfile = 7\n").unwrap();

    let output = node.check();
    let report = combined_output(&output);
    assert_eq!(output.status.code(), Some(2), "{report}");

    for diagnostic in ["did you mean endpoints?", "endpoints: is missing", "4:8: audit.file: 7 is not a string"] {
        assert!(report.contains(diagnostic), "{diagnostic}: {report}");
    }
}

#[test]
fn exits_cleanly_on_sigterm() {
    let mut node = TestNode::allowing_getpid(NodeOptions::default());
    assert_eq!(node.connect_guest(POD_A).syscall(SYSLOG), EPERM);
    assert_eq!(node.admin_json("ready", &[])["ready"], true);

    kill(Pid::from_raw(node.process.0.id().cast_signed()), Signal::SIGTERM).unwrap();
    let status = wait_for("the supervisor to exit", || node.process.0.try_wait().unwrap());

    assert!(status.success(), "{status}");
    assert_eq!(node.audit_records(&["\"call\":\"syslog\""]).len(), 1);
    assert!(!node.path("syscalls.sock").exists());
}

#[test]
fn denies_when_required_audit_log_fails() {
    let full_disk = NodeOptions { log: Some("/dev/full"), ..NodeOptions::default() };
    let node = TestNode::allowing_getpid(NodeOptions { audit: "required = false", ..full_disk });
    let mut guest = node.connect_guest(POD_A);
    assert!((0..50).all(|_| guest.syscall(GETPID) == 0));

    drop(node);
    let node = TestNode::allowing_getpid(full_disk);
    let mut guest = node.connect_guest(POD_A);
    assert_eq!(guest.syscall(GETPID), EPERM, "even the first syscall should be denied");
    assert!(guest.plan().unwrap_err().contains("log"));

    let ready = node.admin("ready", &[]);
    assert!(!ready.status.success() && combined_output(&ready).contains("free up disk space"), "{ready:?}");
    assert_eq!(guest.syscall(EXECVE), EPERM);
}

#[test]
fn filters_every_thread() {
    let node = TestNode::new(NodeOptions::default());
    nova_testkit::kernel::assert_filtered(node.process.0.id());
}

#[test]
fn warns_without_landlock() {
    nova_testkit::kernel::without_landlock(|| {
        let ready = TestNode::new(NodeOptions::default()).admin("ready", &[]);
        assert!(combined_output(&ready).contains("Landlock is not available"), "{ready:?}");
    });
}

#[test]
fn records_one_pod_beyond_log_budget() {
    let recording = "dir = \"recordings\"";
    let audit = "bytes_per_hour = 65536";
    let node = TestNode::new(NodeOptions { recording, audit, ..NodeOptions::default() });
    node.record_pod_b();
    node.wait_until_reported("workload b is being recorded");
    let mut guest = node.connect_guest(POD_B);
    guest.plan().unwrap();

    for index in 0..1000 {
        let target = ExecTarget { arguments: vec![format!("secret-{index}").into()], ..exec_target("/bin/app", 9) };
        assert_eq!(guest.exec(target), 0);
    }

    assert_eq!((guest.syscall(SYSLOG), guest.syscall(MOUNT)), (0, EPERM));
    let recording = std::fs::read_to_string(node.path("recordings/pod-b.jsonl")).unwrap();
    let calls = recording.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["call"].clone());
    assert_eq!(calls.collect::<Vec<_>>(), ["execve", "syslog", "mount"]);
    assert!(!recording.contains("secret"), "{recording}");

    node.wait_for_record(&["log_budget"]);
    assert_eq!(node.connect_guest(POD_A).syscall(SYSLOG), EPERM, "other pods stay enforced");
}

#[test]
fn refuses_to_record_without_setting() {
    let node = TestNode::new(NodeOptions::default());
    node.record_pod_b();
    node.wait_until_reported("allow it by setting [recording] dir");
    assert!(!node.path("guests/pod-b/v.sock_15010").exists());
}
