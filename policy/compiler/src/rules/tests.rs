//! End-to-end tests of every rule form, from YAML to the engine's decision and its explanation.

use std::sync::Arc;

use nova_engine::data::{CredentialForm, EgressTarget, UpstreamTls};
use nova_engine::decision::{Decision, DecisionReason};
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::explain::explain;
use nova_engine::input::{Input, Peer, Token};
use nova_proto::ids::SpiffeId;

use crate::testing::{data, host, path, policy};

const WORKLOADS: &str = "
trust_domain: n
endpoints:
- {workload_id: x, tenant: t, pod_uid: px, workload_ip: 10.0.0.1, node: n1, labels: {app: x}}
- {workload_id: a, tenant: t, pod_uid: pa, workload_ip: 10.0.0.2, node: n1, ports: [{name: web, port: 443, mode: mtls, protocol: http}, {name: rpc, port: 50051, mode: mtls, protocol: grpc}, {name: lb, port: 8080, mode: tls, protocol: http}]}
";
const PREAMBLE: &str = "external_cas: [{name: p, pem_file: p}, {name: q, pem_file: q}]
credentials: [{name: k, form: header, header: x-api-key, hosts: [api.example.com], owner: security}]
rules:
";

fn load(rules: &[&str]) -> Policy {
    let text: String =
        rules.iter().enumerate().map(|(index, rule)| format!("- {{id: r{index}, tenant: t, {rule}}}\n")).collect();
    let policy = policy(&format!("{PREAMBLE}{text}"), WORKLOADS, "n1");
    policy.self_test().unwrap();
    policy
}

/// Evaluates `input`, and asserts that the engine and the reference evaluator agree.
fn decide(policy: &Policy, input: &Input) -> Decision {
    let decision = Evaluator::new().decide(policy, input);
    let text = serde_json::to_string(input).unwrap();
    assert_eq!(serde_json::from_str::<Input>(&text).unwrap(), *input, "{text}");
    let explained = explain(policy, input);
    assert_eq!(nova_engine::reference::decide(policy.data(), input), decision, "{explained}");
    decision
}

fn failed_checks(policy: &Policy, input: &Input) -> Vec<&'static str> {
    let explained = explain(policy, input);
    explained.rules[0].tests.iter().filter(|test| !test.ok).map(|test| test.test).collect()
}

/// Returns the input for a GET request from `x` to an external host.
fn get(name: &str, target: &str) -> Input {
    Input::egress_request("x", &host(name), 443, "GET", &path(target))
}

fn named_peer(ca: &str, dns: &[&str], cn: Option<&str>) -> Peer {
    let dns = dns.iter().map(|name| host(name)).collect();
    Peer::Named { ca: ca.into(), id: None, dns, cn: cn.map(Into::into) }
}

fn connect_from(peer: &Peer, address: [u8; 4]) -> Input {
    Input::ingress_connect("a", "web", peer, address.into())
}

#[test]
fn matches_dns_and_cn_only_under_own_ca() {
    let policy = load(&[
        "from: {external_ca: p, dns: one.partner.example}, to: {workload: a, port: web}",
        "from: {external_ca: p, dns: '*.many.example'}, to: {workload: a, port: web}",
        "from: {external_ca: p, cn: 'Billing Robot'}, to: {workload: a, port: web}",
    ]);

    for (peer, expected) in [
        (named_peer("q", &["one.partner.example"], None), None),
        (named_peer("p", &["two.partner.example"], None), None),
        (named_peer("p", &["x.one.partner.example"], None), None),
        (named_peer("p", &["many.example"], None), None),
        (named_peer("p", &["evilmany.example"], None), None),
        (named_peer("p", &[], Some("one.partner.example")), None),
        (named_peer("p", &[], Some("billing robot")), None),
        (named_peer("p", &[], Some("Billing Robot 2")), None),
        (named_peer("q", &["a.many.example"], Some("Billing Robot")), None),
        (Peer::Local(SpiffeId::new("spiffe://n/t/t/w/x").unwrap()), None),
        (named_peer("p", &["other.example", "one.partner.example"], None), Some("r0")),
        (named_peer("p", &["a.b.many.example"], None), Some("r1")),
        (named_peer("p", &[], Some("Billing Robot")), Some("r2")),
    ] {
        let decision = decide(&policy, &connect_from(&peer, [10, 9, 9, 9]).opaque());
        assert_eq!(decision.allow.then_some(&*decision.rule_id), expected, "{peer:?}");
    }

    let unlisted = named_peer("p", &["two.example"], None);
    assert_eq!(failed_checks(&policy, &connect_from(&unlisted, [10, 0, 0, 9])), ["peer_dns"]);
}

