//! The peer suite of HTTP/2 against a port of the real supervisor.

use std::process::Command;

use nova_testkit::programs::installed;
use nova_testkit::{Node, Plan, RULES};

const PLAIN: u16 = 8080;

#[test]
#[ignore = "interop: needs h2spec"]
fn h2spec_finds_no_fault_that_is_not_explained() {
    let h2spec = installed("h2spec");
    let node = Node::with(Plan {
        rules: format!(
            "{RULES}  - id: h2spec-to-a-plain
    tenant: t
    from: {{cidr: 127.0.0.1/32}}
    to: {{workload: service-a, port: plain}}
    http: {{methods: [GET, HEAD, POST], paths: ['/**']}}
"
        ),
        ..Plan::default().with_port("{name: plain, port: 8080, target_port: 18080, mode: tcp, protocol: http}")
    });
    let output = Command::new(h2spec)
        .args(["--timeout", "30", "--strict", "--port", &PLAIN.to_string(), "--host", &node.ip(21)])
        .output()
        .expect("h2spec runs");
    let text = String::from_utf8_lossy(&output.stdout);
    let failures: Vec<&str> = text.lines().filter(|line| line.contains('\u{d7}')).map(str::trim).collect();
    let totals = text.lines().rev().find(|line| line.contains(" passed, ")).unwrap_or_default();
    assert!(totals.contains(" tests, ") && !totals.contains(" 0 passed"), "h2spec did not run:\n{text}");
    let unexplained: Vec<_> =
        failures.iter().filter(|failure| !EXPLAINED.iter().any(|(name, _)| failure.contains(name))).collect();
    assert!(unexplained.is_empty(), "{unexplained:#?}\n{text}");
}

/// Cases that fail, and why that is right.
const EXPLAINED: &[(&str, &str)] = &[(
    "2: Sends invalid connection preface",
    "the port speaks both versions: what is no preface is HTTP/1, answered 400 in HTTP/1.1 and closed",
)];
