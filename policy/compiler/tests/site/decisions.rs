//! Decisions and forecasts under site modules.

use nova_audit::{NetworkRecord, Reason};
use nova_engine::decision::Decision;
use nova_engine::decision::DecisionReason::{EngineError, NeedsMcpMessage, Rule, SiteDenied};
use nova_engine::explain::{ForecastVerdict, forecast};
use nova_engine::input::{Input, McpMessage, Peer};
use nova_engine::path::CanonicalPath;
use nova_engine::query::Query;
use nova_engine::site::MAX_MESSAGE_LEN;
use nova_engine::{BUILT_INS, Evaluator, Policy};
use nova_policy::publish::EngineKind;
use nova_proto::ids::SpiffeId;
use serde_json::json;

use super::{DENY_ADMIN, DENY_ALL, data, get, host, module, opa_eval, path, policy, publish};

const DENY_RESOLVED: &str = r#"deny contains 1 if input.path in {"/a/admin", "/dir/"}"#;
const DENIED_LITERAL_PATHS: &[&str] = &[
    "/a/./admin",
    "/a/b/../admin",
    "/../../a/admin",
    "/dir/b/..",
    "/a/b/%2e%2E/admin",
    "/a/b/%252e%252e/admin",
    "/a/b/..;v=1/admin",
    "/a/b/..%20/admin",
    "/a/b%2F..%2Fadmin",
    "/a/b%2Fc/../admin",
    "/a/b/../../a%2Fadmin",
    "/a/b//../admin",
    "/a//../admin",
    "/a/.//admin",
    "/a%5Cadmin",
    "/a/./%2561dmin",
];
const ALLOWED_LITERAL_PATHS: &[&str] = &["/a/b/./admin", "/a/../admin"];

fn decide(policy: &Policy, input: &Input) -> Decision {
    Evaluator::new().decide(policy, input)
}

fn get_literal(target: &str) -> Input {
    get("store.test", "/").request("GET", &CanonicalPath::literal(target.as_bytes()).unwrap())
}

#[test]
fn site_denies_every_kind_of_call() {
    let peer = Peer::Local(SpiffeId::new("spiffe://n/t/t/w/x").unwrap());
    let inbound = Input::ingress_connect("t/a", "web", &peer, [10, 0, 0, 1].into());
    let inputs = [
        inbound.opaque(),
        inbound.request("GET", &path("/")),
        inbound,
        get("a", "/").connect(),
        get("a", "/").opaque(),
        get("api.test", "/"),
        get("trial.test", "/only-audited"),
        get("audited-tenant.test", "/").with_workload("open/z"),
        get("mcp.test", "/mcp").with_mcp(&McpMessage::call("search")),
        Input::egress_udp("t/x", &host("udp.test"), 123),
        Input::egress_lookup("t/x", &host("udp.test")),
        Input::egress_icmp("t/x", [10, 9, 0, 1].into(), "echo"),
    ];

    let plain = policy(&[]);
    let open = policy(&[DENY_ADMIN]);
    let closed = policy(&[DENY_ADMIN, DENY_ALL]);
    for input in &inputs {
        assert!(decide(&plain, input).allow, "{input:?}");
        assert_eq!(decide(&open, input), decide(&plain, input));

        let site_message = Some("1.rego: closed".to_owned().into());
        assert_eq!(decide(&closed, input), Decision { site_message, ..Decision::deny(SiteDenied) }, "{input:?}");
    }

    assert_eq!(decide(&closed, &get("mcp.test", "/mcp")).reason, NeedsMcpMessage);
    assert!(!decide(&open, &get("unknown.test", "/")).allow);
}

#[test]
fn site_applies_to_dedicated_and_wasm_bundles() {
    let engine = if cfg!(feature = "wasm") { EngineKind::Wasm } else { EngineKind::Rego };
    let policy = publish(&data(&[DENY_ADMIN]).restrict_to("t/x"), engine);

    assert_eq!(decide(&policy, &get("api.test", "/")).reason, Rule);
    assert_eq!(decide(&policy, &get("api.test", "/admin/")).reason, SiteDenied);
}

