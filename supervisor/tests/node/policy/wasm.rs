//! Bundles built with `--engine wasm`, in builds with and without the `wasm` feature.

use std::time::Duration;

use nova_testkit::node::svids;
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, RULES, assert_fields, wait_until_within};
use serde_json::{Value, json};

/// Unoptimized, Cranelift needs about ten seconds of CPU time for the policy, and other tests compete for the cores.
const COMPILE_TIMEOUT: Duration = Duration::from_mins(4);

fn start_production_node(sandbox: &str) -> Node {
    let sections = format!("[sandbox]\nallow_root = true\n{sandbox}\n");
    Node::start_with(NodeOptions { mode: "production", lab: false, sections, ..svids::node_config() })
}

fn policy_status(node: &Node) -> Value {
    node.admin(&json!({"op": "policy"})).unwrap()
}

/// Writes a Wasm bundle and returns the policy status once it is active or rejected.
fn offer_wasm_bundle(node: &Node, serial: u64, rules: &str) -> Value {
    node.write_bundle(&node.wasm_bundle(serial, rules));
    wait_until_within(COMPILE_TIMEOUT, "the bundle is activated or rejected", || {
        let status = policy_status(node);
        status["serial"] == serial || status["last_error"].is_object()
    });
    policy_status(node)
}

/// Requests `path`, which must be unique, from service-a as x. Checks the response and its audit record.
fn assert_decision(node: &Node, path: &str, status: u16, engine: &str) {
    let mut client = node.connect_mtls(Some(&svids::issue_for(&node.ca, "x")), HTTPS_PORT).unwrap();
    assert_eq!(client.round_trip(format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n")).status, status, "{path}");
    let record = node.expect_record(&[("kind", "request"), ("path", path)]);
    let verdict = if status == 200 { "allow" } else { "deny" };
    assert_fields(&record, &[("verdict", verdict), ("engine", engine)]);
}

#[cfg(feature = "wasm")]
#[test]
#[ignore = "needs user namespaces and Linux 6.16 (Landlock)"]
fn enforces_wasm_bundles_in_sandbox() {
    let node = start_production_node("");
    nova_testkit::kernel::assert_filtered(node.pid);
    assert_eq!(policy_status(&node)["engine"], "regorus");

    let status = offer_wasm_bundle(&node, 2, RULES);
    assert_eq!(status["engine"], "opa-wasm", "{status}");
    assert_decision(&node, "/v1/orders/1", 200, "opa-wasm");
    assert_decision(&node, "/v2/orders/1", 403, "opa-wasm");

    let rules = RULES.replace("/v1/orders", "/v2/orders") + crate::policy::mcp::TOOL_RULES;
    let status = offer_wasm_bundle(&node, 3, &rules);
    assert_eq!(status["serial"], 3, "{status}");
    assert_decision(&node, "/v1/orders/2", 403, "opa-wasm");
    assert_decision(&node, "/v2/orders/2", 200, "opa-wasm");
    assert_decision(&node, "/mcp", 200, "opa-wasm");
}

#[cfg(not(feature = "wasm"))]
#[test]
fn rejects_wasm_bundle_without_engine() {
    let node = start_production_node("allow_no_landlock = true");
    let status = offer_wasm_bundle(&node, 2, &RULES.replace("/v1/orders", "/v2/orders"));
    assert_eq!(status["last_error"]["reason"], "wasm_unsupported", "{status}");
    assert!(status["last_error"]["message"].as_str().unwrap().contains("install --wasm"), "{status}");
    assert_decision(&node, "/v1/orders/1", 200, "regorus");
}

/// `cargo xtask install` relies on this to keep the engine in an upgrade.
#[test]
fn program_names_wasmtime_only_with_engine() {
    let program = std::fs::read(env!("CARGO_BIN_EXE_nova-supervisor")).unwrap();
    assert_eq!(memchr::memmem::find(&program, b"wasmtime").is_some(), cfg!(feature = "wasm"));
}
