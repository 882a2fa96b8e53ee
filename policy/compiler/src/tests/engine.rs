//! Engine tests: the published decision cases, and attacks on the original policy proposal.

use nova_engine::data::EgressTarget;
use nova_engine::decision::{Decision, DecisionReason};
use nova_engine::engine::*;
use nova_engine::input::{Input, Peer};
use nova_engine::path::CanonicalPath;
use nova_proto::ids::SpiffeId;

use crate::testing::{CASE_RULES, CASE_WORKLOADS, data, host, largest_rule, load_policy, path, policy};

#[derive(serde::Deserialize)]
struct Case {
    name: String,
    input: serde_json::Value,
    want_rule: Option<String>,
}

fn case_policy() -> Policy {
    policy(CASE_RULES, CASE_WORKLOADS, "node-1")
}

/// Returns `policy` with its Rego replaced by `text`.
fn with_rego(policy: &Policy, text: &str) -> Policy {
    let data = serde_json::json!({ "nova": policy.data() }).to_string();
    let engine = RegoEngine::new(&[("a.rego".to_owned(), text.to_owned())], &data).expect(text);
    policy.with_engine(engine)
}

fn decide(policy: &Policy, input: &Input) -> Decision {
    Evaluator::new().decide(policy, input)
}

#[test]
fn matches_published_cases() {
    let policy = case_policy();
    let cases: Vec<Case> = serde_json::from_str(include_str!("../../tests/data/decision-cases.json")).unwrap();
    assert_eq!(cases.len(), 26);

    let mut evaluator = Evaluator::new();
    for case in cases {
        let result = evaluator.evaluate_raw(&policy, &case.input).unwrap();
        let allowed = result["allow"] == true;
        let rule = result["rule_id"].as_str().unwrap().to_owned();
        assert_eq!(allowed.then_some(rule), case.want_rule, "{}", case.name);
    }
}

#[test]
fn policy_is_send_and_sync() {
    fn assert_shareable<T: Send + Sync + Clone>(_: &T) {}
    fn assert_send<T: Send>(_: &T) {}
    assert_shareable(&case_policy());
    assert_send(&Evaluator::new());
}

#[test]
fn decides_each_phase_separately() {
    let policy = case_policy();
    let shop = Input::egress_connect("x", &host("service-a.t.nova"), 443);
    let orders = path("/v1/orders/42");
    for (input, expected) in [
        (shop.clone(), DecisionReason::Connect),
        (shop.opaque(), DecisionReason::NeedsOpaqueGrant),
        (shop.request("GET", &orders), DecisionReason::Rule),
        (shop.request("DELETE", &orders), DecisionReason::L7Mismatch),
        (shop.request("get", &orders), DecisionReason::L7Mismatch),
        (shop.request("GET", &path("/v1/orders")), DecisionReason::L7Mismatch),
        (shop.request("OPTIONS", &CanonicalPath::asterisk()), DecisionReason::L7Mismatch),
        (Input::egress_connect("x", &host("service-a"), 443).request("GET", &orders), DecisionReason::Rule),
        (Input::egress_connect("x", &host("service-b.t.nova"), 443), DecisionReason::NoGrant),
        (Input::egress_opaque("service-a", &host("db.t.nova"), 5432), DecisionReason::Rule),
        (Input::egress_opaque("unknown", &host("db.t.nova"), 5432), DecisionReason::NoGrant),
    ] {
        let decision = decide(&policy, &input);
        assert_eq!(decision.reason, expected, "{input:?}");
        assert_eq!(decision.allow, expected.allows());
    }
}

#[test]
fn binds_identities_to_their_ca() {
    let policy = case_policy();
    let id = |text: &str| SpiffeId::new(text).expect(text);
    let local_id = id("spiffe://n/t/t/w/x");
    let partner_id = id("spiffe://partner/foo");
    let is_allowed = |peer: &Peer| {
        decide(&policy, &Input::ingress_connect("service-a", "https", peer, [10, 64, 3, 20].into())).allow
    };
    assert!(is_allowed(&Peer::Local(local_id.clone())));
    assert!(is_allowed(&Peer::External { ca: "partner-ca".into(), id: partner_id.clone() }));
    assert!(!is_allowed(&Peer::External { ca: "partner-ca".into(), id: local_id.clone() }));
    assert!(!is_allowed(&Peer::External { ca: "other-ca".into(), id: partner_id.clone() }));
    assert!(!is_allowed(&Peer::External { ca: "other-ca".into(), id: local_id }));
    assert!(!is_allowed(&Peer::Local(partner_id)));
    assert!(!is_allowed(&Peer::Anonymous));
    assert!(!is_allowed(&Peer::Local(id("spiffe://partnerx/foo"))));
}

