//! Behavior of the audit log under rotation, deletion, a full disk and tampering.

use std::fs;
use std::process::Command;

use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, has_fields, namespaces, read_head, supervisor_binary, wait_until,
};
use serde_json::Value;

/// Starts a node whose audit log is in a separate `logs` directory that tests can move.
fn start_node() -> Node {
    let prepare = |dir: &std::path::Path, _: &nova_identity::DevCa| {
        fs::create_dir(dir.join("logs")).unwrap();
        std::os::unix::fs::symlink("logs/audit.jsonl", dir.join("audit.jsonl")).unwrap();
    };
    Node::start_with(NodeOptions { prepare, ..NodeOptions::default() })
}

fn get(node: &Node, n: usize) -> u16 {
    let mut client = node.connect_https();
    client.round_trip(format!("GET /v1/orders/{n} HTTP/1.1\r\nHost: a\r\n\r\n")).status
}

fn read_records(node: &Node, name: &str) -> Vec<Value> {
    let mut text = String::new();
    // A write may be in progress.
    wait_until(&format!("{name} ends with a complete line"), || {
        text = fs::read_to_string(node.dir.path().join("logs").join(name)).unwrap_or_default();
        text.is_empty() || text.ends_with('\n')
    });
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn rotation_loses_no_records() {
    let node = start_node();
    let logs = node.dir.path().join("logs");
    for round in 0..4 {
        for n in 0..5 {
            assert_eq!(get(&node, round * 5 + n), 200);
        }
        fs::rename(logs.join("audit.jsonl"), logs.join(format!("audit.{round}"))).unwrap();
        // The file is recreated even if there is nothing to write.
        wait_until("the log is recreated", || logs.join("audit.jsonl").exists());
    }

    assert_eq!(node.ready()["ready"], true);
    drop(node.connect_mtls(Some(&node.svid("b")), HTTPS_PORT));

    let file_names = || (0..4).map(|round| format!("audit.{round}")).chain(["audit.jsonl".to_owned()]);
    let record_count = |n: usize| {
        let path = format!("/v1/orders/{n}");
        let records = file_names().flat_map(|name| read_records(&node, &name));
        records.filter(|record| has_fields(record, &[("kind", "request"), ("path", &path)])).count()
    };
    wait_until("every request is recorded once", || (0..20).all(|n| record_count(n) == 1));
}

#[test]
fn fails_closed_while_log_is_missing() {
    let node = start_node();
    let logs = node.dir.path().join("logs");
    assert_eq!(get(&node, 1), 200);

    // Rename first so that the removal is atomic: the log may be recreated at any time.
    let removed = node.dir.path().join("removed");
    fs::rename(&logs, &removed).and_then(|()| fs::remove_dir_all(&removed)).unwrap();
    wait_until("the node is not ready", || node.ready()["ready"] == false);
    let checks = node.ready()["checks"].to_string();
    assert!(checks.contains("No such file") && checks.contains("audit log cannot be written"), "{checks}");

    let denied = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).map_or(true, |mut client| client.is_closed());
    assert!(denied, "connections should be denied while they cannot be recorded");

    fs::create_dir(&logs).unwrap();
    wait_until("the node is ready", || node.ready()["ready"] == true);
    assert_eq!(get(&node, 2), 200);

    wait_until("the denial and the next request are recorded", || {
        let records = read_records(&node, "audit.jsonl");
        let has_record = |fields: &[(&str, &str)]| records.iter().any(|record| has_fields(record, fields));
        has_record(&[("reason", "audit_unavailable")]) && has_record(&[("path", "/v1/orders/2")])
    });

    // If only the file is removed, it is recreated immediately.
    fs::remove_file(logs.join("audit.jsonl")).unwrap();
    wait_until("the log is recreated", || logs.join("audit.jsonl").exists());
    assert_eq!(get(&node, 3), 200);
    wait_until("the request is recorded", || {
        read_records(&node, "audit.jsonl").iter().any(|record| record["path"] == "/v1/orders/3")
    });
}

