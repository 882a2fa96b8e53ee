//! Property tests over random rule sets: the engine agrees with `explain`, and egress agrees with ingress.

use std::fmt::Write;

use nova_engine::condition;
use nova_engine::condition::Block;
use nova_engine::data::EgressTarget;
use nova_engine::decision::DecisionReason;
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::explain::explain;
use nova_engine::input::{FilteredContent, Input, McpMessage, Peer, Token};
use nova_engine::path::CanonicalPath;
use nova_engine::reference;
use nova_proto::ids::SpiffeId;
use proptest::prelude::*;
use proptest::sample::select;

use crate::testing::{data, host, policy};

const DEFINITIONS: &str = "external_cas: [{name: p, pem_file: p}, {name: q, pem_file: q}]
credentials:
- {name: mesh-t, tenant: t, form: svid, hosts: [api.example.com], owner: o}
- {name: mesh-u, tenant: u, form: svid, hosts: [api.example.com], owner: o}
";
const WORKLOADS: [&str; 4] = ["w0", "w1", "w2", "w3"];
const PATHS: [&str; 19] = [
    "/",
    "/a",
    "/a/",
    "/a/b",
    "/a/b/c",
    "/a/x/c",
    "/a/b;v/c",
    "/v1/orders/1",
    "/v1/orders",
    "/a%20b",
    "/o.v1.Orders/Get",
    "/a%2Fb",
    "/a/b%2Fc",
    "/a/x%2fy/c",
    "/a%2Fb/c",
    "/a//b",
    "/a/%2562/c",
    "/a//%253Ab",
    "/%2561/b%2Fc",
];
const METHODS: [&str; 4] = ["GET", "POST", "DELETE", "get"];

/// Four workloads in each of two tenants, on two nodes, each with one port of every valid kind.
fn workloads() -> String {
    let mut text = "trust_domain: n\nendpoints:\n".to_owned();
    let all = ["t", "u"].into_iter().flat_map(|tenant| WORKLOADS.map(|name| (tenant, name)));
    for (index, (tenant, name)) in all.enumerate() {
        let _ = write!(
            text,
            "- workload_id: {name}\n  tenant: {tenant}\n  labels: {{parity: p{}}}\n  pod_uid: pod-{index}\n  workload_ip: 10.0.0.{}\n  node: node-{}\n  ports:\n  - {{name: web, port: 443, mode: mtls, protocol: http}}\n  - {{name: raw, port: 9000, mode: mtls}}\n  - {{name: lb, port: 8080, mode: tls, protocol: http}}\n  - {{name: rpc, port: 50051, mode: mtls, protocol: grpc}}\n",
            index % 2,
            index + 1,
            index % 2,
        );
    }

    text
}

fn workload_side() -> impl Strategy<Value = String> {
    prop_oneof![
        select(&WORKLOADS[..]).prop_map(|name| format!("workload: {name}")),
        select(vec!["p0", "p1"]).prop_map(|parity| format!("labels: {{parity: {parity}}}")),
    ]
}

/// Generates an `http` block with any combination of its conditions.
fn http() -> impl Strategy<Value = String> {
    let http_conditions = condition::ALL.iter().filter(|condition| condition.keys().0 == Block::Http);
    let parts: Vec<_> = http_conditions.map(|condition| prop::option::of(select(condition.examples()))).collect();
    (any::<bool>(), parts).prop_map(|(block, parts)| {
        let parts: Vec<&str> = parts.into_iter().flatten().collect();
        let parts = parts.join(", ");
        let upgrade = if parts.contains("methods") { "" } else { ", upgrade: [websocket]" };
        if block && !parts.is_empty() { format!(", http: {{{parts}}}{upgrade}") } else { String::new() }
    })
}