#[test]
fn audit_rule_opens_its_pair() {
    let rules = "
credentials: [{name: key, form: bearer, hosts: [api.example.com], owner: security}]
rules:
- {id: a-audit, tenant: t, from: {workload: service-a}, to: {workload: new, port: https}, http: {methods: [GET], paths: [/a]}, audit: true}
- {id: b-audit, tenant: t, from: {workload: x}, to: {workload: new, port: https}, http: {methods: [GET], paths: [/a]}, audit: true}
- {id: b-enforced, tenant: t, from: {workload: x}, to: {workload: new, port: https}, http: {methods: [GET], paths: [/b]}}
- {id: c-audit, tenant: t, from: {workload: x}, to: {external: api.example.com, port: 443}, http: {methods: [GET], paths: [/a]}, audit: true, credential: key}
";

    let policy = policy(rules, CASE_WORKLOADS, "node-1");
    let new = host("new.t.nova");
    let unmatched = decide(&policy, &Input::egress_request("service-a", &new, 443, "POST", &path("/z")));
    assert_eq!((unmatched.allow, unmatched.would_deny, &*unmatched.rule_id), (true, true, "a-audit"));

    let beside_enforcing = decide(&policy, &Input::egress_request("x", &new, 443, "POST", &path("/z")));
    assert_eq!((beside_enforcing.reason, &*beside_enforcing.rule_id), (DecisionReason::WouldDeny, "b-audit"));

    let opaque = decide(&policy, &Input::egress_opaque("service-a", &new, 443));
    assert_eq!((opaque.allow, opaque.reason), (false, DecisionReason::NeedsOpaqueGrant));

    let credentialed = decide(&policy, &Input::egress_request("x", &host("api.example.com"), 443, "POST", &path("/z")));
    assert_eq!((credentialed.allow, credentialed.reason), (false, DecisionReason::L7Mismatch));
}

