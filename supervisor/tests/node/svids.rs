//! What an operator sees of the node's own SVIDs, and what a clock that jumps does to them.

use std::fs;
use std::io::Write;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;

use nova_testkit::agent::FakeSpireAgent;
use nova_testkit::{POD_A, POD_B, HTTPS_PORT, Node, NodeOptions, POD_X, issue_cert, wait_until};
use serde_json::json;

use crate::secrecy::contains_secret;

const ORDER_REQUEST: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
/// Where the private number is in a P-256 key in PKCS#8 form.
pub(crate) const PRIVATE_SCALAR: Range<usize> = 36..68;
const WORKLOADS: [(&str, &str); 3] = [("x", POD_X), ("service-a", POD_A), ("b", POD_B)];

pub(crate) fn spiffe_id(workload: &str) -> String {
    format!("spiffe://nova.test/t/t/w/{workload}")
}

/// An agent with an SVID for each workload, the folder of its socket, and lines of `[identity]` for it.
pub(crate) fn start_agent() -> (FakeSpireAgent, tempfile::TempDir, String) {
    let dir = tempfile::tempdir().expect("a folder");
    let agent = FakeSpireAgent::start(&dir.path().join("agent.sock"), "nova.test");
    for (workload, pod) in WORKLOADS {
        agent.set_svids(&format!("nova:pod_uid:{pod}"), &[(&spiffe_id(workload), &agent.issue(&spiffe_id(workload)))]);
    }
    let (socket, uid) = (agent.socket.display(), rustix::process::getuid().as_raw());
    let identity =
        format!("source = \"spire\"\nsocket = \"{socket}\"\nagent_uid = {uid}\ntrust_domain = \"nova.test\"\n");
    (agent, dir, identity)
}

/// As an operator reads it.
fn run_command(node: &Node, name: &str) -> String {
    let mut command = Command::new(nova_testkit::supervisor_binary());
    let output = command.arg(name).arg("--socket").arg(node.dir.path().join("admin.sock")).output().expect("it runs");
    String::from_utf8(output.stdout).expect("UTF-8")
}

#[test]
fn reports_svid_source_and_ttl() {
    let (agent, _dir, identity) = start_agent();
    let node = Node::start_with(NodeOptions { identity: format!("{identity}max_ttl = \"10m\"\n"), ..NodeOptions::default() });
    let ttl = node.endpoint("b").expect("there")["svid_seconds_left"].as_u64().expect("a number");
    assert!((3000..=3600).contains(&ttl), "{ttl}");
    let ready = node.admin(&json!({"op": "ready"})).expect("answered");
    assert_eq!((&ready["ready"], &ready["identity"]["source"]), (&json!(true), &json!("spire")), "{ready}");
    assert!(node.warnings().contains("longer than max_ttl (10m)"), "{ready}");
    let metrics = run_command(&node, "metrics");
    assert!(metrics.contains("nova_svid_seconds_left{workload=\"b\",pod=\"pod-b\"} 3"), "{metrics}");
    assert!(metrics.contains("nova_trust_roots_age_seconds "), "{metrics}");
    assert!(run_command(&node, "ready").contains("identity: spire, trust domain nova.test"));
    assert!(run_command(&node, "endpoints").contains(" min "));

    // What waits says for what.
    agent.set_svids("nova:pod_uid:pod-b", &[]);
    wait_until("b waits", || node.endpoint("b").is_some_and(|row| row["reason"] == "waiting_for_svid"));
    let row = node.endpoint("b").expect("there");
    let message = row["message"].as_str().expect("a text");
    assert!(message.contains("nova:pod_uid:pod-b") && row["svid_seconds_left"].is_null(), "{row}");
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"), "its neighbour does not");
    agent.stop();
    wait_until("the loss is told", || node.warnings().contains("start SPIRE's agent"));
}

