//! Decisions under MCP tool rules.

use nova_engine::data::{NodeData, TenantEntry};
use nova_engine::decision::DecisionReason::{self, L7Mismatch, McpMismatch, NeedsMcpMessage, Rule, WouldDeny};
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::explain::explain;
use nova_engine::input::{Input, McpMessage};
use nova_engine::query::Query;
use serde_json::json;

use crate::compile::Compiled;
use crate::rules::{self, RuleSet};
use crate::testing::{data, host, load_policy, path};

const WORKLOADS: &str = "
trust_domain: n
endpoints:
  - {workload_id: x, tenant: t, pod_uid: pod-x, workload_ip: 10.0.0.1}
  - workload_id: server
    tenant: t
    pod_uid: pod-server
    workload_ip: 10.0.0.2
    ports: [{name: web, port: 80, mode: mtls, protocol: http}, {name: raw, port: 81, mode: mtls, protocol: tcp}]
";
const SERVER: &str = "to: {external: mcp.example.com, port: 443}";
const TOOLS: &str = "http: {paths: [/api/mcp]}, mcp: {tools: [read], methods: [prompts/get]}";

fn rules_text(rules: &[&str]) -> String {
    let line = |(index, rule)| format!("- {{id: r{index}, tenant: t, from: {{workload: x}}, {rule}}}\n");
    rules.iter().enumerate().map(line).collect()
}

fn parse(rules: &[&str]) -> RuleSet {
    rules::parse("rules.yaml", &rules_text(rules), false, &|_| Ok(Vec::new())).unwrap()
}

/// Compiles as the controllers do, which publish despite problems.
fn compile(rules: &[&str]) -> NodeData {
    Compiled::new(&parse(rules), &nova_model::parse("endpoints.yaml", WORKLOADS).unwrap()).node_data("node")
}

/// Decides with both entry points of the Rego and with the reference evaluator, which must agree.
#[track_caller]
fn decide(policy: &Policy, input: &Input) -> DecisionReason {
    let mut evaluator = Evaluator::new();
    let decision = evaluator.decide(policy, input);
    assert_eq!(evaluator.evaluate_raw(policy, &json!(input)), Some(json!(decision)), "{input:?}");

    let explanation = explain(policy, input);
    assert_eq!(nova_engine::reference::decide(policy.data(), input), decision, "{input:?}");
    if decision.reason != NeedsMcpMessage {
        assert_eq!(explanation.rules.iter().any(|rule| rule.matches), decision.reason == Rule, "{explanation}");
    }
    decision.reason
}

fn post(port: u16, target: &str) -> Input {
    Input::egress_request("t/x", &host("mcp.example.com"), port, "POST", &path(target))
}

#[test]
fn allows_only_listed_messages() {
    let everything = format!("{SERVER}, http: {{paths: [/all]}}, mcp: {{tools: ['*']}}");
    let policy = load_policy(&compile(&[&format!("{SERVER}, {TOOLS}"), &everything]));
    policy.self_test().unwrap();
    let head = post(443, "/api/mcp");

    assert_eq!(decide(&policy, &head), NeedsMcpMessage);
    for (message, expected) in [
        (McpMessage::call("read"), Rule),
        (McpMessage::call("Read"), McpMismatch),
        (McpMessage::call("*"), McpMismatch),
        (McpMessage::new("tools/call"), McpMismatch),
        (McpMessage::new("resources/read"), McpMismatch),
        (McpMessage::new(McpMessage::UNPARSED), McpMismatch),
        (McpMessage::new("prompts/get"), Rule),
        (McpMessage::new("notifications/cancelled"), Rule),
        (McpMessage::new("tools/list"), Rule),
        (McpMessage::new(McpMessage::RESPONSE), Rule),
    ] {
        assert_eq!(decide(&policy, &head.clone().with_mcp(&message)), expected, "{message:?}");
    }

    let query: Query = "x -> mcp.example.com POST /all tool=delete".parse().unwrap();
    assert_eq!(decide(&policy, &query.inputs(&policy, &|_| Vec::new()).unwrap()[0]), Rule);
}