#[test]
fn site_sees_through_other_spellings() {
    let policy = policy(&[r#"deny contains 1 if {
        [input.source, input.dest_host, input.method, input.path] == ["t/x", "a.t.nova", "GET", "/admin/a"]
    }"#]);
    assert!(!policy.data().pods.is_empty());

    let post = get("a", "/").request("POST", &path("/admin/a"));
    assert_eq!(decide(&policy, &post).reason, Rule);

    let mut inputs = vec![post.with_method_override(Some("GET")), get("a", "/admin/a").with_workload("t/x@x1")];
    inputs.push(get("a", "/").request("get", &path("/admin/a")));
    inputs.extend(["a", "other.test"].map(|name| get(name, "/admin/a")));
    inputs.extend(["/admin//a", "/admin%2Fa", "/%2561dmin/a", "/admin;v=1/a"].map(|target| get("a", target)));
    for input in inputs {
        assert_eq!(decide(&policy, &input).reason, SiteDenied, "{input:?}");
    }
}

#[test]
fn site_sees_each_reading_of_a_path() {
    for (denied, sent) in
        [("/jobs:purge", "/jobs%3Apurge"), ("/é", "/%C3%A9"), ("/p/a%2Fb", "/p;v//a%2Fb"), ("/a:/c", "/a%3A;x%2Fb/c")]
    {
        let policy = policy(&[&format!("deny contains 1 if input.path == \"{denied}\"")]);
        assert_eq!(decide(&policy, &get("a", sent)).reason, SiteDenied, "{sent}");
    }
}

#[test]
fn site_sees_resolved_literal_path() {
    let policy = policy(&[DENY_RESOLVED]);
    let reason = |target| decide(&policy, &get_literal(target)).reason;

    for target in DENIED_LITERAL_PATHS {
        assert_eq!(reason(target), SiteDenied, "{target}");
    }
    for target in ALLOWED_LITERAL_PATHS {
        assert_eq!(reason(target), Rule, "{target}");
    }
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn audit_check_resolves_literal_path() {
    let check = include_str!("../../../../supervisor/src/cli/check.rego");
    let query = r#"[data.audit.narrow(call, {"allow": true, "rule_id": ""}).allow | some call in input]"#;

    for (targets, is_allowed) in [(DENIED_LITERAL_PATHS, false), (ALLOWED_LITERAL_PATHS, true)] {
        let calls: Vec<_> = targets.iter().copied().map(get_literal).collect();
        let verdicts = opa_eval(&[check, &module(DENY_RESOLVED)], &json!(calls), query);
        assert_eq!(verdicts, json!(vec![is_allowed; targets.len()]));
    }
}

#[test]
fn site_connect_denial_covers_later_phases() {
    let policy = policy(&[r#"deny contains 1 if [input.phase, input.dest_host] == ["connect", "a.t.nova"]"#]);

    let message = decide(&policy, &get("other.test", "/")).site_message.unwrap();
    assert_eq!(*message, "0.rego: 1 (in the phase connect)");
    assert_eq!(decide(&policy, &get("a", "/").opaque()).reason, SiteDenied);
    assert_eq!(decide(&policy, &get("api.test", "/")).reason, Rule);
}

#[test]
fn site_tool_denial_covers_unparsed_message() {
    let unparsed = get("a", "/mcp").with_mcp(&McpMessage::new(McpMessage::UNPARSED));
    let by_tool = policy(&[r#"deny contains 1 if input.mcp_tool == "delete""#]);

    assert_eq!(decide(&by_tool, &unparsed).reason, SiteDenied);
    assert_eq!(decide(&policy(&[DENY_ADMIN]), &unparsed).reason, Rule);
}

#[test]
fn site_agrees_with_opa() {
    let rules = include_str!("opa_cases.rego").replace("package nova.site", "");
    let decision = decide(&policy(&[&rules]), &get("api.test", "/"));
    assert_eq!(decision.site_message.unwrap().as_str(), "0.rego: done");
}

#[test]
fn every_builtin_is_compared_with_opa() {
    for name in BUILT_INS {
        assert!(include_str!("opa_cases.rego").contains(&format!("\n\t[{name}(")), "add {name} to `results`");
    }
}

#[test]
fn site_error_denies() {
    let bad = get("api.test", &"/b".repeat(200));
    let runaway =
        r#"parts := split(input.path, "/"); some a in parts; some b in parts; some c in parts; [a, b, c] == []"#;

    for (helpers, condition, expected) in [
        ("", "count(input.dest_port) > 1", "line 3: `count` requires"),
        ("f(x) if count(x) > 1", "f(input.dest_port)", "`count` requires"),
        ("", r#"count([1 | net.cidr_contains("10.0.0.0/8", input.dest_host)]) > 0"#, "IP address"),
        ("", "1 / (input.dest_port - 443) == 1", "zero"),
        ("v := 1 if input.path\nv := 2 if input.method", "v == 3", "line"),
        ("", runaway, "50000 steps"),
    ] {
        let policy = policy(&[&format!("{helpers}\ndeny contains 1 if {{ input.path != \"/\"; {condition} }}")]);
        let mut evaluator = Evaluator::new();

        for _ in 0..2 {
            let decision = evaluator.decide(&policy, &bad);
            assert_eq!(decision.reason, EngineError, "{condition}");
            assert!(decision.site_message.as_ref().unwrap().contains(expected), "{decision:?}");
            assert_eq!(evaluator.decide(&policy, &get("api.test", "/")).reason, Rule, "{condition}");
        }
    }
}

#[test]
fn site_budget_is_per_decision() {
    let policy = policy(&[r#"deny contains 1 if { some part in split(input.path, "/"); part == "a" }"#]);
    let input = get("api.test", &"/b".repeat(500));

    let mut evaluator = Evaluator::new();
    assert!((0..100).all(|_| evaluator.decide(&policy, &input).allow));
}

#[test]
fn client_cannot_multiply_site_budget() {
    let policy = policy(&[r#"deny contains 1 if { s := split(input.path, "/"); [s[_], s[_], s[_]] == [] }"#]);
    let message = |target: &str| decide(&policy, &get("a", target)).site_message.unwrap();

    assert_eq!(*message(&"/b".repeat(100)), "0.rego: more than 50000 steps");
    assert_eq!(*message(&"/b;v".repeat(100)), "0.rego: more than 33333 steps");
    assert_eq!(*message(&"/b".repeat(600)), "0.rego: more than 25000 steps");
}

#[test]
fn site_module_cannot_weaken_another() {
    let first = "exempt(path) if path == \"/\"\ndeny contains 1 if not exempt(input.path)";
    let second = "exempt(_) := true\ndeny contains 2 if not exempt(1)";
    assert_eq!(decide(&policy(&[first, second]), &get("api.test", "/a")).reason, SiteDenied);
}

#[test]
fn site_message_is_bounded_text() {
    let input = get("api.test", &"/b".repeat(500));
    let message = |rules| decide(&policy(&[rules]), &input).site_message.unwrap();
    assert_eq!(*message(r#"deny contains {"a": 1}"#), r#"0.rego: {"a":1}"#);
    assert_eq!(*message("deny contains false"), "0.rego: false");

    let long = message(r#"deny contains concat("", ["\u001b\n", input.path])"#);
    assert!(long.starts_with(r"0.rego: \u{1b}\n/b"), "{long}");
    assert_eq!(long.len(), MAX_MESSAGE_LEN);
}

#[test]
fn site_denial_does_not_downgrade() {
    let policy = policy(&["deny contains 1 if input.dest_port == 443"]);
    let query: Query = "x -> GET http://api.test/".parse().unwrap();
    assert_eq!(query.inputs(&policy, &|_| Vec::new()).unwrap()[0].dest_port(), Some(443));
}

#[test]
fn forecast_applies_site_modules() {
    let record = NetworkRecord::default();
    let tunnel = Input::egress_opaque("t/x", &host("web.test"), 8080);
    assert_eq!(forecast(&policy(&[]), &tunnel, &record).verdict, ForecastVerdict::Allow);
    assert_eq!(forecast(&policy(&[DENY_ADMIN]), &tunnel, &record).verdict, ForecastVerdict::Unknown);

    for input in [tunnel, get("api.test", "/")] {
        let now = forecast(&policy(&[DENY_ALL]), &input, &record);
        assert_eq!(now.reason, Reason::SiteDenied);
        assert_eq!(now.hint, "denied by the site module 0.rego: closed");
    }
}
