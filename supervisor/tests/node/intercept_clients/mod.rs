//! Real HTTP clients behind TLS interception.
//!
//! They run through the real relay with the trust store and environment that nova-init sets up, and are given only a
//! URL.

mod guest;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use nova_testkit::programs::{
    ProcessOutput, clients_dir, installed, java_program, python_with, run_with_env, script, try_run,
};
use nova_testkit::relay::TestRelay;
use nova_testkit::{Node, NodeOptions, POD_X, Upstream, has_fields, wait_until};
use serde_json::json;

use crate::intercept::support::start_upstream;

const RULES: &str = "
external_cas: [{name: web-ca, pem_file: web-ca.pem}]
rules:
  - {id: look, tenant: t, from: {workload: x}, to: {external: look.test, port: 9443, ca: web-ca, addresses: [NET.80/32]}, http: {methods: [GET], paths: ['/v1/**']}, tls: intercept}
";
const URL: &str = "https://look.test:9443/v1/things?of=mine";

/// Starts a node and the upstream of `look.test`. `sections` is appended to the supervisor's configuration.
fn start_node(sections: &str) -> (Node, Upstream) {
    let rules = RULES.to_owned();
    let sections = sections.to_owned();
    let hosts = vec![("look.test".to_owned(), "NET.80".to_owned())];
    let node = Node::start_with(NodeOptions { rules, hosts, half_close: false, sections, ..NodeOptions::default() });
    let upstream = start_upstream(&node, "look.test");
    (node, upstream)
}

struct Fixture {
    node: Node,
    upstream: Upstream,
    relay: TestRelay,
}

impl Fixture {
    fn start() -> Self {
        let (node, upstream) = start_node("");
        let relay = TestRelay::start(node.dir.path(), POD_X, &json!({"trust_dir": node.dir.path().join("trust")}));
        Self { node, upstream, relay }
    }

    fn run(&self, mut command: Command, env: &BTreeMap<String, String>) -> ProcessOutput {
        command.env_clear().envs(env);
        run_with_env(Stdio::null(), self.node.dir.path(), &mut command)
    }

    /// Asserts that the client succeeds with the pod CA and fails without it.
    fn assert_intercepted(&self, command: impl Fn() -> Command) {
        let output = self.run(command(), &self.relay.environment());
        assert!(output.success && output.stdout.contains("GET /v1/things?of=mine HTTP/1.1"), "{output:#?}");
        assert_eq!(self.upstream.received().len(), 1);

        let record = self.node.wait_for_record(|record| record["path"] == "/v1/things");
        assert!(
            has_fields(&record, &[("verdict", "allow"), ("rule", "look")]) && record["intercepted"] == true,
            "{record}"
        );

        let output = self.run(command(), &self.relay.environment_without_trust());
        assert!(!output.success, "{output:#?}");

        let record = self.node.wait_for_record(|record| record["reason"] == "client_rejected_ca");
        assert!(
            record["detail"].as_str().is_some_and(|detail| detail.contains("does not trust the pod's current CA")),
            "{record}"
        );

        println!("without the CA: {}", record["detail"]);
        assert_eq!(self.upstream.received().len(), 1);
    }
}

#[test]
#[ignore = "interop: needs curl"]
fn intercepts_curl() {
    let curl = installed("curl");
    let fixture = Fixture::start();
    fixture.assert_intercepted(|| {
        let mut command = Command::new(&curl);
        command.args(["-q", "-sSf", "--max-time", "20", URL]);
        command
    });
}

#[test]
#[ignore = "interop: needs openssl"]
fn intercepts_openssl() {
    let openssl = installed("openssl");
    let fixture = Fixture::start();
    let proxy = fixture.relay.proxy_addr();
    for version in ["-tls1_2", "-tls1_3"] {
        let mut command = Command::new(&openssl);
        command.args(["s_client", "-proxy", &proxy, "-connect", "look.test:9443", "-servername", "look.test", version]);
        command.args(["-verify_return_error", "-verify_hostname", "look.test", "-x509_strict"]);
        let output = fixture.run(command, &fixture.relay.environment());
        assert!(
            output.stdout.contains("Verify return code: 0 (ok)") && output.stdout.contains("New, TLSv1."),
            "{output:#?}"
        );
        assert!(!output.stdout.contains("Reused, ") && !output.stdout.contains("ession ticket"), "{output:#?}");
    }
}