#[test]
fn narrows_mtls_peer_by_cidr() {
    let policy = load(&[
        "from: {workload: x, cidr: 10.0.0.0/24}, to: {workload: a, port: web}",
        "from: {external_ca: p, uri: 'spiffe://partner/*', cidr: 10.7.0.0/16}, to: {workload: a, port: web}",
    ]);

    let own = Peer::Local(SpiffeId::new("spiffe://n/t/t/w/x").unwrap());
    let partner = Peer::External { ca: "p".into(), id: SpiffeId::new("spiffe://partner/z").unwrap() };
    for (peer, address, allow) in [
        (&own, [10, 0, 1, 1], false),
        (&partner, [10, 8, 0, 1], false),
        (&partner, [10, 0, 0, 1], false),
        (&Peer::Anonymous, [10, 0, 0, 1], false),
        (&own, [10, 0, 0, 1], true),
        (&partner, [10, 7, 0, 1], true),
    ] {
        assert_eq!(decide(&policy, &connect_from(peer, address).opaque()).allow, allow, "{peer:?} {address:?}");
    }

    assert_eq!(failed_checks(&policy, &connect_from(&own, [10, 0, 1, 1])), ["source_address"]);
}

fn token(issuer: &str, subject: Option<&str>, roles: &[&str]) -> Arc<Token> {
    let claims = [("role".into(), roles.iter().map(|role| (*role).into()).collect())];
    Arc::new(Token {
        issuer: issuer.into(),
        subject: subject.map(Into::into),
        claims: claims.into_iter().filter(|_| !roles.is_empty()).collect(),
    })
}

#[test]
fn requires_both_token_and_cidr() {
    let policy = load(&[
        "from: {cidr: 10.0.0.0/24, jwt: {issuer: i, subject: s, claims: {role: [admin, ops]}}}, to: {workload: a, port: lb}, http: {methods: [GET]}",
    ]);
    let connect = |address: [u8; 4]| Input::ingress_connect("a", "lb", &Peer::Anonymous, address.into());
    let get = |address, token| connect(address).request("GET", &path("/")).with_token(token);
    let inside = [10, 0, 0, 1];

    let outside = [10, 0, 1, 1];
    let post = connect(inside).request("POST", &path("/"));
    for (input, expected) in [
        (get(outside, token("i", Some("s"), &["admin"])), DecisionReason::NoGrant),
        (get(inside, token("j", Some("s"), &["admin"])), DecisionReason::NoGrant),
        (get(inside, token("i", Some("z"), &["admin"])), DecisionReason::NoGrant),
        (get(inside, token("i", None, &["admin"])), DecisionReason::NoGrant),
        (get(inside, token("i", Some("s"), &["guest"])), DecisionReason::NoGrant),
        (get(inside, token("i", Some("s"), &[])), DecisionReason::NoGrant),
        (connect(inside).request("GET", &path("/")), DecisionReason::NoGrant),
        (connect(inside).opaque(), DecisionReason::NoGrant),
        (connect(outside), DecisionReason::NoGrant),
        (post.with_token(token("i", Some("s"), &["ops"])), DecisionReason::L7Mismatch),
        (connect(inside), DecisionReason::Connect),
        (get(inside, token("i", Some("s"), &["guest", "ops"])), DecisionReason::Rule),
    ] {
        assert_eq!(decide(&policy, &input).reason, expected, "{input:?}");
    }

    let untrusted = get(outside, token("i", Some("z"), &[]));
    assert_eq!(failed_checks(&policy, &untrusted), ["source_address", "subject", "claims"]);
    assert_eq!(failed_checks(&policy, &connect(inside).request("GET", &path("/"))), ["issuer", "subject", "claims"]);
}