#[test]
fn allows_no_other_request() {
    let head = post(443, "/api/mcp");
    let mut attempts = vec![
        head.clone(),
        head.opaque(),
        head.clone().with_mcp(&McpMessage::call("delete")),
        head.clone().with_mcp(&McpMessage::call("read")).with_method_override(Some("PUT")),
        head.request("GET", &path("/api/mcp")).with_upgrade("websocket"),
        post(80, "/api/mcp"),
        Input::egress_udp("t/x", &host("mcp.example.com"), 443),
    ];
    let spellings =
        "/api/mcp/ /API/mcp //api/mcp /api/mcp;x /api;x/mcp /api%2Fmcp /api/%256Dcp /api/mcp.json /messages";
    attempts.extend(spellings.split(' ').map(|target| post(443, target)));

    let policy = load_policy(&compile(&[&format!("{SERVER}, {TOOLS}")]));
    for attempt in &attempts {
        assert!(!decide(&policy, attempt).allows(), "{attempt:?}");
    }
    assert_eq!(decide(&policy, &post(443, "/token")), L7Mismatch);
}

#[test]
fn leaves_other_tools_to_wider_rule() {
    let head = post(443, "/api/mcp");
    for pattern in ["*.example.com", "*"] {
        let wider = format!("to: {{external: '{pattern}', port: 443}}");
        let policy = load_policy(&compile(&[&wider, &format!("{SERVER}, {TOOLS}")]));
        assert_eq!(decide(&policy, &head), NeedsMcpMessage);

        for (input, rule) in [
            (head.clone().with_mcp(&McpMessage::call("read")), "r1"),
            (head.clone().with_mcp(&McpMessage::call("delete")), "r0"),
            (head.clone().with_mcp(&McpMessage::new(McpMessage::UNPARSED)), "r0"),
            (head.opaque(), "r0"),
            (post(443, "/token"), "r0"),
        ] {
            assert_eq!(decide(&policy, &input), Rule, "{input:?}");
            assert_eq!(&*nova_engine::reference::decide(policy.data(), &input).rule_id, rule, "{input:?}");
        }
    }
}

#[test]
fn audit_mode_logs_other_tools() {
    let mut data = compile(&[&format!("{SERVER}, {TOOLS}")]);
    data.tenants.insert("t".to_owned(), TenantEntry { audit: true, ..TenantEntry::default() });
    let policy = load_policy(&data);
    let head = post(443, "/api/mcp");

    assert_eq!(decide(&policy, &head), NeedsMcpMessage);
    assert_eq!(decide(&policy, &head.clone().with_mcp(&McpMessage::call("read"))), Rule);
    assert_eq!(decide(&policy, &head.with_mcp(&McpMessage::call("delete"))), WouldDeny);
}

#[test]
fn rejects_unenforceable_tool_rules() {
    for (rule, message) in [
        (format!("{SERVER}, mcp: {{tools: [read]}}"), "needs an http block"),
        (format!("{SERVER}, http: {{}}, mcp: {{tools: [read]}}"), "mcp needs paths"),
        (format!("{SERVER}, {TOOLS}, audit: true"), "no audit mode"),
        (format!("{SERVER}, {TOOLS}, upgrade: [websocket]"), "WebSocket"),
        (format!("to: {{external: '*', port: 443}}, {TOOLS}"), "exact host"),
        (format!("{SERVER}, {}", TOOLS.replace("prompts/get", "tools/call")), "list the tools"),
        (format!("{SERVER}, {}", TOOLS.replace("read", "'read_*'")), "matched exactly"),
    ] {
        let report = data(&rules_text(&[&rule]), WORKLOADS, "node").unwrap_err();
        assert!(report.to_string().contains(message), "{report}");
    }
}
