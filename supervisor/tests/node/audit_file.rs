//! The audit log's file, while others move it, remove it or leave no room for it.

use std::fs;
use std::process::Command;

use nova_testkit::{A, HTTPS, Node, Plan, is, read_request, until};
use serde_json::{Value, json};

/// A node whose log is in a folder of its own, where others may put it away.
fn node() -> Node {
    let prepare = |dir: &std::path::Path, _: &nova_supervisor::identity::DevCa| {
        fs::create_dir(dir.join("logs")).expect("a folder");
        std::os::unix::fs::symlink("logs/audit.jsonl", dir.join("audit.jsonl")).expect("a link");
    };
    let node = Node::with(Plan { prepare, ..Plan::default() });
    node.guest(A).serve(|mut link, _| {
        while read_request(&mut link).is_ok() {
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    node
}

fn get(node: &Node, n: usize) -> u16 {
    let mut caller = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    caller.ask(format!("GET /v1/orders/{n} HTTP/1.1\r\nHost: a\r\n\r\n")).status
}

fn lines(node: &Node, name: &str) -> Vec<Value> {
    let mut text = String::new();
    // One may be on its way into the file.
    until(&format!("{name} does not end in half a line"), || {
        text = fs::read_to_string(node.dir.path().join("logs").join(name)).unwrap_or_default();
        text.is_empty() || text.ends_with('\n')
    });
    text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn ready(node: &Node) -> Value {
    node.ask(&json!({"op": "ready"})).expect("an answer")
}

#[test]
fn a_log_that_is_moved_away_loses_no_line_and_goes_on_in_a_new_file() {
    let node = node();
    let logs = node.dir.path().join("logs");
    for round in 0..4 {
        for n in 0..5 {
            assert_eq!(get(&node, round * 5 + n), 200);
        }
        fs::rename(logs.join("audit.jsonl"), logs.join(format!("audit.{round}"))).expect("moved");
        // With nothing to write, too, there is soon a new one.
        until("there is a new file", || logs.join("audit.jsonl").exists());
    }
    assert_eq!(ready(&node)["ready"], true);
    drop(node.call(Some(&node.svid("b")), HTTPS));
    let all = || (0..4).map(|round| format!("audit.{round}")).chain(["audit.jsonl".to_owned()]);
    let asked = |n: usize| {
        let path = format!("/v1/orders/{n}");
        all().flat_map(|name| lines(&node, &name)).filter(|line| line["path"] == path).count()
    };
    until("every request has its line", || (0..20).all(|n| asked(n) == 1));
}

#[test]
fn nothing_is_allowed_while_a_removed_log_cannot_be_made_anew() {
    let node = node();
    let logs = node.dir.path().join("logs");
    assert_eq!(get(&node, 1), 200);
    // In one step: the log may be made anew at any time.
    let removed = node.dir.path().join("removed");
    fs::rename(&logs, &removed).and_then(|()| fs::remove_dir_all(&removed)).expect("removed");
    until("the node is not ready", || ready(&node)["ready"] == false);
    let check = ready(&node)["checks"].to_string();
    assert!(check.contains("No such file") && check.contains("audit log cannot be written"), "{check}");
    let refused = node.call(Some(&node.svid("x")), HTTPS).map_or(true, |mut caller| caller.is_closed());
    assert!(refused, "a call without a record");
    fs::create_dir(&logs).expect("made");
    until("the node is ready", || ready(&node)["ready"] == true);
    assert_eq!(get(&node, 2), 200);
    until("what was refused meanwhile is recorded", || {
        let lines = lines(&node, "audit.jsonl");
        let is_there = |fields: &[(&str, &str)]| lines.iter().any(|line| is(line, fields));
        is_there(&[("reason", "audit_unavailable")]) && is_there(&[("path", "/v1/orders/2")])
    });
    // Removed with its folder left, it is made anew at once.
    fs::remove_file(logs.join("audit.jsonl")).expect("removed");
    until("there is a new file", || logs.join("audit.jsonl").exists());
    assert_eq!(get(&node, 3), 200);
    until("it has the line", || lines(&node, "audit.jsonl").iter().any(|line| line["path"] == "/v1/orders/3"));
}

/// A log on a disk of its own, which is 100 MiB large.
fn on_a_small_disk(dir: &std::path::Path, _: &nova_supervisor::identity::DevCa) {
    let logs = dir.join("logs");
    fs::create_dir(&logs).expect("a folder");
    let mounted =
        nova_testkit::unshared::run("mount", &["-t", "tmpfs", "-o", "size=100m", "none", &logs.display().to_string()]);
    assert!(mounted.status.success(), "{}", String::from_utf8_lossy(&mounted.stderr));
    std::os::unix::fs::symlink("logs/audit.jsonl", dir.join("audit.jsonl")).expect("a link");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_disk_that_is_nearly_full_takes_the_lines_of_what_is_open_and_no_new_calls() {
    if !nova_testkit::unshared::inside_with_loopback(
        &a_disk_that_is_nearly_full_takes_the_lines_of_what_is_open_and_no_new_calls,
    ) {
        return;
    }
    let mounts = nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS);
    assert!(mounts.is_ok(), "{mounts:?}");
    let node = Node::with(Plan { prepare: on_a_small_disk, ..Plan::default() });
    let go = node.guest(A).serve_in_halves();
    let mut open = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    open.send("GET /v1/orders/open HTTP/1.1\r\nHost: a\r\n\r\n");
    nova_testkit::read_head(&mut open).expect("a head");
    assert!(ready(&node)["warnings"].to_string().contains("MiB are free on the disk of the audit log"));
    let filling = node.dir.path().join("logs/other");
    fs::write(&filling, vec![0; 60 << 20]).expect("written");
    until("the node is not ready", || ready(&node)["ready"] == false);
    let check = ready(&node)["checks"].to_string();
    assert!(check.contains("MiB are free on its disk") && check.contains("free space"), "{check}");
    let refused = node.call(Some(&node.svid("x")), HTTPS).map_or(true, |mut caller| caller.is_closed());
    assert!(refused, "a new call");
    go.send(()).expect("the app waits");
    let is_there = |fields: &[(&str, &str)]| lines(&node, "audit.jsonl").iter().any(|line| is(line, fields));
    until("what was open has its line", || is_there(&[("path", "/v1/orders/open"), ("close", "done")]));
    until("what was refused has its line", || is_there(&[("reason", "audit_unavailable")]));
    fs::remove_file(filling).expect("removed");
    until("the node is ready", || ready(&node)["ready"] == true);
}

#[test]
fn a_line_that_somebody_changes_is_found_and_a_kill_is_no_change() {
    let mut node = Node::start();
    let log = node.dir.path().join("audit.jsonl");
    let denials = || fs::read_to_string(&log).unwrap_or_default().matches("/admin").count();
    for asked in 1..=3 {
        node.call(Some(&node.svid("x")), HTTPS).expect("connected").ask("GET /admin HTTP/1.1\r\nHost: a\r\n\r\n");
        // A denial is told before it is written.
        until("it has its line", || denials() == asked);
        node.restart();
    }
    node.terminate();
    node.wait_exit();
    let verify = || {
        let mut command = Command::new(nova_testkit::supervisor());
        let output = command.args(["audit", "verify"]).arg(&log).output().expect("it runs");
        (output.status.code(), String::from_utf8(output.stdout).expect("UTF-8"))
    };
    let (code, said) = verify();
    assert!(code == Some(0) && said.contains("lines follow on each other"), "{said}");
    let text = fs::read_to_string(&log).expect("a log");
    fs::write(&log, text.clone() + "{\"kind\":").expect("a torn line");
    let (code, said) = verify();
    assert!(code == Some(1) && said.contains("is not covered"), "{said}");
    node.restart();
    until("the restart covers the torn line", || verify().0 == Some(0));
    node.terminate();
    node.wait_exit();
    fs::write(&log, text.split_once('\n').expect("several lines").1).expect("written");
    let (code, said) = verify();
    assert_eq!(code, Some(0), "{said}");
    let known = ["audit", "verify", "--known", said.lines().last().expect("a hash")];
    let code = |more: &[&str]| {
        Command::new(nova_testkit::supervisor())
            .args(known)
            .args(more)
            .arg(&log)
            .output()
            .expect("it runs")
            .status
            .code()
    };
    assert_eq!((code(&[]), code(&["--partial"])), (Some(1), Some(0)), "the first line is gone");
    fs::write(&log, text.replacen("/admin", "/other", 1)).expect("written");
    let (code, said) = verify();
    assert!(code == Some(1) && said.contains("does not follow on"), "{said}");
}