/// Generates the keys of a rule, apart from its ID and tenant.
fn rule() -> impl Strategy<Value = String> {
    // All workloads are in this range. The `explain` property also uses addresses outside it.
    let caller =
        (workload_side(), select(vec!["", ", cidr: 10.0.0.0/24"])).prop_map(|(from, cidr)| format!("{from}{cidr}"));
    let internal = (caller, workload_side(), select(vec!["web", "raw", "rpc"]), http(), any::<bool>()).prop_map(
        |(from, to, port, http, grpc)| {
            let conditions = match port {
                "raw" => String::new(),
                "rpc" if grpc => ", grpc: {services: [o.v1.Orders], methods: [Get]}".to_owned(),
                _ => http,
            };
            (from, format!("{to}, port: {port}"), conditions)
        },
    );

    let external = select(vec![
        "external: api.example.com, port: 443",
        "external: '*.example.com', port: 443",
        "external: '*.api.example.com', port: 443",
        "external: '*', port: 443",
        "cidr: 10.0.0.0/8, port: 443",
        "cidr: 10.1.0.0/16, port: 443",
        "cidr: 'fd00:1::/32', port: 443",
        "external: via.example.com, port: 443, via: corp",
        "cidr: 10.1.0.0/16, protocol: icmp",
        "external: api.example.com, port: 443, protocol: udp",
        "external: '*.example.com', port: 9000, protocol: udp",
        "cidr: 10.1.0.0/16, port: 443, protocol: udp",
    ]);

    let egress = (workload_side(), external, http(), any::<bool>()).prop_map(|(from, to, http, is_filtered)| {
        let mut http = if to.contains("udp") { String::new() } else { http };
        if is_filtered && !http.is_empty() && to.contains("external") {
            http += ", get_body: deny";
        }

        if is_filtered && to == "external: api.example.com, port: 443" {
            http += ", credential: mesh-t";
        }

        let conditions = if to.contains("icmp") { ", icmp: {types: [echo], rate_per_s: 1}".to_owned() } else { http };
        (from, to.to_owned(), conditions)
    });

    let caller = select(vec![
        ("external_ca: p, uri: 'spiffe://partner/*'", "web"),
        ("external_ca: p, uri: spiffe://partner/a", "web"),
        ("external_ca: q, uri: 'spiffe://partner/a/*'", "web"),
        ("cidr: 10.0.0.0/8", "lb"),
        ("cidr: 10.1.0.0/16", "lb"),
        ("external_ca: p, uri: 'spiffe://partner/*', cidr: 10.1.0.0/16", "web"),
        ("external_ca: p, dns: '*.partner.example'", "web"),
        ("external_ca: p, cn: Robot", "raw"),
        ("jwt: {issuer: i, subject: s}", "lb"),
        ("cidr: 10.0.0.0/8, jwt: {issuer: i, claims: {role: [a, b]}}", "lb"),
    ]);

    let ingress = (caller, workload_side(), http()).prop_map(|((from, port), to, http)| {
        let http = if port == "raw" { String::new() } else { http };
        (from.to_owned(), format!("{to}, port: {port}"), http)
    });

    let tools = prop::option::weighted(0.4, select(vec!["read", "delete", "'*'"]));
    (prop_oneof![internal, egress, ingress], prop::bool::weighted(0.3), tools).prop_map(
        |((from, to, http), audit, tools)| {
            let suits_tools = http.contains("paths:") && !http.contains("[GET]") && !to.contains('*');
            let conditions = match tools.filter(|_| suits_tools) {
                Some(tools) => format!("{}, mcp: {{tools: [{tools}]}}", http.replace(", upgrade: [websocket]", "")),
                None => format!("{http}, audit: {audit}"),
            };
            format!("from: {{{from}}}, to: {{{to}}}{conditions}")
        },
    )
}

/// Generates a rule of tenant `u`, which may name workloads of `t`.
fn foreign_rule() -> impl Strategy<Value = String> {
    (rule(), select(vec!["from: {", "to: {", "no side"])).prop_map(|(rule, side)| {
        let rule = rule.replace("mesh-t", "mesh-u");
        let is_internal = ["from: {", "to: {"].map(|side| ["workload", "labels"].map(|kind| format!("{side}{kind}")));
        let is_internal = is_internal.iter().all(|kinds| kinds.iter().any(|kind| rule.contains(kind)));
        if is_internal { rule.replace(side, &format!("{side}tenant: t, ")) } else { rule }
    })
}

fn rules_text(rules: &[String]) -> String {
    tenants_text(&[], rules)
}

/// Returns a file with the rules of tenant `u`, followed by those of `t`. Both use the same IDs.
fn tenants_text(foreign: &[String], own: &[String]) -> String {
    let mut text = format!("{DEFINITIONS}rules: [\n");
    for (tenant, rules) in [("u", foreign), ("t", own)] {
        for (index, rule) in rules.iter().enumerate() {
            let _ = writeln!(text, "  {{id: r{index}, tenant: {tenant}, {rule}}},");
        }
    }
    text + "  ]\n"
}

/// Returns the rules that result from replacing each selector with the names of the workloads that it matches.
fn expand(rule: &str) -> Vec<String> {
    let selectors = [("labels: {parity: p0}", ["w0", "w2"]), ("labels: {parity: p1}", ["w1", "w3"])];
    let Some((selector, names)) = selectors.into_iter().find(|(selector, _)| rule.contains(selector)) else {
        return vec![rule.to_owned()];
    };
    names.iter().flat_map(|name| expand(&rule.replacen(selector, &format!("workload: {name}"), 1))).collect()
}

