//! Tests that each object is held, kept or revoked by itself.

use std::fmt::Write;

use super::*;
use crate::review::transition::MAX_RETIRED_PER_TENANT;

const CHARGE: &str = "{id: charge, tenant: t, from: {workload: x}, to: {external: api.stripe.com, port: 443}, http: {methods: [POST], paths: [/c]}, credential: stripe-live}";

#[test]
fn held_rule_holds_only_itself() {
    let next = edit("[/v1/orders]", "['/**']").without_rule("lb").with_rule(CHARGE);
    let mut gate = edit("[/status]", "[/status, /b]").approved();
    let result = review(&mut gate, &next);
    assert_eq!(held_objects(&result), ["rule/t/charge", "rule/t/x-to-a"]);
    assert_eq!(ids(&result), ["x-to-a", "x-to-raw", "x-to-far", "x-out", "partner", "by-label"]);
    assert!(in_force(&result, "x-to-a").unwrap().entry.prefix.is_empty());
    assert!(!in_force(&result, "x-out").unwrap().entry.exact.contains_key("/b"));
    assert_eq!(held_objects(&approve(&mut gate, &next, "charge")), ["rule/t/x-to-a"]);
}

#[test]
fn holds_rule_for_absent_workload() {
    for from in ["workload: absent", "labels: {app: absent}"] {
        let next = with_rule(&CHARGE.replace("workload: x", from)).without_workloads();
        assert_eq!(kinds(&unchanged(), &next), ["new_external_credential", "new_write_method"]);
    }
}

#[test]
fn keeps_last_form_of_invalid_objects() {
    let live = with_revoked("a");
    let expected = review(&mut live.approved(), &live);
    for (from, to) in
        [("[/v1/orders]", "[oops]"), ("form: bearer", "form: oops"), ("one.pem", "[]"), ("\nrules:", "\n[")]
    {
        let proposal = live.clone().edit(from, to).lenient_proposal();
        assert!(!proposal.report.is_empty(), "{to}");
        let result = review_proposal(&mut live.approved(), &proposal, &live.table());
        assert_eq!((ids(&result), result.changed, result.held.len()), (ids(&expected), false, 0), "{to}");
        assert_eq!((result.rules.credentials.len(), result.rules.external_cas.len()), (2, 1), "{to}");
    }
}

#[test]
fn rule_does_not_get_held_definition() {
    let live = with_rule(CHARGE);
    let second = CHARGE.replace("id: charge", "id: second").replace("api.stripe.com", "new.test");
    let next = live.clone().edit("api.stripe.com]", "api.stripe.com, new.test]").with_rule(&second);
    let mut gate = live.approved();
    let result = approve(&mut gate, &next, "rule/");
    assert_eq!(held_objects(&result), ["credential/stripe-live", "rule/t/second"]);
    assert_eq!(result.held[1].waits_for.as_deref(), Some("credential/stripe-live"));
    assert_eq!(result.rules.credentials, live.proposal().rules.credentials);
    assert!(in_force(&result, "charge").is_some() && in_force(&result, "second").is_none());
    assert!(approve(&mut gate, &next, "").held.is_empty());
}

#[test]
fn removing_credential_revokes_its_rules() {
    let live = with_rule(CHARGE);
    let mut gate = live.approved();
    let next = live.clone().edit("name: stripe-live", "name: renamed");
    assert!(in_force(&review_proposal(&mut gate, &next.lenient_proposal(), &next.table()), "charge").is_none());
    assert_eq!(held_objects(&review(&mut gate, &live)), ["rule/t/charge"]);
}

#[test]
fn held_unrevocation_does_not_block_revocation() {
    let mut gate = with_revoked("a").approved();
    let result = review(&mut gate, &with_revoked("b"));
    assert_eq!((held_objects(&result), result.rules.revoked_profiles.len()), (vec!["revoked_profiles"], 2));
    assert_eq!(approve(&mut gate, &with_revoked("b"), "").rules.revoked_profiles, ["b".repeat(64)].into());
}

#[test]
fn approved_rule_serves_any_call_it_matches() {
    let proxied = CHARGE.replace("id: charge", "id: proxied").replace("443", "443, via: corp");
    let live = with_rule(&proxied).with_rule(CHARGE);

    for next in [with_rule(CHARGE), with_rule(CHARGE).with_rule(&proxied)] {
        let result = review(&mut live.approved(), &next);
        assert_eq!(result.held, []);
        assert_eq!(result.rules.rules, next.proposal().rules.rules);
    }
}

#[test]
fn removal_leaves_audit_rule_in_force() {
    let audit = "{id: audit, tenant: t, from: {labels: {app: q}}, to: {workload: far, port: https}, http: {paths: [/a]}, audit: true}";
    let mut gate = with_rule(audit).approved();
    let next = with_rule(audit).without_rule("x-to-far");
    let result = review(&mut gate, &next);
    assert_eq!(result.held, []);
    assert!(in_force(&result, "x-to-far").is_none() && in_force(&result, "audit").unwrap().entry.audit);
}

#[test]
fn reads_stored_state() {
    let source = r#"{"rules":[{"from":{"workload":"x"},"id":"r","tenant":"t","to":{"port":"raw","workload":"a"}}]}"#;
    let stored = serde_json::json!({
        "id": "i", "counter": 3, "pending": {}, "definitions": {}, "revoked_profiles": [], "retired": [],
        "rules": [{"file": "r.yaml", "source": source}], "ports": {"t/a/raw": [["mtls", "tcp"]]},
    });
    let gate: Gate = serde_json::from_value(stored.clone()).unwrap();
    assert_eq!(serde_json::to_value(gate).unwrap(), stored);
}

/// Uses enough rules for the overlap index, and for quadratic behaviour to be noticed.
#[test]
fn reviews_many_rules_with_bounded_memory() {
    let spec = |prefix: &str, count: usize| {
        let mut rules = String::new();
        for n in 0..count {
            let sides = format!("from: {{labels: {{env: prod, name: n{n}}}}}, to: {{workload: a, port: web}}");
            writeln!(rules, "- {{id: {prefix}{n}, tenant: t, {sides}, http: {{methods: [GET], paths: ['/**']}}}}")
                .unwrap();
        }
        Spec { rules, ..unchanged() }
    };

    let mut gate = spec("old", 3_000).approved();
    let table = unchanged().table();
    let renamed = review_proposal(&mut gate, &spec("new", 3_000).edit("[GET]", "[PUT]").proposal(), &table);
    assert_eq!((held_objects(&renamed), renamed.rules.rules.len()), (vec!["rule/t/new0"], 2_999));
    assert_eq!(review_proposal(&mut gate, &spec("new", 2).proposal(), &table).rules.rules.len(), 1);
    assert_eq!(gate.retired.len(), MAX_RETIRED_PER_TENANT);
}
