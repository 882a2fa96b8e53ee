//! A policy from another author never allows a call that OPA denies.

use nova_engine::engine::VECTORS_FILE;
use nova_engine::input::Input;
use nova_engine::{Evaluator, Policy, REGO, rego_digest};
use nova_policy::compile::test_vectors;
use nova_policy::publish::{PublishOptions, build_bundle};
use serde_json::json;

use super::{data, foreign, foreign_files, get, key, load_files, opa_eval};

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

/// Rules under which OPA denies [`call`], but all of regorus allows it, each with a part of its rejection.
const REJECTED: &[(&str, &str)] = &[
    ("ok if not blocked(input.peer)", "src/0.rego:2: in regorus, this `not`"),
    ("ok if not input.peer in {\"bad\"}", "this `not`"),
    ("ok if not input.peer != \"good\"", "this `not`"),
    ("ok if not input.jwt.claims[input.peer]", "this `not`"),
    ("ok if not trim_prefix(input.peer, \"a\") == \"bad\"", "this `not`"),
    ("ok if not [input.peer] == [\"bad\"]", "this `not`"),
    ("ok if not entry(1).closed\nentry(n) := {\"closed\": true} if n == 2", "this `not`"),
    ("ok if { [peer | peer := 1]; not blocked(peer) }\npeer := input.peer", "this `not`"),
    ("import input.peer\nok if { [peer | peer := 1]; not blocked(peer) }", "this `not`"),
    ("ok if not risky(input)\nrisky(c) := startswith(c.peer, \"a\") if c.method\nelse := true", "skips the `else`"),
    ("ok if not v\nv := y.n if some y in [{\"n\": true}, {}]", "forgets earlier results"),
    ("ok if 0.1 + 0.2 != 0.3", "use integers"),
    ("ok if lower(\"İ\") != \"i\"", "lower converts"),
    ("ok if regex.match(`^a{01}$`, \"a\")", "regorus reads `{01}`"),
    ("ok if some {\"method\": \"GET\"} in [input]", "object pattern"),
    ("ok if glob.match(\"/a/**/b/**\", [\"/\"], \"/a/b/c\")", "glob.match is not available"),
    ("ok if urlquery.decode(\"a&b\") == \"ab\"", "urlquery.decode is not available"),
    ("ok if regex.match(`\\d`, \"٣\")", "include Unicode"),
    ("ok if not regex.match(`[a&&b]`, \"a\")", "regorus reads `&&`"),
    ("ok if not regex.match(`\\Qa\\E`, \"a\")", "regular expression is invalid"),
    ("ok if sprintf(\"%s\", [input.dest_port]) == \"443\"", "use concat"),
];

/// Rules under which both allow [`call`].
const BOTH_ALLOW: &[&str] = &[
    "ok if not input.peer",
    "ok if name(input) == \"\"\nname(c) := peer if { c.peer; peer := c.peer }\nelse := \"\"",
    "ok if v\nv := n if { some y in [{\"n\": true}, {}]; y.n; n := y.n }",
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
    // An import must precede the rules.
    let (package, decision) = DECISION.split_once('\n').unwrap();
    format!("{package}\n{rules}\n{decision}")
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
fn finds_differences_from_opa() {
    for (rules, expected) in REJECTED {
        assert!(allows(rules), "this check is no longer needed: {rules}");

        let message = load(rules).difference_from_opa().expect(rules).to_string();
        assert!(message.contains(expected) && message.contains("Wasm engine"), "{rules}: {message}");
    }

    for rules in BOTH_ALLOW {
        assert_eq!(load(rules).difference_from_opa(), None, "{rules}");
    }
}

#[test]
fn edited_own_policy_is_accepted() {
    let data = data(&[]);
    let mut files = foreign_files(&data, &[&format!("{REGO}\n# Edited.\n")]);
    files.insert(VECTORS_FILE.to_owned(), serde_json::to_vec(&test_vectors(&data)).unwrap());

    let policy = load_files(&files).unwrap();
    assert_eq!(policy.difference_from_opa(), None);
    assert!(policy.self_test().unwrap() > 0);
}

#[test]
fn other_release_is_foreign_only_if_edited() {
    let release = source("ok if upper(input.method) == \"GET\"");
    let manifest = json!({"metadata": {"serial": 1, "expires": 1, "nova_rego": rego_digest(&release)}});
    let is_accepted = |modules: &[&str]| {
        let mut files = foreign_files(&data(&[]), modules);
        files.insert(".manifest".to_owned(), manifest.to_string().into_bytes());
        load_files(&files).unwrap().difference_from_opa().is_none()
    };

    assert!(is_accepted(&[&release]));
    assert!(!is_accepted(&[&format!("{release}# Edited.")]));
    assert!(!is_accepted(&[&release, "package nova.authz"]));
}

#[test]
fn bundle_names_its_policy() {
    let options = PublishOptions { key: &key(), key_id: "k", serial: 1, now: 0, expires_in: 60 };
    let bundle = nova_bundle::inspect(&build_bundle(&data(&[]), &options).unwrap()).unwrap();
    assert_eq!(bundle.manifest.nova_rego(), Some(&*rego_digest(REGO)));
}

#[test]
#[cfg(feature = "wasm")]
fn wasm_bundle_needs_no_subset() {
    let mut files = foreign_files(&data(&[]), &[&source("ok if not blocked(input.peer)")]);
    files.insert(nova_engine::WASM_FILE.to_owned(), nova_engine::WASM.to_vec());
    let wasm = json!([{"entrypoint": nova_engine::engine::WASM_ENTRY_POINT, "module": nova_engine::WASM_FILE}]);
    let manifest = json!({"metadata": {"serial": 1, "expires": 1}, "wasm": wasm});
    files.insert(".manifest".to_owned(), manifest.to_string().into_bytes());

    assert_eq!(load_files(&files).unwrap().difference_from_opa(), None);
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn foreign_cases_hold_in_opa() {
    for rules in VM_ALLOWS.iter().chain(REJECTED.iter().map(|(rules, _)| rules)) {
        assert!(!opa_allows(rules), "{rules}");
    }
    for rules in BOTH_ALLOW {
        assert!(opa_allows(rules), "{rules}");
    }
}