/// Puts the audit log on its own 100 MiB tmpfs.
fn mount_small_disk(dir: &std::path::Path, _: &nova_identity::DevCa) {
    let logs = dir.join("logs");
    fs::create_dir(&logs).unwrap();
    let mounted = namespaces::run("mount", &["-t", "tmpfs", "-o", "size=100m", "none", logs.to_str().unwrap()]);
    assert!(mounted.status.success(), "{}", String::from_utf8_lossy(&mounted.stderr));
    std::os::unix::fs::symlink("logs/audit.jsonl", dir.join("audit.jsonl")).unwrap();
}

#[test]
#[ignore = "needs user namespaces"]
fn denies_new_connections_on_low_disk() {
    if !namespaces::enter_netns_with_loopback(&denies_new_connections_on_low_disk) {
        return;
    }

    let unshared = nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS);
    assert!(unshared.is_ok(), "{unshared:?}");

    let node = Node::start_with(NodeOptions { prepare: mount_small_disk, ..NodeOptions::default() });
    let release = node.guest(POD_A).serve_split_response();
    let mut in_flight = node.connect_https();
    in_flight.send("GET /v1/orders/open HTTP/1.1\r\nHost: a\r\n\r\n");
    read_head(&mut in_flight).unwrap();
    assert!(node.ready()["warnings"].to_string().contains("MiB are free on the audit log's disk"));

    let filler = node.dir.path().join("logs/other");
    fs::write(&filler, vec![0; 60 << 20]).unwrap();
    wait_until("the node is not ready", || node.ready()["ready"] == false);
    let checks = node.ready()["checks"].to_string();
    assert!(checks.contains("MiB are free on its disk") && checks.contains("free space"), "{checks}");

    let denied = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).map_or(true, |mut client| client.is_closed());
    assert!(denied, "new connections should be denied");

    release.send(()).unwrap();
    let has_record =
        |fields: &[(&str, &str)]| read_records(&node, "audit.jsonl").iter().any(|record| has_fields(record, fields));
    wait_until("the in-flight request is recorded", || has_record(&[("path", "/v1/orders/open"), ("close", "done")]));
    wait_until("the denial is recorded", || has_record(&[("reason", "audit_unavailable")]));
    fs::remove_file(filler).unwrap();
    wait_until("the node is ready", || node.ready()["ready"] == true);
}

#[test]
fn hash_chain_detects_tampering_not_kills() {
    let mut node = Node::start();
    let log = node.dir.path().join("audit.jsonl");
    let denials = || fs::read_to_string(&log).unwrap_or_default().matches("/admin").count();
    for expected in 1..=3 {
        node.connect_https().round_trip("GET /admin HTTP/1.1\r\nHost: a\r\n\r\n");
        // The denial is sent before its record is written.
        wait_until("the denial is recorded", || denials() == expected);
        node.restart();
    }

    node.terminate();
    node.wait_exit();

    let verify = |options: &[&str]| {
        let output =
            Command::new(supervisor_binary()).args(["audit", "verify"]).args(options).arg(&log).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };

    let (code, stdout) = verify(&[]);
    assert!(code == Some(0) && stdout.contains("records form an unbroken chain"), "{stdout}");

    let text = fs::read_to_string(&log).unwrap();
    fs::write(&log, text.clone() + "{\"kind\":").unwrap();
    let (code, stdout) = verify(&[]);
    assert!(code == Some(1) && stdout.contains("is not covered"), "{stdout}");

    node.restart();
    wait_until("the restart covers the torn line", || verify(&[]).0 == Some(0));
    node.terminate();
    node.wait_exit();
    fs::write(&log, text.split_once('\n').unwrap().1).unwrap();
    assert_eq!(verify(&[]).0, Some(1), "a missing first record should require --partial");

    let (code, stdout) = verify(&["--partial"]);
    assert_eq!(code, Some(0), "{stdout}");

    let last = stdout.lines().last().unwrap();
    assert_eq!(verify(&["--known", &"1".repeat(64), "--partial"]).0, Some(1));
    assert_eq!(verify(&["--known", last, "--partial"]).0, Some(0));

    fs::write(&log, text.replacen("/admin", "/other", 1)).unwrap();
    let (code, stdout) = verify(&[]);
    assert!(code == Some(1) && stdout.contains("does not chain to"), "{stdout}");
}
