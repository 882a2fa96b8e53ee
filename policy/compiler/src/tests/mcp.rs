//! Decisions under MCP tool rules.

use nova_engine::data::{NodeData, TenantEntry};
use nova_engine::decision::DecisionReason::{self, McpMismatch, NeedsMcpMessage, Rule};
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::explain::explain;
use nova_engine::input::{Input, McpMessage, Peer};
use nova_engine::query::Query;
use nova_proto::ids::SpiffeId;
use serde_json::json;

use crate::compile::Compiled;
use crate::review::tool_rule_warnings;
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
    assert_eq!(explanation.decision, decision, "{input:?}");
    assert_eq!(explanation.rules.iter().any(|rule| rule.matches), decision.allow, "{explanation}");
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
fn no_wider_rule_bypasses_tools() {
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

    let mut wider = vec![
        SERVER.to_owned(),
        "to: {external: '*.example.com', port: 443}".to_owned(),
        "to: {external: '*', port: 443}".to_owned(),
        "to: {external: '*', port: 80}".to_owned(),
        "to: {external: '*', port: 443, protocol: udp}".to_owned(),
        "to: {external: mcp.example.com, port: 80}, http: {paths: [/other]}, audit: true".to_owned(),
        format!("{SERVER}, http: {{empty_segments: true, encoded_percent: true}}, upgrade: [websocket]"),
        // The conflict disables the tool rule.
        format!("{SERVER}, http: {{paths: ['/**']}}, tls: none"),
    ];
    for pattern in "/api/mcp /api/mcp/ /API/** /*/mcp /api/* /api;x/mcp /api%2Fmcp /api/mcp.json".split(' ') {
        wider.push(format!("{SERVER}, http: {{paths: ['{pattern}'], encoded_slash: true}}"));
    }

    for rule in wider {
        let mut data = compile(&[&rule, &format!("{SERVER}, {TOOLS}")]);
        data.tenants.insert("t".to_owned(), TenantEntry { audit: true, ..TenantEntry::default() });
        let policy = load_policy(&data);

        for attempt in &attempts {
            assert!(!decide(&policy, attempt).allows(), "{rule} allows {attempt:?}");
        }
    }
}

#[test]
fn unrelated_rules_still_apply() {
    for endpoint in ["/mcp", "/"] {
        let policy = load_policy(&compile(&[
            &format!("{SERVER}, http: {{paths: [{endpoint}]}}, mcp: {{tools: [read]}}"),
            &format!("{SERVER}, http: {{paths: [/token, '/.well-known/**', '/v1/*/a']}}"),
            "to: {external: mcp.example.com, port: 22}",
            "to: {external: '*.example.com', port: 443}",
        ]));

        let other_host = Input::egress_opaque("t/x", &host("www.example.com"), 443);
        for input in [post(443, "/token"), post(443, "/v1/1/a"), post(22, "/").opaque(), other_host] {
            assert_eq!(decide(&policy, &input), Rule, "{input:?}");
        }
    }
}

#[test]
fn any_port_yields_at_both_ends() {
    let caller = Peer::Local(SpiffeId::new("spiffe://n/t/t/w/x").unwrap());
    for guarded in ["web", "raw"] {
        let tool_rule = format!("to: {{workload: server, port: {guarded}}}, {TOOLS}");
        let policy = load_policy(&compile(&["to: {workload: '*', port: '*'}", &tool_rule]));

        for (name, port) in [("web", 80), ("raw", 81)] {
            let egress = Input::egress_opaque("t/x", &host("server"), port);
            let ingress = Input::ingress_connect("t/server", name, &caller, [10, 0, 0, 1].into()).opaque();
            assert_eq!([egress, ingress].map(|input| decide(&policy, &input).allows()), [name != guarded; 2]);
        }
    }
}

#[test]
fn rejects_unenforceable_tool_rules() {
    for (rule, message) in [
        (format!("{SERVER}, mcp: {{tools: [read]}}"), "needs an http block"),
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

#[test]
fn warns_of_other_routes() {
    let warnings = |rule: &str| tool_rule_warnings(&parse(&[rule, &format!("{SERVER}, {TOOLS}")]).rules);

    assert!(warnings(SERVER)[0].message.contains("r0 does not apply to mcp.example.com:443"));
    assert!(warnings("to: {external: '*', port: 443}")[1].message.contains("another name or address"));
    assert!(warnings("to: {external: www.example.com, port: 443}").is_empty());
}
