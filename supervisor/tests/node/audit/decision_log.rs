//! `audit decisions`, compared with the decision log of a real OPA.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpStream;
use std::process::Command;

use nova_testkit::audit_export::example;
use nova_testkit::programs::{KillOnDrop, ProcessOutput, installed, run, server_command};
use nova_testkit::{Node, NodeOptions, POD_X, free_port, read_response, supervisor_binary, wait_until};
use serde_json::{Value, json};

use super::collector::complete_lines;
use super::export::{fill_file, read_log, send_requests, start_node, stop, tcp_upstream};

#[test]
fn follows_decisions_across_rotation() {
    let mut node = start_node("rotate_bytes = 1048576");
    let _upstream = tcp_upstream(&node);
    drop(node.open_tunnel(POD_X, "tcp.test:5432"));
    node.expect_record(&[("kind", "close")]);

    node.write_file("idle-audit.jsonl", b"");
    let line = example("Follow decisions in OPA's format");
    let line = line.replace("/var/log/nova/a/", "").replace("/var/log/nova/b/", "idle-");
    let mut follow = Command::new(supervisor_binary());
    follow.args(line.split_whitespace().skip(1)).current_dir(&node.dir);
    let _follow = KillOnDrop(follow.stdout(File::create(node.dir.path().join("events")).unwrap()).spawn().unwrap());
    wait_until("the first event is printed", || !read_events(&node, "events").is_empty());

    fill_file(&node);
    stop(&node);
    node.restart();
    node.connect_https().round_trip("GET /admin HTTP/1.1\r\nHost: a\r\n\r\n");
    stop(&node);

    let mut decisions: Vec<Value> = read_log(&node).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let mut seen = BTreeSet::new();
    decisions.retain(|record| record["input_hash"].is_string() && seen.insert(record["decision_id"].to_string()));
    wait_until("all events are printed", || read_events(&node, "events").len() >= decisions.len());
    assert_eq!(ids(&read_events(&node, "events")), ids(&decisions));
}

#[test]
fn decision_log_skips_modified_input() {
    let node = start_node("");
    node.connect_https().round_trip("GET /admin HTTP/1.1\r\nHost: a\r\n\r\n");
    stop(&node);
    node.write_file("forged", read_log(&node).replace("/admin", "/other").as_bytes());

    let output = print_decisions(&node, "forged");
    assert!(!output.success && output.stderr.contains("modified") && !output.stdout.contains("/other"), "{output:?}");
    assert!(!print_decisions(&node, "missing").success);

    node.write_file("otlp", b"{\"resourceLogs\":[]}\n");
    assert!(print_decisions(&node, "otlp").stderr.contains("not a record"));
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn decision_log_matches_opa() {
    let hosts = vec![("dep.test".to_owned(), "0.0.0.0".to_owned())];
    let options = NodeOptions { hosts, ..NodeOptions::default() };
    let node = Node::start_with(options.edit_rule("x-to-a", json!({"audit": true})));
    let _upstream = node.plain_upstream();
    send_requests(&node, 12);
    // The policy allows this call, and the SSRF guard denies it.
    node.connect_proxy(POD_X).round_trip("GET http://dep.test:5432/ HTTP/1.1\r\nHost: dep.test:5432\r\n\r\n");
    stop(&node);

    let events = print_decisions(&node, "audit.jsonl").json_lines();
    let verdicts: BTreeSet<_> = events.iter().map(|event| event["custom"]["verdict"].as_str().unwrap()).collect();
    assert!(verdicts.is_superset(&["allow", "deny", "would_deny"].into()), "{verdicts:?}");
    assert!(events.iter().any(|event| event["custom"]["reason"] == "address_forbidden"));

    for (ours, theirs) in events.iter().zip(opa_events(&node, &events)) {
        for key in ["type", "path", "input", "result"] {
            assert_eq!(ours[key], theirs[key], "{ours}");
        }
        assert_eq!(ours["bundles"]["nova"], theirs["bundles"]["bundle.tar.gz"], "{theirs}");

        for pointer in ["/decision_id", "/timestamp", "/labels/id", "/labels/version"] {
            assert!(ours.pointer(pointer).unwrap().is_string() && theirs.pointer(pointer).unwrap().is_string());
        }
    }
}

/// Has OPA decide the input of each event, and returns its own events.
fn opa_events(node: &Node, events: &[Value]) -> Vec<Value> {
    let address = format!("127.0.0.1:{}", free_port());
    let mut opa = server_command(&installed("opa"));
    opa.args(["run", "--server", "--addr", &address, "--skip-version-check", "--set=decision_logs.console=true"]);
    opa.args(["--skip-verify", "--bundle", "bundle.tar.gz"]).current_dir(&node.dir);
    let _opa = KillOnDrop(opa.stderr(File::create(node.dir.path().join("opa.log")).unwrap()).spawn().unwrap());
    wait_until("OPA listens", || TcpStream::connect(&address).is_ok());

    let mut client = TcpStream::connect(&address).unwrap();
    for event in events {
        let path = event["path"].as_str().unwrap();
        let body = json!({"input": event["input"]}).to_string();
        let request =
            format!("POST /v1/data/{path} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        client.write_all(request.as_bytes()).unwrap();
        assert_eq!(read_response(&mut client).unwrap().status, 200);
    }

    wait_until("OPA has logged all decisions", || read_events(node, "opa.log").len() == events.len());
    read_events(node, "opa.log")
}

pub(super) fn print_decisions(node: &Node, file: &str) -> ProcessOutput {
    let dir = node.dir.path();
    run(dir, Command::new(supervisor_binary()).args(["audit", "decisions"]).arg(dir.join(file)))
}

fn read_events(node: &Node, file: &str) -> Vec<Value> {
    let text = fs::read_to_string(node.dir.path().join(file)).unwrap();
    let events = complete_lines(&text).filter(|line| line.contains("openpolicyagent.org/decision_logs"));
    events.map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn ids(records: &[Value]) -> Vec<&Value> {
    records.iter().map(|record| &record["decision_id"]).collect()
}
