//! The audit log's file, while others move it, remove it or leave no room for it.

use std::fs;
use std::process::Command;

use nova_testkit::{POD_A, HTTPS_PORT, Node, NodeOptions, has_fields, read_request, wait_until};
use serde_json::{Value, json};

/// A node whose log is in a folder of its own, where others may put it away.
fn start_node() -> Node {
    let prepare = |dir: &std::path::Path, _: &nova_supervisor::identity::DevCa| {
        fs::create_dir(dir.join("logs")).expect("a folder");
        std::os::unix::fs::symlink("logs/audit.jsonl", dir.join("audit.jsonl")).expect("a link");
    };
    let node = Node::start_with(NodeOptions { prepare, ..NodeOptions::default() });
    node.guest(POD_A).serve(|mut link, _| {
        while read_request(&mut link).is_ok() {
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    node
}

fn get(node: &Node, n: usize) -> u16 {
    let mut client = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).expect("connected");
    client.round_trip(format!("GET /v1/orders/{n} HTTP/1.1\r\nHost: a\r\n\r\n")).status
}

fn read_records(node: &Node, name: &str) -> Vec<Value> {
    let mut text = String::new();
    // One may be on its way into the file.
    wait_until(&format!("{name} does not end in half a line"), || {
        text = fs::read_to_string(node.dir.path().join("logs").join(name)).unwrap_or_default();
        text.is_empty() || text.ends_with('\n')
    });
    text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn ready(node: &Node) -> Value {
    node.admin(&json!({"op": "ready"})).expect("an answer")
}

#[test]
fn rotation_loses_no_records() {
    let node = start_node();
    let logs = node.dir.path().join("logs");
    for round in 0..4 {
        for n in 0..5 {
            assert_eq!(get(&node, round * 5 + n), 200);
        }
        fs::rename(logs.join("audit.jsonl"), logs.join(format!("audit.{round}"))).expect("moved");
        // With nothing to write, too, there is soon a new one.
        wait_until("there is a new file", || logs.join("audit.jsonl").exists());
    }
    assert_eq!(ready(&node)["ready"], true);
    drop(node.connect_mtls(Some(&node.svid("b")), HTTPS_PORT));
    let file_names = || (0..4).map(|round| format!("audit.{round}")).chain(["audit.jsonl".to_owned()]);
    let record_count = |n: usize| {
        let path = format!("/v1/orders/{n}");
        file_names().flat_map(|name| read_records(&node, &name)).filter(|record| record["path"] == path).count()
    };
    wait_until("every request has its line", || (0..20).all(|n| record_count(n) == 1));
}

#[test]
fn fails_closed_while_log_is_missing() {
    let node = start_node();
    let logs = node.dir.path().join("logs");
    assert_eq!(get(&node, 1), 200);
    // In one step: the log may be made anew at any time.
    let removed = node.dir.path().join("removed");
    fs::rename(&logs, &removed).and_then(|()| fs::remove_dir_all(&removed)).expect("removed");
    wait_until("the node is not ready", || ready(&node)["ready"] == false);
    let checks = ready(&node)["checks"].to_string();
    assert!(checks.contains("No such file") && checks.contains("audit log cannot be written"), "{checks}");
    let denied = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).map_or(true, |mut client| client.is_closed());
    assert!(denied, "a call without a record");
    fs::create_dir(&logs).expect("made");
    wait_until("the node is ready", || ready(&node)["ready"] == true);
    assert_eq!(get(&node, 2), 200);
    wait_until("what was refused meanwhile is recorded", || {
        let records = read_records(&node, "audit.jsonl");
        let has_record = |fields: &[(&str, &str)]| records.iter().any(|record| has_fields(record, fields));
        has_record(&[("reason", "audit_unavailable")]) && has_record(&[("path", "/v1/orders/2")])
    });
    // Removed with its folder left, it is made anew at once.
    fs::remove_file(logs.join("audit.jsonl")).expect("removed");
    wait_until("there is a new file", || logs.join("audit.jsonl").exists());
    assert_eq!(get(&node, 3), 200);
    wait_until("it has the line", || read_records(&node, "audit.jsonl").iter().any(|record| record["path"] == "/v1/orders/3"));
}

/// A log on a disk of its own, which is 100 MiB large.
fn mount_small_disk(dir: &std::path::Path, _: &nova_supervisor::identity::DevCa) {
    let logs = dir.join("logs");
    fs::create_dir(&logs).expect("a folder");
    let mounted =
        nova_testkit::unshared::run("mount", &["-t", "tmpfs", "-o", "size=100m", "none", &logs.display().to_string()]);
    assert!(mounted.status.success(), "{}", String::from_utf8_lossy(&mounted.stderr));
    std::os::unix::fs::symlink("logs/audit.jsonl", dir.join("audit.jsonl")).expect("a link");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn denies_new_connections_on_low_disk() {
    if !nova_testkit::unshared::enter_netns_with_loopback(
        &denies_new_connections_on_low_disk,
    ) {
        return;
    }
    let unshared = nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS);
    assert!(unshared.is_ok(), "{unshared:?}");
    let node = Node::start_with(NodeOptions { prepare: mount_small_disk, ..NodeOptions::default() });
    let release = node.guest(POD_A).serve_split_response();
    let mut in_flight = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).expect("connected");
    in_flight.send("GET /v1/orders/open HTTP/1.1\r\nHost: a\r\n\r\n");
    nova_testkit::read_head(&mut in_flight).expect("a head");
    assert!(ready(&node)["warnings"].to_string().contains("MiB are free on the disk of the audit log"));
    let filler = node.dir.path().join("logs/other");
    fs::write(&filler, vec![0; 60 << 20]).expect("written");
    wait_until("the node is not ready", || ready(&node)["ready"] == false);
    let checks = ready(&node)["checks"].to_string();
    assert!(checks.contains("MiB are free on its disk") && checks.contains("free space"), "{checks}");
    let denied = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).map_or(true, |mut client| client.is_closed());
    assert!(denied, "a new call");
    release.send(()).expect("the app waits");
    let has_record = |fields: &[(&str, &str)]| read_records(&node, "audit.jsonl").iter().any(|record| has_fields(record, fields));
    wait_until("what was open has its line", || has_record(&[("path", "/v1/orders/open"), ("close", "done")]));
    wait_until("what was refused has its line", || has_record(&[("reason", "audit_unavailable")]));
    fs::remove_file(filler).expect("removed");
    wait_until("the node is ready", || ready(&node)["ready"] == true);
}

