//! Runs the h2spec conformance suite against a supervisor port.

use std::process::Command;

use nova_testkit::programs::installed;
use nova_testkit::{Node, NodeOptions};

const PLAIN_PORT: u16 = 8080;

#[test]
#[ignore = "needs interop tools (h2spec)"]
fn passes_h2spec() {
    let h2spec = installed("h2spec");
    let rule = "  - {id: h2spec-to-a-plain, tenant: t, from: {cidr: 127.0.0.1/32}, \
        to: {workload: service-a, port: plain}, http: {methods: [GET, HEAD, POST], paths: ['/**']}}\n";

    let port = "{name: plain, port: 8080, target_port: 18080, mode: tcp, protocol: http}";
    let node = Node::start_with(NodeOptions::default().with_port(port).with_rules(rule));
    let output = Command::new(h2spec)
        .args(["--timeout", "30", "--strict", "--port", &PLAIN_PORT.to_string(), "--host", &node.ip(21)])
        .output()
        .expect("failed to run h2spec");

    let stdout = String::from_utf8_lossy(&output.stdout);
    let failures: Vec<&str> = stdout.lines().filter(|line| line.contains('\u{d7}')).map(str::trim).collect();
    let totals = stdout.lines().rev().find(|line| line.contains(" passed, ")).unwrap_or_default();
    assert!(totals.contains(" tests, ") && !totals.contains(" 0 passed"), "h2spec did not run:\n{stdout}");

    let unexpected: Vec<_> =
        failures.iter().filter(|failure| !EXPECTED_FAILURES.iter().any(|(name, _)| failure.contains(name))).collect();
    assert!(unexpected.is_empty(), "{unexpected:#?}\n{stdout}");
}

/// Cases that are expected to fail, each with its justification.
const EXPECTED_FAILURES: &[(&str, &str)] = &[(
    "2: Sends invalid connection preface",
    "the port also serves HTTP/1, so an invalid preface gets an HTTP/1.1 400 response before the connection \
     is closed",
)];
