//! What an operator sees of the node's own SVIDs, and what a clock that jumps does to them.

use std::fs;
use std::io::Write;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;

use nova_testkit::agent::Agent;
use nova_testkit::{A, B, HTTPS, Node, Plan, X, issue, until};
use serde_json::json;

use crate::secrecy::holds;

const ORDER: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
/// Where the private number is in a P-256 key in PKCS#8 form.
pub(crate) const NUMBER: Range<usize> = 36..68;
const WORKLOADS: [(&str, &str); 3] = [("x", X), ("service-a", A), ("b", B)];

pub(crate) fn id(workload: &str) -> String {
    format!("spiffe://nova.test/t/t/w/{workload}")
}

/// An agent with an SVID for each workload, the folder of its socket, and lines of `[identity]` for it.
pub(crate) fn agent() -> (Agent, tempfile::TempDir, String) {
    let dir = tempfile::tempdir().expect("a folder");
    let agent = Agent::start(&dir.path().join("agent.sock"), "nova.test");
    for (workload, pod) in WORKLOADS {
        agent.give(&format!("nova:pod_uid:{pod}"), &[(&id(workload), &agent.issue(&id(workload)))]);
    }
    let (socket, uid) = (agent.socket.display(), rustix::process::getuid().as_raw());
    let identity =
        format!("source = \"spire\"\nsocket = \"{socket}\"\nagent_uid = {uid}\ntrust_domain = \"nova.test\"\n");
    (agent, dir, identity)
}

/// As an operator reads it.
fn command(node: &Node, name: &str) -> String {
    let mut command = Command::new(nova_testkit::supervisor());
    let output = command.arg(name).arg("--socket").arg(node.dir.path().join("admin.sock")).output().expect("it runs");
    String::from_utf8(output.stdout).expect("UTF-8")
}

#[test]
fn an_operator_sees_where_svids_come_from_and_how_long_they_last() {
    let (agent, _dir, identity) = agent();
    let node = Node::with(Plan { identity: format!("{identity}max_ttl = \"10m\"\n"), ..Plan::default() });
    let left = node.endpoint("b").expect("there")["svid_seconds_left"].as_u64().expect("a number");
    assert!((3000..=3600).contains(&left), "{left}");
    let ready = node.ask(&json!({"op": "ready"})).expect("answered");
    assert_eq!((&ready["ready"], &ready["identity"]["source"]), (&json!(true), &json!("spire")), "{ready}");
    assert!(node.warnings().contains("longer than max_ttl (10m)"), "{ready}");
    let metrics = command(&node, "metrics");
    assert!(metrics.contains("nova_svid_seconds_left{workload=\"b\",pod=\"pod-b\"} 3"), "{metrics}");
    assert!(metrics.contains("nova_trust_roots_age_seconds "), "{metrics}");
    assert!(command(&node, "ready").contains("identity: spire, trust domain nova.test"));
    assert!(command(&node, "endpoints").contains(" min "));

    // What waits says for what.
    agent.give("nova:pod_uid:pod-b", &[]);
    until("b waits", || node.endpoint("b").is_some_and(|row| row["reason"] == "waiting_for_svid"));
    let row = node.endpoint("b").expect("there");
    let message = row["message"].as_str().expect("a text");
    assert!(message.contains("nova:pod_uid:pod-b") && row["svid_seconds_left"].is_null(), "{row}");
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"), "its neighbour does not");
    agent.stop();
    until("the loss is told", || node.warnings().contains("start SPIRE's agent"));
}

#[test]
fn with_all_logs_on_no_key_from_the_agent_is_in_any() {
    let (agent, _dir, identity) = agent();
    let renewed = agent.issue(&id("b"));
    let node = Node::with(Plan { identity, log: "trace", ..Plan::default() });
    agent.give("nova:pod_uid:pod-b", &[(&id("b"), &renewed)]);
    // A key that is not the certificate's is refused, and quoted nowhere.
    let mut wrong = nova_testkit::agent::message(&id("x"), &agent.issue(&id("x")));
    let other = agent.issue(&id("x"));
    wrong.x509_svid_key = other.key_der().to_vec();
    agent.say("nova:pod_uid:pod-x", nova_testkit::agent::Said::Svids(vec![wrong], vec![]));
    until("it is refused", || node.log().contains("do not match"));
    let caller = issue(&agent.ca, &id("x"), "x.nova");
    let is_renewed = |tls: nova_testkit::Tls| tls.server_certificate() == renewed.chain[0];
    let call = || nova_testkit::Tls::connect(&node.ip(99), &format!("{}:{HTTPS}", node.ip(31)), Some(&caller));
    until("the new SVID is in force", || call().is_ok_and(is_renewed));
    let log = fs::read(node.dir.path().join("stderr")).expect("a log");
    assert!(holds(&log, b"TRACE"));
    for key in [&renewed, &other] {
        assert!(!holds(&log, &key.key_der()[NUMBER]));
    }
}

/// The library that shows a program another clock.
fn other_clock() -> PathBuf {
    let folders = fs::read_dir("/usr/lib").expect("readable").map(|entry| entry.expect("readable").path());
    let library = folders.map(|folder| folder.join("faketime/libfaketime.so.1")).find(|library| library.is_file());
    library.expect("libfaketime.so.1 is not under /usr/lib: run `cargo xtask test --ci`")
}

#[test]
#[ignore = "interop: needs faketime"]
fn a_clock_that_jumps_is_told_and_closes_no_connection() {
    let library = other_clock();
    let library: &'static str = Box::leak(library.display().to_string().into_boxed_str());
    let env = vec![
        ("LD_PRELOAD", library),
        ("FAKETIME_TIMESTAMP_FILE", "DIR/clock"),
        ("FAKETIME_NO_CACHE", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    let prepare = |dir: &std::path::Path, _: &_| fs::write(dir.join("clock"), "+0").expect("written");
    let node = Node::with(Plan { env, prepare, ..Plan::default() });
    let x = node.svid("x");
    let mut before: Vec<_> = (0..10).map(|_| node.call(Some(&x), HTTPS).expect("connected")).collect();
    before.iter_mut().for_each(|tls| assert_eq!(tls.ask(ORDER).status, 200));

    // Two hours later every certificate here has ended.
    node.put("clock", b"+2h");
    let jumped = |to: &str| node.log().lines().any(|line| line.contains("the clock has jumped") && line.contains(to));
    until("it is told", || jumped("forward"));
    let late = node.call(Some(&x), HTTPS).and_then(|mut tls| {
        tls.write_all(ORDER.as_bytes())?;
        tls.answer()
    });
    assert!(late.is_err(), "nobody new is let in by a certificate that has ended");
    before.iter_mut().for_each(|tls| assert_eq!(tls.ask(ORDER).status, 200));

    node.put("clock", b"+0");
    until("it is told again", || jumped("back"));
    until("callers come in again", || node.call(Some(&x), HTTPS).is_ok_and(|mut tls| tls.ask(ORDER).status == 200));
    before.iter_mut().for_each(|tls| assert_eq!(tls.ask(ORDER).status, 200));
}