#[test]
fn hash_chain_detects_tampering_not_kills() {
    let mut node = Node::start();
    let log = node.dir.path().join("audit.jsonl");
    let denials = || fs::read_to_string(&log).unwrap_or_default().matches("/admin").count();
    for expected in 1..=3 {
        node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).expect("connected").round_trip("GET /admin HTTP/1.1\r\nHost: a\r\n\r\n");
        // A denial is told before it is written.
        wait_until("it has its line", || denials() == expected);
        node.restart();
    }
    node.terminate();
    node.wait_exit();
    let verify = || {
        let mut command = Command::new(nova_testkit::supervisor_binary());
        let output = command.args(["audit", "verify"]).arg(&log).output().expect("it runs");
        (output.status.code(), String::from_utf8(output.stdout).expect("UTF-8"))
    };
    let (code, stdout) = verify();
    assert!(code == Some(0) && stdout.contains("lines follow on each other"), "{stdout}");
    let text = fs::read_to_string(&log).expect("a log");
    fs::write(&log, text.clone() + "{\"kind\":").expect("a torn line");
    let (code, stdout) = verify();
    assert!(code == Some(1) && stdout.contains("is not covered"), "{stdout}");
    node.restart();
    wait_until("the restart covers the torn line", || verify().0 == Some(0));
    node.terminate();
    node.wait_exit();
    fs::write(&log, text.split_once('\n').expect("several lines").1).expect("written");
    let (code, stdout) = verify();
    assert_eq!(code, Some(0), "{stdout}");
    let args = ["audit", "verify", "--known", stdout.lines().last().expect("a hash")];
    let exit_code_with = |extra_args: &[&str]| {
        Command::new(nova_testkit::supervisor_binary())
            .args(args)
            .args(extra_args)
            .arg(&log)
            .output()
            .expect("it runs")
            .status
            .code()
    };
    assert_eq!((exit_code_with(&[]), exit_code_with(&["--partial"])), (Some(1), Some(0)), "the first line is gone");
    fs::write(&log, text.replacen("/admin", "/other", 1)).expect("written");
    let (code, stdout) = verify();
    assert!(code == Some(1) && stdout.contains("does not follow on"), "{stdout}");
}