#[test]
fn never_logs_keys_from_agent() {
    let (agent, _dir, identity) = start_agent();
    let renewed = agent.issue(&spiffe_id("b"));
    let node = Node::start_with(NodeOptions { identity, log: "trace", ..NodeOptions::default() });
    agent.set_svids("nova:pod_uid:pod-b", &[(&spiffe_id("b"), &renewed)]);
    // A key that is not the certificate's is refused, and quoted nowhere.
    let mut mismatched = nova_testkit::agent::svid_message(&spiffe_id("x"), &agent.issue(&spiffe_id("x")));
    let other = agent.issue(&spiffe_id("x"));
    mismatched.x509_svid_key = other.key_der().to_vec();
    agent.set_response("nova:pod_uid:pod-x", nova_testkit::agent::SvidResponse::Svids(vec![mismatched], vec![]));
    wait_until("it is refused", || node.log().contains("do not match"));
    let client_svid = issue_cert(&agent.ca, &spiffe_id("x"), "x.nova");
    let is_renewed = |tls: nova_testkit::TlsClient| tls.server_certificate() == renewed.chain[0];
    let call = || nova_testkit::TlsClient::connect(&node.ip(99), &format!("{}:{HTTPS_PORT}", node.ip(31)), Some(&client_svid));
    wait_until("the new SVID is in force", || call().is_ok_and(is_renewed));
    let log = fs::read(node.dir.path().join("stderr")).expect("a log");
    assert!(contains_secret(&log, b"TRACE"));
    for key in [&renewed, &other] {
        assert!(!contains_secret(&log, &key.key_der()[PRIVATE_SCALAR]));
    }
}

/// The library that shows a program another clock.
fn find_libfaketime() -> PathBuf {
    let dirs = fs::read_dir("/usr/lib").expect("readable").map(|entry| entry.expect("readable").path());
    let library = dirs.map(|dir| dir.join("faketime/libfaketime.so.1")).find(|library| library.is_file());
    library.expect("libfaketime.so.1 is not under /usr/lib: run `cargo xtask test --ci`")
}

#[test]
#[ignore = "interop: needs faketime"]
fn logs_clock_jump_and_keeps_connections() {
    let library = find_libfaketime();
    let library: &'static str = Box::leak(library.display().to_string().into_boxed_str());
    let env = vec![
        ("LD_PRELOAD", library),
        ("FAKETIME_TIMESTAMP_FILE", "DIR/clock"),
        ("FAKETIME_NO_CACHE", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    let prepare = |dir: &std::path::Path, _: &_| fs::write(dir.join("clock"), "+0").expect("written");
    let node = Node::start_with(NodeOptions { env, prepare, ..NodeOptions::default() });
    let x = node.svid("x");
    let mut established: Vec<_> = (0..10).map(|_| node.connect_mtls(Some(&x), HTTPS_PORT).expect("connected")).collect();
    established.iter_mut().for_each(|tls| assert_eq!(tls.round_trip(ORDER_REQUEST).status, 200));

    // Two hours later every certificate here has ended.
    node.write_file("clock", b"+2h");
    let jumped = |direction: &str| node.log().lines().any(|line| line.contains("the clock has jumped") && line.contains(direction));
    wait_until("it is told", || jumped("forward"));
    let after_jump = node.connect_mtls(Some(&x), HTTPS_PORT).and_then(|mut tls| {
        tls.write_all(ORDER_REQUEST.as_bytes())?;
        tls.read_response()
    });
    assert!(after_jump.is_err(), "nobody new is let in by a certificate that has ended");
    established.iter_mut().for_each(|tls| assert_eq!(tls.round_trip(ORDER_REQUEST).status, 200));

    node.write_file("clock", b"+0");
    wait_until("it is told again", || jumped("back"));
    wait_until("callers come in again", || node.connect_mtls(Some(&x), HTTPS_PORT).is_ok_and(|mut tls| tls.round_trip(ORDER_REQUEST).status == 200));
    established.iter_mut().for_each(|tls| assert_eq!(tls.round_trip(ORDER_REQUEST).status, 200));
}