#[test]
fn separates_udp_and_tcp_grants() {
    let policy = load(&[
        "from: {workload: x}, to: {external: u.example.com, port: 7, protocol: udp}",
        "from: {workload: x}, to: {external: '*.u.example.com', port: 7, protocol: udp}",
        "from: {workload: x}, to: {cidr: 10.64.0.0/16, port: 7, protocol: udp}",
        "from: {workload: x}, to: {external: t.example.com, port: 7, via: corp}",
        "from: {workload: x}, to: {external: '*.t.example.com', port: 7}",
        "from: {workload: x}, to: {cidr: 10.65.0.0/16, port: 7}",
        "from: {workload: x}, to: {external: u.example.com, port: 8, via: corp}",
        "from: {workload: x}, to: {external: u.example.com, port: 8, protocol: udp}",
    ]);

    let allows = |input: Input| decide(&policy, &input).allow;
    for (names, is_udp) in [
        (["u.example.com", "a.u.example.com", "10.64.0.1"], true),
        (["t.example.com", "a.t.example.com", "10.65.0.1"], false),
    ] {
        for name in names.map(host) {
            assert_eq!(allows(Input::egress_udp("x", &name, 7)), is_udp, "{name}");
            assert_eq!(allows(Input::egress_connect("x", &name, 7)), !is_udp, "{name}");
            assert!(!allows(Input::egress_udp("x", &name, 9)) && !allows(Input::egress_udp("a", &name, 7)), "{name}");
            assert_eq!(allows(Input::egress_lookup("x", &name)), name.address().is_none(), "{name}");
        }
    }

    for name in ["example.com", "u.example.co", "xu.example.com", "u.example.com.evil.org"] {
        assert!(!allows(Input::egress_lookup("x", &host(name))), "{name}");
    }

    assert_eq!(policy.egress_targets("x", &host("u.example.com"), 8).count(), 1, "only the TCP rule");
    for (query, allow) in
        [("x -> u.example.com:7/udp", true), ("x -> a:443/udp", false), ("x -> u.example.com dns", true)]
    {
        let inputs = query.parse::<nova_engine::query::Query>().unwrap().inputs(&policy, &|_| Vec::new()).unwrap();
        assert_eq!(inputs.into_iter().map(allows).collect::<Vec<_>>(), [allow], "{query}");
    }
}

#[test]
fn rejects_tcp_options_for_udp() {
    for option in
        ["http: {methods: [GET]}", "grpc: {services: [a.B]}", "tls: originate", "sni: optional", "credential: k"]
    {
        let rule = "from: {workload: x}, to: {external: api.example.com, port: 443, protocol: udp}";
        let report = data(&format!("{PREAMBLE}- {{id: r, tenant: t, {rule}, {option}}}"), WORKLOADS, "n1").unwrap_err();
        assert!(
            matches!(&report.problems[..], [only] if only.message.contains("does not apply to protocol udp")),
            "{report}"
        );
    }
}