/// Returns the connect inputs to test, including hostile ones.
fn pairs() -> Vec<Input> {
    let mut inputs = Vec::new();
    let workloads = ["w0.t.nova", "w1", "w2.t.nova", "w3"];
    let hosts = ["api.example.com", "x.example.com", "a.api.example.com", "via.example.com"];

    let addresses = ["10.1.2.3", "10.9.9.9", "fd00:1::1"];
    let lookalikes = ["example.com", "evilexample.com", "w0.u.nova", "10.1.2.3.example.com"];
    for source in ["t/w0", "t/w1", "u/w2"] {
        for name in [&workloads[..], &hosts, &addresses, &lookalikes].concat() {
            for port in [443, 9000, 8080] {
                inputs.push(Input::egress_connect(source, &host(name), port));
            }
            if source == "t/w0" {
                inputs.extend([443, 9000].map(|port| Input::egress_udp(source, &host(name), port)));
                inputs.push(Input::egress_lookup(source, &host(name)));
            }
        }
        for kind in ["echo", "redirect"] {
            inputs.extend([[10, 1, 2, 3], [10, 9, 9, 9]].map(|to| Input::egress_icmp(source, to.into(), kind)));
        }
    }

    let id = |text: &str| SpiffeId::new(text).expect(text);
    let peers = [
        Peer::Anonymous,
        Peer::Local(id("spiffe://n/t/t/w/w0")),
        Peer::Local(id("spiffe://n/t/t/w/w1")),
        Peer::Local(id("spiffe://n/t/u/w/w1")),
        Peer::Local(id("spiffe://partner/a")),
        Peer::External { ca: "p".into(), id: id("spiffe://n/t/t/w/w0") },
        Peer::External { ca: "p".into(), id: id("spiffe://partner/a") },
        Peer::External { ca: "q".into(), id: id("spiffe://partner/a/b") },
        Peer::External { ca: "r".into(), id: id("spiffe://partner/a") },
        named_peer("p", "a.partner.example", "Robot"),
        named_peer("q", "partner.example", "Robot"),
    ];

    for target in ["t/w0", "t/w1", "u/w2"] {
        for port in ["web", "raw", "lb", "rpc", "none"] {
            for peer in &peers {
                for address in [[10, 1, 0, 1], [10, 9, 0, 1], [192, 0, 2, 1]] {
                    inputs.push(Input::ingress_connect(target, port, peer, address.into()));
                }
            }
        }
    }

    inputs
}

fn named_peer(ca: &str, dns: &str, cn: &str) -> Peer {
    Peer::Named { ca: ca.into(), id: None, dns: vec![host(dns)], cn: Some(cn.into()) }
}

/// Returns inputs for all three phases. Only TCP has a request phase.
fn phase_inputs(pair: &Input, method: &str, path: &str) -> Vec<Input> {
    let path = CanonicalPath::parse(path.as_bytes()).expect(path);
    let request =
        Some(pair.request(method, &path)).filter(|_| pair.icmp().is_none() && !pair.is_udp() && !pair.is_lookup());
    [pair.connect(), pair.opaque()].into_iter().chain(request).collect()
}

/// Adds an upgrade, feature, token, MCP message or content to `input`, depending on `step`.
fn with_extra(input: Input, step: usize) -> Input {
    let token = |subject: &str, role: &str| {
        let claims = [("role".into(), vec![role.into()])].into_iter().collect();
        std::sync::Arc::new(Token { issuer: "i".into(), subject: Some(subject.into()), claims })
    };
    match step % 8 {
        0 => input.with_upgrade("websocket"),
        1 => input.with_upgrade("h2c"),
        3 => input.with_token(token("s", "z")),
        4 => input.with_token(token("z", "b")),
        5 => input.with_mcp(&McpMessage::call("read")),
        6 => input.carrying(FilteredContent::GetBody).carrying(FilteredContent::AppTls),
        _ => input,
    }
}

fn has_encoded_slash(input: &Input) -> bool {
    input.path().is_some_and(|path| path.contains("%2F"))
}