#[test]
#[ignore = "interop: needs Python"]
fn intercepts_python_urllib() {
    let python = installed("python3");
    Fixture::start().assert_intercepted(|| get_command(&python, "get.py"));
}

#[test]
#[ignore = "interop: needs Python with requests, httpx and aiohttp"]
fn intercepts_python_libraries() {
    for library in ["requests", "httpx", "aiohttp"] {
        let python = python_with(library);
        Fixture::start().assert_intercepted(|| get_command(&python, &format!("{library}_get.py")));
    }
}

#[test]
#[ignore = "interop: needs Node.js"]
fn intercepts_nodejs() {
    let node = installed("node");
    Fixture::start().assert_intercepted(|| get_command(&node, "get.mjs"));
}

#[test]
#[ignore = "interop: needs Go"]
fn intercepts_go() {
    let go = installed("go");
    let fixture = Fixture::start();
    let program = fixture.node.dir.path().join("get");
    let mut build = Command::new(&go);
    build.args(["build", "-o"]).arg(&program).arg(clients_dir().join("intercept/get.go"));
    try_run(&mut build).expect("go build");

    fixture.assert_intercepted(|| {
        let mut command = Command::new(&program);
        command.arg(URL);
        command
    });
}

#[test]
#[ignore = "interop: needs Java"]
fn intercepts_java() {
    let java = installed("java");
    Fixture::start().assert_intercepted(|| {
        let mut command = java_program(&java, &[], "intercept/Get.java");
        command.arg(URL);
        command
    });
}

fn get_command(interpreter: &Path, file: &str) -> Command {
    let mut command = script(interpreter, &format!("intercept/{file}"));
    command.arg(URL);
    command
}

#[test]
#[ignore = "interop: needs curl, openssl, Python and user namespaces"]
fn new_processes_survive_ca_rotation() {
    let guest = guest::Guest::start("[interception]\nlifetime = \"20s\"\n");
    guest.start_long_lived_client();
    assert!(
        guest.long_lived_request().contains("GET /v1/things"),
        "the long-lived client should load its trust store before rotation"
    );
    assert!(guest.curl_succeeds() && guest.openssl_verifies());

    let read_trust_store = || std::fs::read_to_string(guest.file("trust/ca.pem")).unwrap();
    let first = read_trust_store();

    wait_until("the guest trusts both CAs", || {
        assert!(guest.curl_succeeds());
        read_trust_store().matches("BEGIN CERTIFICATE").count() == 2
    });
    assert!(guest.long_lived_request().contains("GET /v1/things"), "the old trust store should still work");

    wait_until("the first CA is removed", || {
        assert!(guest.curl_succeeds());
        !read_trust_store().contains(&first)
    });
    assert!(guest.openssl_verifies());

    let result = guest.long_lived_request();
    assert!(result.starts_with("failed: "), "the old CA should have expired: {result}");
}

#[test]
#[ignore = "interop: needs curl, openssl, Python and user namespaces"]
fn new_processes_recover_after_restart() {
    let mut guest = guest::Guest::start("");
    guest.start_long_lived_client();
    assert!(guest.long_lived_request().contains("GET /v1/things"));
    assert!(guest.curl_succeeds() && guest.openssl_verifies());

    guest.node.restart();
    wait_until("curl succeeds again", || guest.curl_succeeds());
    assert!(guest.openssl_verifies());

    let result = guest.long_lived_request();
    assert!(result.starts_with("failed: "), "a client with only the old CA should fail: {result}");

    let remedy = "restart it if it loaded its trust store before";
    let has_remedy = |record: &serde_json::Value| record["detail"].to_string().contains(remedy);
    wait_until("the audit log includes the remedy", || guest.node.audit_records().iter().any(has_remedy));
}