#[test]
fn denies_udp_under_rego_that_predates_it() {
    let old = nova_engine::REGO.replace(r#"if object.get(input, "protocol", "") == """#, "");
    assert_ne!(old, nova_engine::REGO);

    let old = old.replace(r#"tables := udp if input.protocol == "udp""#, "");
    let policy = load(&["from: {workload: x}, to: {external: t.example.com, port: 7}"]);
    let document = serde_json::json!({"nova": policy.data()}).to_string();
    let engine = nova_engine::engine::RegoEngine::new(&[("authz.rego".to_owned(), old)], &document).unwrap();
    let policy = policy.with_engine(engine);
    let input = Input::egress_udp("t/x", &host("t.example.com"), 7);
    let raw = Evaluator::new().evaluate_raw(&policy, &serde_json::json!(input)).unwrap();
    assert_eq!((raw["allow"] == true, Evaluator::new().decide(&policy, &input).allow), (true, false));
}

#[test]
fn separates_icmp_and_tcp_grants() {
    let policy = load(&[
        "from: {workload: x}, to: {cidr: 10.64.0.0/16, protocol: icmp}, icmp: {types: [echo], rate_per_s: 5}",
        "from: {workload: x}, to: {cidr: 10.65.0.0/16, port: 7}",
    ]);

    let ping = |address: [u8; 4], kind: &str| Input::egress_icmp("x", address.into(), kind);
    for (input, allow) in [
        (ping([10, 65, 0, 1], "echo"), false),
        (ping([10, 64, 0, 1], "redirect"), false),
        (Input::egress_opaque("x", &host("10.64.0.1"), 7), false),
        (Input::egress_connect("x", &host("10.64.0.1"), 7), false),
        (ping([10, 64, 0, 1], "echo"), true),
        (ping([10, 64, 0, 1], "echo").connect(), true),
        (Input::egress_opaque("x", &host("10.65.0.1"), 7), true),
    ] {
        assert_eq!(decide(&policy, &input).allow, allow, "{input:?}");
    }

    assert!(policy.egress_target("x", "r0", &host("10.64.0.1"), 7).is_none(), "an ICMP rule has no egress target");
    assert_eq!(policy.data().egress["t/x"].icmp[0].rules[0].icmp.as_ref().map(|icmp| icmp.rate_per_s), Some(5));
}

#[test]
fn compiles_grpc_to_post_paths() {
    let policy = load(&[
        "from: {workload: x}, to: {workload: a, port: rpc}, grpc: {services: [o.v1.Orders], methods: [Get, List]}",
        "from: {workload: x}, to: {workload: a, port: rpc}, grpc: {services: [o.v1.Admin]}",
    ]);

    let connect = Input::egress_connect("x", &host("a.t.nova"), 50051);
    let call = |method: &str, target: &str| decide(&policy, &connect.request(method, &path(target))).allow;
    for target in ["/o.v1.Orders/Get", "/o.v1.Orders/List", "/o.v1.Admin/Any"] {
        assert!(call("POST", target) && !call("GET", target), "{target}");
    }

    for target in ["/o.v1.Orders/Delete", "/o.v1.Orders", "/o.v1.OrdersX/Get", "/O.v1.Orders/Get"] {
        assert!(!call("POST", target), "{target}");
    }
}

#[test]
fn requires_opt_in_for_encoded_slash() {
    let policy = load(&[
        "from: {workload: x}, to: {external: closed.test, port: 443}, http: {paths: ['/*']}",
        "from: {workload: x}, to: {external: bytes.test, port: 443}",
        "from: {workload: x}, to: {external: open.test, port: 443}, http: {methods: [GET], paths: ['/*', '/g%2Fp/**'], encoded_slash: true}",
    ]);

    for (input, expected) in [
        (get("unknown.test", "/@s%2fp"), DecisionReason::NoGrant),
        (get("closed.test", "/@s%2fp"), DecisionReason::EscapedSlash),
        (get("bytes.test", "/@s%2fp"), DecisionReason::Rule),
        (get("open.test", "/@s%2fp/q"), DecisionReason::L7Mismatch),
        (get("open.test", "/g/p/q"), DecisionReason::L7Mismatch),
        (get("open.test", "/@s%2fp"), DecisionReason::Rule),
        (get("open.test", "/g%2fp/q%2Fr/s"), DecisionReason::Rule),
        (get("open.test", "/p"), DecisionReason::Rule),
    ] {
        assert_eq!(decide(&policy, &input).reason, expected, "{input:?}");
    }

    assert_eq!(failed_checks(&policy, &get("closed.test", "/@s%2fp")), ["encoded_slash"]);

    let hint = explain(&policy, &get("closed.test", "/@s%2fp")).hint;
    assert!(hint.contains("`encoded_slash: true`"), "{hint}");
}

#[test]
fn matches_every_reading_of_ambiguous_path() {
    // Without their filter, the rules for all paths would accept any target.
    let policy = load(&[
        "from: {workload: x}, to: {external: closed.test, port: 443}, http: {paths: ['/**']}, get_body: deny",
        "from: {workload: x}, to: {external: slash.test, port: 443}, http: {encoded_slash: true}, get_body: deny",
        "from: {workload: x}, to: {external: percent.test, port: 443}, http: {paths: ['/t/*/p', '/a/**'], encoded_percent: true}",
        "from: {workload: x}, to: {external: empty.test, port: 443}, http: {paths: ['/b/**', /c/d], empty_segments: true}",
        "from: {workload: x}, to: {external: two.test, port: 443}, http: {encoded_percent: true}, get_body: deny",
        "from: {workload: x}, to: {external: two.test, port: 443}, http: {empty_segments: true}, get_body: deny",
        "from: {workload: x}, to: {external: all.test, port: 443}, http: {encoded_slash: true, encoded_percent: true, empty_segments: true}, get_body: deny",
    ]);

    for (host, target, expected) in [
        ("unknown.test", "/a//b", DecisionReason::NoGrant),
        ("closed.test", "/t/ts=00%253A00/p", DecisionReason::EscapedPercent),
        ("closed.test", "/a//b", DecisionReason::EmptySegment),
        ("closed.test", "/a//%253A", DecisionReason::EscapedPercent),
        ("slash.test", "/a%2Fb//c", DecisionReason::EmptySegment),
        ("percent.test", "/t/ts=00%253A00/p", DecisionReason::Rule),
        ("percent.test", "/t/ts%253Bx/p", DecisionReason::L7Mismatch),
        ("percent.test", "/%2561/b", DecisionReason::L7Mismatch),
        ("percent.test", "/a/%2562", DecisionReason::Rule),
        ("percent.test", "/a//b", DecisionReason::EmptySegment),
        ("empty.test", "/b//c///d/", DecisionReason::Rule),
        ("empty.test", "/c//d", DecisionReason::L7Mismatch),
        ("empty.test", "//b/c", DecisionReason::L7Mismatch),
        ("two.test", "/a//b", DecisionReason::Rule),
        ("two.test", "/a//%2562", DecisionReason::EscapedPercent),
        ("all.test", "//a%2Fb//%253A", DecisionReason::Rule),
    ] {
        let input = get(host, target);
        assert_eq!(decide(&policy, &input).reason, expected, "{input:?}");
        assert_eq!(nova_engine::reference::decide(policy.data(), &input).reason, expected, "{input:?}");
    }

    let hint = explain(&policy, &get("closed.test", "/a//%253A")).hint;
    assert!(hint.contains("`encoded_percent: true`") && hint.contains("`empty_segments: true`"), "{hint}");
    assert_eq!(failed_checks(&policy, &get("percent.test", "/%2561/b")), ["path"]);
}

#[test]
fn rejects_encoded_slash_pattern_without_opt_in() {
    let rule = |http: &str| {
        let to = "from: {workload: x}, to: {external: a.example.com, port: 443}";
        data(&format!("{PREAMBLE}- {{id: r, tenant: t, {to}, http: {{{http}}}}}\n"), WORKLOADS, "n1")
    };

    for paths in ["/@s%2Fp", "/g%2Fp/**", "/*/a%2Fb", "/*/a%2Fb/**"] {
        for slash in ["", ", encoded_slash: false"] {
            let message = rule(&format!("paths: ['{paths}']{slash}")).expect_err(paths).to_string();
            assert!(message.contains("rule r: path: contains %2F, which this rule never matches"), "{message}");
            assert!(message.contains("add `encoded_slash: true`"), "{message}");
        }
        assert!(rule(&format!("encoded_slash: true, paths: ['{paths}']")).is_ok(), "{paths}");
    }

    let message = rule("paths: [/@s%2Fp], encoded_slash: maybe").expect_err("not a boolean").to_string();
    assert!(message.contains("encoded_slash is neither true nor false"), "{message}");
    assert!(!message.contains("no request"), "{message}");

    let compiled_json = |http: &str| serde_json::to_string(&rule(http).expect(http)).unwrap();
    // The member is omitted when false, so older nodes can still load bundles that do not use it.
    assert!(!compiled_json("encoded_slash: false").contains("encoded_slash"));
    assert!(compiled_json("encoded_slash: true").contains("encoded_slash"));
}

#[test]
fn denies_unlisted_protocols() {
    let policy = load(&[
        "from: {workload: x}, to: {external: ws.example.com, port: 443}, http: {methods: [GET]}, upgrade: [websocket]",
        "from: {workload: x}, to: {external: tls.example.com, port: 443}, http: {methods: [GET]}, tls: intercept",
        "from: {workload: x}, to: {external: audit.example.com, port: 443}, http: {methods: [POST]}, audit: true",
    ]);

    let connect = |name: &str| Input::egress_connect("x", &host(name), 443);
    let get = |name: &str| connect(name).request("GET", &path("/"));
    for (input, expected) in [
        (get("ws.example.com").with_upgrade("h2c"), DecisionReason::L7Mismatch),
        (get("tls.example.com").with_upgrade("websocket"), DecisionReason::L7Mismatch),
        (get("audit.example.com").with_upgrade("websocket"), DecisionReason::L7Mismatch),
        (connect("tls.example.com").opaque(), DecisionReason::NeedsOpaqueGrant),
        (get("audit.example.com"), DecisionReason::WouldDeny),
        (get("ws.example.com"), DecisionReason::Rule),
        (get("ws.example.com").with_upgrade("websocket"), DecisionReason::Rule),
        (get("tls.example.com"), DecisionReason::Rule),
    ] {
        assert_eq!(decide(&policy, &input).reason, expected, "{input:?}");
    }

    let target = policy.egress_target("x", "r1", &host("tls.example.com"), 443);
    let originates_tls =
        matches!(target, Some(EgressTarget::External { tls: UpstreamTls::Originate, intercept: true, .. }));
    assert!(originates_tls, "the upstream connection still uses TLS: {target:?}");
}

#[test]
fn restricts_credential_to_declared_hosts() {
    let rule = |host: &str| {
        format!(
            "{PREAMBLE}- {{id: r, tenant: t, from: {{workload: x}}, to: {{external: {host}, port: 443}}, http: {{methods: [GET]}}, credential: k}}\n"
        )
    };

    let message = data(&rule("other.example.com"), WORKLOADS, "n1").unwrap_err().to_string();
    let expected = "rule r: credential \"k\" may not be sent to other.example.com, only to api.example.com";
    assert!(message.contains(expected), "{message}");

    let data = data(&rule("api.example.com"), WORKLOADS, "n1").unwrap();
    let entry = &data.credentials["k"];
    assert_eq!(entry.form, CredentialForm::Header { header: "x-api-key".to_owned() });
    assert_eq!((entry.hosts.as_slice(), entry.owner.as_str()), (&["api.example.com".to_owned()][..], "security"));
}

#[test]
fn compiles_placeholder_injection_points() {
    let text = "credentials:\n- {name: k, form: placeholder, header: x-key, parameter: key, body: [text, json], hosts: [api.example.com], owner: o}\n\
                rules:\n- {id: r, tenant: t, from: {workload: x}, to: {external: api.example.com, port: 443}, http: {methods: [GET]}, credential: k}\n";
    let entry = &data(text, WORKLOADS, "n1").unwrap().credentials["k"];
    let json = serde_json::to_value(&entry.form).unwrap();
    let points = serde_json::json!({"header": ["x-key"], "parameter": ["key"], "body": ["json", "text"]});
    assert_eq!(json, serde_json::json!({"placeholder": points}));
    assert_eq!(serde_json::from_value::<CredentialForm>(json).unwrap(), entry.form);
}

#[test]
fn rejects_invalid_credentials() {
    for (credential, expected) in [
        ("form: bearer, hosts: [a.example], owner: o", "key \"name\" is missing"),
        ("name: k, hosts: [a.example], owner: o", "key \"form\" is missing"),
        ("name: k, form: cookie, hosts: [a.example], owner: o", "form \"cookie\" is not known"),
        ("name: k, form: header, hosts: [a.example], owner: o", "key \"header\" is missing"),
        ("name: k, form: header, header: host, hosts: [a.example], owner: o", "controls framing or routing"),
        ("name: k, form: header, header: x-nova-id, hosts: [a.example], owner: o", "reserved for the supervisor"),
        ("name: k, form: bearer, header: x-key, hosts: [a.example], owner: o", "does not apply to form bearer"),
        ("name: k, form: sigv4, region: r, hosts: [a.example], owner: o", "key \"service\" is missing"),
        ("name: k, form: placeholder, hosts: [a.example], owner: o", "has no injection point"),
        ("name: k, form: placeholder, body: [], hosts: [a.example], owner: o", "body is empty"),
        ("name: k, form: placeholder, body: [xml], hosts: [a.example], owner: o", "body \"xml\" is not known"),
        ("name: k, form: placeholder, header: host, hosts: [a.example], owner: o", "controls framing or routing"),
        (
            "name: k, form: header, header: a, body: [json], hosts: [a.example], owner: o",
            "does not apply to form header",
        ),
        ("name: k, form: bearer, hosts: ['*.a.example'], owner: o", "unlisted hosts"),
        ("name: k, form: bearer, hosts: [10.0.0.1], owner: o", "not an IP address"),
        ("name: k, form: bearer, hosts: [], owner: o", "can never be used"),
        ("name: k, form: bearer, hosts: [a.example]", "key \"owner\" is missing"),
        ("name: k, form: bearer, hosts: [a.example], owner: o, value: hunter2", "unknown key \"value\""),
    ] {
        let text = format!("credentials:\n- {{{credential}}}\nrules: []\n");
        let message = data(&text, WORKLOADS, "n1").expect_err(credential).to_string();
        assert!(message.contains(expected) && message.starts_with("rules.yaml:2:"), "{credential}: {message}");
    }
}