#[test]
fn resolves_overlapping_rules_by_rank() {
    let rules = "
external_cas: [{name: p, pem_file: p.pem}]
rules:
- {id: exact, tenant: t, from: {workload: x}, to: {external: a.example.com, port: 443}}
- {id: wide, tenant: t, from: {workload: x}, to: {external: '*.example.com', port: 443}}
- {id: deep, tenant: t, from: {workload: x}, to: {external: '*.a.example.com', port: 443}}
- {id: net, tenant: t, from: {workload: x}, to: {cidr: 10.0.0.0/8, port: 22}}
- {id: subnet, tenant: t, from: {workload: x}, to: {cidr: 10.1.0.0/16, port: 22}}
- {id: all, tenant: t, from: {cidr: 0.0.0.0/0}, to: {workload: service-a, port: health}}
- {id: some, tenant: t, from: {cidr: 10.64.0.0/16}, to: {workload: service-a, port: health}}
- {id: one, tenant: t, from: {external_ca: p, uri: spiffe://partner/a/b}, to: {workload: service-a, port: https}}
- {id: below, tenant: t, from: {external_ca: p, uri: 'spiffe://partner/a/*'}, to: {workload: service-a, port: https}}
- {id: above, tenant: t, from: {external_ca: p, uri: 'spiffe://partner/*'}, to: {workload: service-a, port: https}}
";

    let policy = policy(rules, CASE_WORKLOADS, "node-1");
    let peer = Peer::External { ca: "p".into(), id: SpiffeId::new("spiffe://partner/a/b").unwrap() };
    for (input, expected) in [
        (Input::egress_opaque("x", &host("a.example.com"), 443), "exact"),
        (Input::egress_opaque("x", &host("b.a.example.com"), 443), "deep"),
        (Input::egress_opaque("x", &host("10.1.2.3"), 22), "net"),
        (Input::ingress_connect("service-a", "health", &Peer::Anonymous, [10, 64, 0, 1].into()).opaque(), "all"),
        (Input::ingress_connect("service-a", "https", &peer, [10, 64, 0, 1].into()).opaque(), "one"),
    ] {
        let decision = decide(&policy, &input);
        assert_eq!((decision.allow, &*decision.rule_id), (true, expected), "{input:?}");
    }
}

#[test]
fn matches_cidr_on_ip_literals_only() {
    let policy = case_policy();
    let is_allowed = |name: &str, port| decide(&policy, &Input::egress_opaque("x", &host(name), port)).allow;
    assert!(is_allowed("10.20.1.1", 5432));
    assert!(is_allowed("::ffff:10.20.1.1", 5432));

    for (name, port) in
        [("10.21.1.1", 5432), ("10.20.1.1", 5433), ("db.internal", 5432), ("fd00::1", 5432), ("10.20.1.1.nip.io", 5432)]
    {
        assert!(!is_allowed(name, port), "{name}:{port}");
    }
}

#[test]
fn returns_credential_of_granting_rule() {
    let policy = case_policy();
    let input = Input::egress_request("service-a", &host("api.stripe.com"), 443, "POST", &path("/v1/charges"));
    let decision = decide(&policy, &input);
    assert!(decision.allow && !decision.would_deny);
    assert_eq!(
        (decision.reason.as_str(), &*decision.rule_id, &*decision.credential),
        ("rule", "a-to-stripe", "stripe-live")
    );
}

#[test]
fn wildcard_excludes_path_parameters() {
    let policy = case_policy();
    let reason_for = |text: &str| {
        let input = Input::egress_request("service-a", &host("new.t.nova"), 443, "GET", &path(text));
        Evaluator::new().decide(&policy, &input).reason
    };
    assert_eq!(reason_for("/v1/9/detail"), DecisionReason::Rule);

    for unmatched in ["/v1/9;a/detail", "/v1/9%3Ba/detail", "/v1/9/8/detail", "/v1/9/detail/", "/v1/detail"] {
        assert_eq!(reason_for(unmatched), DecisionReason::WouldDeny, "{unmatched}");
    }
}

#[test]
fn looks_up_egress_target() {
    let policy = case_policy();
    let target = policy.egress_target("x", "x-to-a", &host("service-a"), 443).unwrap();
    let EgressTarget::Workload { spiffe_id, port_name, host: name, .. } = target else { panic!("{target:?}") };
    assert_eq!(spiffe_id.as_str(), "spiffe://n/t/t/w/service-a");
    assert_eq!([port_name, name], ["https", "service-a.t.nova"]);
    assert!(policy.egress_target("x", "x-to-a", &host("service-a"), 444).is_none());
    assert!(policy.egress_target("x", "a-to-db", &host("db"), 5432).is_none());
    assert_eq!(policy.egress_targets("service-a", &host("q.example.com"), 443).count(), 1);
    assert!(policy.has_workload("x") && !policy.has_workload("db"));
    assert_eq!(policy.external_cas()["partner-ca"].len(), 1);
}

#[test]
fn self_test_detects_modified_rego() {
    let policy = case_policy();
    assert!(policy.self_test().unwrap() > 40);
    let allow_all = "package nova.authz\nimport rego.v1\ndecision := {\"allow\": true, \"audit\": false, \"rule_id\": \"\", \"credential\": \"\", \"reason\": \"connect\"}\n";
    let policy = with_rego(&policy, allow_all);
    assert_eq!(policy.self_test().map_err(|error| error.reason()), Err("self_test_failed"));
}

#[test]
fn decides_largest_rule_within_budget() {
    let policy = policy(&largest_rule(), CASE_WORKLOADS, "node-1");
    let reason_for =
        |text: &str| decide(&policy, &Input::egress_request("x", &host("a.test"), 443, "GET", &path(text))).reason;
    assert_eq!(reason_for("/repos/o/r/op1023/7"), DecisionReason::Rule);
    assert_eq!(reason_for("/repos/o/r/op1024/7"), DecisionReason::L7Mismatch);
    assert!(policy.self_test().is_ok());
}

#[test]
fn denies_escaped_slash_despite_old_rego() {
    let rules = "
- {id: closed, tenant: t, from: {workload: x}, to: {external: closed.test, port: 443}, http: {paths: ['/*']}}
- {id: other, tenant: t, from: {workload: x}, to: {external: open.test, port: 443}, http: {paths: ['/*']}}
- {id: open, tenant: t, from: {workload: x}, to: {external: open.test, port: 443}, http: {encoded_slash: true}}
";

    let policy = policy(rules, CASE_WORKLOADS, "node-1");
    let reason_with_rego = |rego: &str, name: &str, target: &str| {
        let text = format!("package nova.authz\nimport rego.v1\ndecision := {rego}\n");
        let input = Input::egress_request("x", &host(name), 443, "GET", &path(target));
        decide(&with_rego(&policy, &text), &input).reason
    };

    let decision_json = |reason: &str, rule: &str| {
        let allow = matches!(reason, "rule" | "would_deny");
        let audit = reason == "would_deny";
        format!(
            r#"{{"allow": {allow}, "audit": {audit}, "rule_id": "{rule}", "credential": "", "reason": "{reason}"}}"#
        )
    };

    for (rego, name, expected) in [
        (decision_json("rule", "closed"), "closed.test", DecisionReason::EscapedSlash),
        (decision_json("would_deny", "closed"), "closed.test", DecisionReason::EscapedSlash),
        (decision_json("l7_mismatch", ""), "closed.test", DecisionReason::EscapedSlash),
        (decision_json("rule", "other"), "open.test", DecisionReason::EscapedSlash),
        (decision_json("rule", "open"), "closed.test", DecisionReason::EscapedSlash),
        (decision_json("no_grant", ""), "closed.test", DecisionReason::NoGrant),
        ("true".to_owned(), "open.test", DecisionReason::EngineError),
        (decision_json("rule", "open"), "open.test", DecisionReason::Rule),
        (decision_json("l7_mismatch", ""), "open.test", DecisionReason::L7Mismatch),
    ] {
        assert_eq!(reason_with_rego(&rego, name, "/a%2Fb"), expected, "{rego} {name}");
    }

    assert_eq!(reason_with_rego(&decision_json("rule", "closed"), "closed.test", "/a/b"), DecisionReason::Rule);
}

#[test]
fn denies_on_failure_or_invalid_result() {
    let policy = case_policy();
    let input = Input::egress_connect("x", &host("service-a.t.nova"), 443);
    for body in [
        "decision := true",
        "decision := \"allow\"",
        "decision := {\"allow\": true}",
        "decision := {\"allow\": \"true\", \"audit\": false, \"rule_id\": \"\", \"credential\": \"\", \"reason\": \"rule\"}",
        "decision := {\"allow\": true, \"audit\": false, \"rule_id\": \"\", \"credential\": \"\", \"reason\": \"no_grant\"}",
        "decision := {\"allow\": true, \"audit\": false, \"rule_id\": \"\", \"credential\": \"\", \"reason\": \"because\"}",
        "decision := {\"allow\": true} if input.nothing",
        "decision := {\"n\": count([1 | some i in numbers.range(1, 100000); some j in numbers.range(1, 100000)])}",
        "decision := {\"allow\": true} if input.source == \"t/x\"\ndecision := {\"allow\": false} if input.dest_port == 443",
    ] {
        let text = format!("package nova.authz\nimport rego.v1\n{body}\n");
        assert_eq!(decide(&with_rego(&policy, &text), &input), Decision::deny(DecisionReason::EngineError), "{body}");
    }
}

#[test]
fn restricts_data_to_one_workload() {
    let rules = "credentials:
- {name: of-x, form: bearer, hosts: [a.example.com], owner: security}
- {name: of-a, form: bearer, hosts: [b.example.com], owner: security}
rules:
- {id: x-out, tenant: t, from: {workload: x}, to: {external: a.example.com, port: 443}, http: {methods: [GET], paths: ['/**']}, credential: of-x}
- {id: a-out, tenant: t, from: {workload: service-a}, to: {external: b.example.com, port: 443}, http: {methods: [GET], paths: ['/**']}, credential: of-a}
- {id: x-to-a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: ['/**']}}
";

    let full = data(rules, CASE_WORKLOADS, "node-1").unwrap();
    let restricted = full.clone().restrict_to("service-a");
    assert_eq!(restricted.workloads.keys().collect::<Vec<_>>(), ["t/service-a"]);
    assert_eq!(restricted.egress.keys().collect::<Vec<_>>(), ["t/service-a"]);
    assert_eq!(restricted.ingress.get("t/service-a"), full.ingress.get("t/service-a"));
    assert!(restricted.ingress.keys().chain(restricted.targets.keys()).all(|workload| workload == "t/service-a"));
    assert_eq!(restricted.credentials.keys().collect::<Vec<_>>(), ["of-a"]);

    // The restricted data must still load.
    load_policy(&restricted);
}