fn load(rules: &[String], node: &str) -> Policy {
    policy(&rules_text(rules), &workloads(), node)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn explanation_matches_engine(
        rules in prop::collection::vec(rule(), 0..10), foreign in prop::collection::vec(foreign_rule(), 0..5),
        seed in any::<u64>(),
    ) {
        let text = tenants_text(&foreign, &rules);
        let policy = policy(&text, &workloads(), "node-0");
        policy.self_test().map_err(|error| TestCaseError::fail(error.to_string()))?;
        let mut evaluator = Evaluator::new();
        let mut step = usize::try_from(seed % 1_000_003).unwrap_or(0);
        for pair in pairs() {
            step += 1;
            for input in phase_inputs(&pair, METHODS[step % METHODS.len()], PATHS[step % PATHS.len()]) {
                let input = with_extra(input, step / 7);
                let explained = explain(&policy, &input);
                let decided = evaluator.decide(&policy, &input);
                prop_assert_eq!(&reference::decide(policy.data(), &input), &decided, "{:?}\n{}", input, text);
                if input.path().is_some() && decided.reason != DecisionReason::NoGrant {
                    let in_one_stage = evaluator.evaluate_raw(&policy, &serde_json::json!(input));
                    prop_assert_eq!(in_one_stage, Some(serde_json::json!(decided)), "{:?}\n{}", input, text);
                }
                let any_match = explained.rules.iter().any(|rule| rule.matches);
                if decided.reason != DecisionReason::NeedsMcpMessage {
                    prop_assert_eq!(any_match, decided.allow && !decided.would_deny, "{}", explained);
                }
                let accepts = |rule: &String| rule.contains("encoded_slash: true") || !rule.contains("http:");
                let accepted = rules.iter().chain(&foreign).any(accepts);
                prop_assert!(accepted || !has_encoded_slash(&input) || !decided.allow, "{}", explained);
            }
        }
    }

    #[test]
    fn selectors_decide_like_named_workloads(
        rules in prop::collection::vec(rule(), 0..10), method in select(&METHODS[..]), path in select(&PATHS[..]),
    ) {
        let compile = |rules: &[String]| data(&rules_text(rules), &workloads(), "node-0").unwrap();
        let expanded: Vec<String> = rules.iter().flat_map(|rule| expand(rule)).collect();
        let nodes = [compile(&rules), compile(&expanded)];
        for input in pairs().iter().flat_map(|pair| phase_inputs(pair, method, path)) {
            let [grouped, named] = nodes.each_ref().map(|data| {
                let decision = reference::decide(data, &input);
                let destination = input.host().zip(input.dest_port());
                let target = destination.and_then(|(host, port)| data.target(input.workload(), &decision.rule_id, host, port));
                (decision.reason, target)
            });
            prop_assert_eq!(grouped, named, "{:?}\n{}", input, rules_text(&rules));
        }
    }

    #[test]
    fn other_tenant_changes_nothing(
        rules in prop::collection::vec(rule(), 0..10), foreign in prop::collection::vec(foreign_rule(), 1..10),
    ) {
        let [alone, shared] = [&[][..], &foreign].map(|foreign| {
            data(&tenants_text(foreign, &rules), &workloads(), "node-0").unwrap().restrict_to("t/w0")
        });
        prop_assert_eq!(alone, shared);
    }

    #[test]
    fn egress_and_ingress_agree(
        rules in prop::collection::vec(rule(), 0..10),
        method in select(&METHODS[..]), path in select(&PATHS[..]),
    ) {
        let nodes = [load(&rules, "node-0"), load(&rules, "node-1")];
        let mut evaluator = Evaluator::new();
        for (from, source) in WORKLOADS.iter().enumerate() {
            for (to, target) in WORKLOADS.iter().enumerate() {
                for (port, name) in [(443, "web"), (9000, "raw"), (50051, "rpc")] {
                    let peer = Peer::Local(SpiffeId::new(format!("spiffe://n/t/t/w/{source}")).unwrap());
                    let key = format!("t/{source}");
                    let callee = host(&format!("{target}.t.nova"));
                    let outbound = phase_inputs(&Input::egress_connect(&*key, &callee, port), method, path);
                    let inbound = Input::ingress_connect(format!("t/{target}"), name, &peer, [10, 0, 0, 1].into());
                    for (outbound, inbound) in outbound.iter().zip(phase_inputs(&inbound, method, path)) {
                        let egress = evaluator.decide(&nodes[from % 2], outbound);
                        let ingress = evaluator.decide(&nodes[to % 2], &inbound);
                        prop_assert_eq!(&egress, &ingress, "{:?}\n{}", outbound, rules_text(&rules));
                        if egress.allow && !egress.rule_id.is_empty() {
                            let dial_target = nodes[from % 2].egress_target(&key, &egress.rule_id, &callee, port);
                            let is_callee = matches!(
                                dial_target,
                                Some(EgressTarget::Workload { workload, port_name, .. })
                                    if workload == target && port_name == name
                            );
                            prop_assert!(is_callee, "{:?}", dial_target);
                        }
                    }
                }
            }
        }
    }
}
