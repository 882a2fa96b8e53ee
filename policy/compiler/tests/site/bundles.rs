//! Bundles from other tools.

use std::fs;

use nova_audit::NetworkRecord;
use nova_engine::decision::DecisionReason;
use nova_engine::explain::{ForecastVerdict, explain, forecast};
use nova_engine::path::CanonicalPath;
use nova_engine::{Evaluator, LoadError, REGO};
use serde_json::json;

use super::{DENY_ALL, data, foreign, get, module, path};
use crate::cli_support::{assert_rejected, assert_success, fixture, run_line, verify};

/// Returns a policy that always makes the same decision.
fn constant(reason: &str, rule: &str) -> String {
    let decision =
        json!({"allow": reason == "rule", "audit": false, "rule_id": rule, "credential": "", "reason": reason});
    format!("package nova.authz\ndecision := {decision}")
}

#[test]
fn foreign_policy_keeps_path_checks() {
    let changed = format!("{REGO}\n# Any change can make the policy read paths.\n");
    for (rego, is_verbatim) in [(REGO, true), (&changed, false), (&constant("rule", "api"), false)] {
        let policy = foreign(&data(&[]), &[rego]).unwrap();
        let plain = get("api.test", "/a");
        assert_eq!(policy.forwards_verbatim(&plain, &Evaluator::new().decide(&policy, &plain)), is_verbatim);

        for target in ["/a%2Fb", "/a/../b", "/%zz"] {
            let bytes = target.as_bytes();
            let path = CanonicalPath::parse(bytes).or_else(|error| CanonicalPath::substitute(bytes, error)).unwrap();
            assert_eq!(Evaluator::new().decide(&policy, &plain.request("GET", &path)).allow, is_verbatim, "{target}");
        }
    }
}

#[test]
fn forecast_follows_foreign_policy() {
    let granted = get("api.test", "/");
    let other = granted.request("DELETE", &path("/"));

    for (rego, input, verdict, hint) in [
        (constant("no_grant", ""), &granted, ForecastVerdict::Deny, "denied by the bundle's Rego"),
        (constant("needs_opaque_grant", ""), &granted, ForecastVerdict::Deny, "denied by the bundle's Rego"),
        (constant("rule", "api"), &other, ForecastVerdict::Allow, "allowed by the bundle's Rego"),
        (constant("rule", "invented"), &other, ForecastVerdict::Deny, "names no rule"),
    ] {
        let now = forecast(&foreign(&data(&[]), &[&rego]).unwrap(), input, &NetworkRecord::default());
        assert!(now.verdict == verdict && now.hint.contains(hint), "{rego}: {now:?}");
    }
}

#[test]
fn bundle_cannot_lose_site_modules() {
    assert!(matches!(foreign(&data(&[DENY_ALL]), &[REGO]), Err(LoadError::MissingSiteModules(1))));

    let nested = module(DENY_ALL).replace("nova.site", "nova.site.more");
    assert!(matches!(foreign(&data(&[]), &[REGO, &nested]), Err(LoadError::SiteModule(_))));

    for package in ["nova.site", r#"nova["site"]"#] {
        let site = module(DENY_ALL).replace("nova.site", package);
        let policy = foreign(&data(&[]), &[&constant("rule", "api"), &site]).unwrap();
        assert!(!explain(&policy, &get("api.test", "/")).decision.allow);
    }
}

#[test]
fn foreign_policy_must_be_deterministic() {
    for call in [r#"rand.intn("a", 2)"#, "time.now_ns()", "print(1)"] {
        let result = foreign(&data(&[]), &[&format!("{} if {call}", constant("rule", "api"))]);
        assert!(matches!(result, Err(LoadError::Function(_))), "{call}: {result:?}");
    }
}

#[test]
fn policy_panic_fails_only_its_call() {
    // regorus panics if the second array is empty.
    let condition = r#"object.subset(["v1"], regex.find_n("v1", input.path, -1))"#;
    let policy = foreign(&data(&[]), &[&format!("{} if {condition}", constant("rule", "api"))]).unwrap();

    let mut evaluator = Evaluator::new();
    assert_eq!(evaluator.decide(&policy, &get("api.test", "/")).reason, DecisionReason::EngineError);
    assert!(evaluator.decide(&policy, &get("api.test", "/v1")).allow);
}

#[test]
fn verify_rejects_unloadable_bundles() {
    let dir = fixture();
    let dir = dir.path();
    let write = |name: &str, text: &str| fs::write(dir.join("src").join(name), text).unwrap();
    let sign = |scope: &str| {
        assert_success(&run_line(dir, &format!("bundle sign src --key key.pem --key-id k1 -o s {scope}")))
    };
    fs::create_dir_all(dir.join("src/nova")).unwrap();

    let vectors = json!([{"input": get("a", "/"), "want": {
        "allow": false, "audit": false, "rule_id": "", "credential": "", "reason": "no_grant",
    }}]);

    // Each step corrects the previous fault.
    for (file, text, reason) in [
        (".manifest", "{}", "no_serial"),
        (".manifest", r#"{"metadata": {"serial": 1, "only": "t/x"}}"#, "for_one_workload"),
        (".manifest", r#"{"metadata": {"serial": 1}}"#, "bad_data"),
        ("data.json", &json!({"nova": data(&[])}).to_string(), "does_not_compile"),
        ("authz.rego", &format!("{REGO}\nopen if not lower(input.peer)"), "differs_from_opa"),
        ("authz.rego", REGO, "self_test_failed"),
    ] {
        write("nova/vectors.json", &vectors.to_string());
        write(file, text);
        sign("--scope n1");
        assert_rejected(&verify(dir, "s", "--scope n1"), reason);
    }

    write("nova/vectors.json", "[]");
    write(".manifest", r#"{"metadata": {"serial": 1, "only": "t/x"}}"#);
    sign("--scope n1");
    assert_success(&verify(dir, "s", "--scope n1 --only x --trust-domain n"));
    assert_rejected(&verify(dir, "s", "--scope n1 --only x --trust-domain other"), "other_trust_domain");

    sign("");
    assert_rejected(&verify(dir, "s", "--only x"), "scope_mismatch");
}
