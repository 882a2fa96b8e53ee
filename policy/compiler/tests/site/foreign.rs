//! A policy from another author never allows a call that OPA denies.

use nova_engine::input::Input;
use nova_engine::{Evaluator, Policy};
use serde_json::json;

use super::{data, foreign, get, opa_eval};

const DECISION: &str = r#"package nova.authz
default decision := {"allow": false, "audit": false, "rule_id": "", "credential": "", "reason": "no_grant"}
decision := {"allow": true, "audit": false, "rule_id": "api", "credential": "", "reason": "rule"} if ok
blocked(peer) if peer == "bad"
"#;

/// Rules under which OPA denies [`call`], but the regorus VM allows it.
const VM_ALLOWS: &[&str] = &[
    "ok if peer := input.peer",
    "ok if { peer := input.peer; not blocked(peer) }",
    "ok if { names := input.peer_dns; count([name | some name in names; blocked(name)]) == 0 }",
    "ok if any_peer(input.peer)\nany_peer(_) := true",
    "ok if count([input.peer | true]) > 0",
    "ok if 1, input.method in [\"GET\"]",
    "ok if every i, _ in [1, 2] { blocked(peers[i]) }\npeers := [\"bad\"]",
    "ok if not closed(1)\ndefault closed(_) := true\nclosed(x) := false if x == 2",
    "ok if not level\nlevel := 1 if input.path\nlevel := 2 if input.method",
    "ok if last == 2\nlast := n if some n in [1, 2]",
    "ok if { last := {\"a\": n | some n in [1, 2]}; last.a == 2 }",
];

/// Rules under which both allow [`call`].
const BOTH_ALLOW: &[&str] = &[
    "ok if not input.peer",
    "ok if not input.peer == \"bad\"",
    "ok if not closed\nclosed if blocked(input.peer)",
    "ok if { host := input.dest_host; not blocked(host); not host in {\"a\"}; not input.jwt.claims[host] }",
    "ok if every name in [\"a\"] { not blocked(name) }",
    "ok if not internal(input)\ninternal(call) if net.cidr_contains(\"10.0.0.0/8\", call.dest_host)",
    "ok if regex.match(`^/v[0-9]+$`, input.path)",
];

/// Returns a call without a peer.
fn call() -> Input {
    get("api.test", "/v1")
}

fn source(rules: &str) -> String {
    format!("{DECISION}{rules}\n")
}

fn load(rules: &str) -> Policy {
    foreign(&data(&[]), &[&source(rules)]).expect(rules)
}

fn allows(rules: &str) -> bool {
    Evaluator::new().decide(&load(rules), &call()).allow
}

fn opa_allows(rules: &str) -> bool {
    opa_eval(&[&source(rules)], &json!(call()), "data.nova.authz.decision.allow") == true
}

#[test]
fn foreign_policy_denies_what_opa_denies() {
    let allowed: Vec<_> = VM_ALLOWS.iter().filter(|rules| allows(rules)).collect();
    assert!(allowed.is_empty(), "{allowed:#?}");

    for rules in BOTH_ALLOW {
        assert!(allows(rules), "{rules}");
    }
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn foreign_cases_hold_in_opa() {
    for rules in VM_ALLOWS {
        assert!(!opa_allows(rules), "{rules}");
    }
    for rules in BOTH_ALLOW {
        assert!(opa_allows(rules), "{rules}");
    }
}
