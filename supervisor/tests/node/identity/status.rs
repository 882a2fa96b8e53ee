//! Operator-visible status of the node's SVIDs, and the effect of clock jumps on them.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use nova_testkit::pki::fake_spire::FakeSpireAgent;
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_A, POD_B, POD_X, TlsClient, issue_cert, wait_until};
use serde_json::json;

use super::secrecy::contains_secret;

const ORDER_REQUEST: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
/// Position of the private scalar in a PKCS#8-encoded P-256 key.
pub(crate) const PRIVATE_SCALAR: Range<usize> = 36..68;
const WORKLOADS: [(&str, &str); 3] = [("x", POD_X), ("service-a", POD_A), ("b", POD_B)];

pub(crate) fn spiffe_id(workload: &str) -> String {
    format!("spiffe://nova.test/t/t/w/{workload}")
}

/// Starts a fake SPIRE agent with an SVID for each workload. Also returns its socket directory and the matching
/// `[identity]` settings.
pub(crate) fn start_agent() -> (FakeSpireAgent, tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let agent = FakeSpireAgent::start(&dir.path().join("agent.sock"), "nova.test");
    for (workload, pod) in WORKLOADS {
        agent.set_svids(&format!("nova:pod_uid:{pod}"), &[(&spiffe_id(workload), &agent.issue(&spiffe_id(workload)))]);
    }

    let socket = agent.socket.display();
    let uid = rustix::process::getuid().as_raw();
    let identity =
        format!("source = \"spire\"\nsocket = \"{socket}\"\nagent_uid = {uid}\ntrust_domain = \"nova.test\"\n");
    (agent, dir, identity)
}

/// Runs an admin subcommand and returns its standard output.
fn run_command(node: &Node, name: &str) -> String {
    String::from_utf8(node.cli(&[name]).stdout).unwrap()
}

#[test]
fn reports_svid_source_and_ttl() {
    let (agent, _dir, identity) = start_agent();
    let node =
        Node::start_with(NodeOptions { identity: format!("{identity}max_ttl = \"10m\"\n"), ..NodeOptions::default() });
    let ttl = node.endpoint("b").unwrap()["svid_ttl_seconds"].as_u64().unwrap();
    assert!((3000..=3600).contains(&ttl), "{ttl}");
    let ready = node.ready();
    assert_eq!((&ready["ready"], &ready["identity"]["source"]), (&json!(true), &json!("spire")), "{ready}");
    assert!(node.warnings().contains("longer than max_ttl (10m)"), "{ready}");
    let metrics = run_command(&node, "metrics");
    assert!(metrics.contains("nova_svid_ttl_seconds{workload=\"b\",tenant=\"t\",pod=\"pod-b\"} 3"), "{metrics}");
    assert!(metrics.contains("nova_trust_roots_age_seconds "), "{metrics}");
    assert!(run_command(&node, "ready").contains("identity: spire, trust domain nova.test"));
    assert!(run_command(&node, "endpoints").contains(" min "));

    // A waiting endpoint names the selector that has no SVID.
    agent.set_svids("nova:pod_uid:pod-b", &[]);
    let row = node.wait_for_endpoint("b", |row| row["reason"] == "waiting_for_svid");
    let message = row["message"].as_str().unwrap();
    assert!(message.contains("nova:pod_uid:pod-b") && row["svid_ttl_seconds"].is_null(), "{row}");
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"), "other endpoints keep serving");
    agent.stop();
    node.wait_for_warning("start the SPIRE agent");
}

#[test]
fn never_logs_keys_from_agent() {
    let (agent, _dir, identity) = start_agent();
    let renewed = agent.issue(&spiffe_id("b"));
    let node = Node::start_with(NodeOptions { identity, log: "trace", ..NodeOptions::default() });
    agent.set_svids("nova:pod_uid:pod-b", &[(&spiffe_id("b"), &renewed)]);

    // A key that does not match its certificate is rejected without being logged.
    let mut mismatched = nova_testkit::pki::fake_spire::svid_message(&spiffe_id("x"), &agent.issue(&spiffe_id("x")));
    let other = agent.issue(&spiffe_id("x"));
    mismatched.x509_svid_key = other.key_der().to_vec();
    agent.set_response(
        "nova:pod_uid:pod-x",
        nova_testkit::pki::fake_spire::SvidResponse::Svids(vec![mismatched], vec![]),
    );
    wait_until("the key is rejected", || node.log().contains("do not match"));
    let client_svid = issue_cert(&agent.ca, &spiffe_id("x"), "x.nova");
    let is_renewed = |tls: TlsClient| tls.server_certificate() == renewed.chain[0];
    let call = || TlsClient::connect(&node.ip(99), &node.addr(31, HTTPS_PORT), Some(&client_svid));
    wait_until("the new SVID is active", || call().is_ok_and(is_renewed));
    let log = fs::read(node.dir.path().join("stderr")).unwrap();
    assert!(contains_secret(&log, b"TRACE"));

    for key in [&renewed, &other] {
        assert!(!contains_secret(&log, &key.key_der()[PRIVATE_SCALAR]));
    }
}

/// Returns the path of libfaketime.
fn find_libfaketime() -> PathBuf {
    let dirs = fs::read_dir("/usr/lib").unwrap().map(|entry| entry.unwrap().path());
    let library = dirs.map(|dir| dir.join("faketime/libfaketime.so.1")).find(|library| library.is_file());
    library.expect("libfaketime.so.1 not found under /usr/lib: run `cargo xtask test --ci`")
}

#[test]
#[ignore = "needs interop tools (faketime)"]
fn logs_clock_jump_and_keeps_connections() {
    let library: &'static str = find_libfaketime().display().to_string().leak();
    let env = vec![
        ("LD_PRELOAD", library),
        ("FAKETIME_TIMESTAMP_FILE", "DIR/clock"),
        ("FAKETIME_NO_CACHE", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    let prepare = |dir: &std::path::Path, _: &_| fs::write(dir.join("clock"), "+0").unwrap();
    let node = Node::start_with(NodeOptions { env, prepare, ..NodeOptions::default() });
    let x = node.svid("x");
    let mut established: Vec<_> = (0..10).map(|_| node.connect_mtls(Some(&x), HTTPS_PORT).unwrap()).collect();
    established.iter_mut().for_each(|tls| assert_eq!(tls.round_trip(ORDER_REQUEST).status, 200));

    // All certificates in this test expire within two hours.
    node.write_file("clock", b"+2h");
    let jumped = |direction: &str| {
        node.log().lines().any(|line| line.contains("system clock jumped") && line.contains(direction))
    };
    wait_until("the forward jump is logged", || jumped("forward"));
    let after_jump = node.try_ingress(&x, ORDER_REQUEST);
    assert!(after_jump.is_err(), "new connections with an expired certificate must be rejected");
    established.iter_mut().for_each(|tls| assert_eq!(tls.round_trip(ORDER_REQUEST).status, 200));

    node.write_file("clock", b"+0");
    wait_until("the backward jump is logged", || jumped("back"));
    wait_until("new connections are accepted again", || {
        node.connect_mtls(Some(&x), HTTPS_PORT).is_ok_and(|mut tls| tls.round_trip(ORDER_REQUEST).status == 200)
    });
    established.iter_mut().for_each(|tls| assert_eq!(tls.round_trip(ORDER_REQUEST).status, 200));
}
