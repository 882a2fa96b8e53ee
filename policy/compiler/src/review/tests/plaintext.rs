//! Changes and rules that would forward the plaintext to which another rule adds TLS.

use super::*;

const HOST: &str = "external: api.stripe.com";
const DOMAIN: &str = "external: '*.stripe.com'";
const ANY_HOST: &str = "external: '*'";
const DECLARATION: &str = "- {name: stripe-live";

fn rule(id: &str, host: &str, port: u16, keys: &str) -> String {
    format!("{{id: {id}, tenant: t, from: {{workload: y}}, to: {{{host}, port: {port}}}, {keys}}}")
}

/// Returns the base with a rule that adds TLS on port 443, and `other`.
fn beside_secure(other: &str) -> Spec {
    with_rule(&rule("secure", HOST, 443, "http: {}, credential: stripe-live")).with_rule(other)
}

fn inactive_ids(review: &Review) -> Vec<&str> {
    review.rules.inactive.iter().map(|rule| rule.entry.id.as_str()).collect()
}

/// Reviews rules that may be invalid, after a restart.
fn review_leniently(gate: &mut Gate, next: &Spec) -> Review {
    *gate = serde_json::from_str(&serde_json::to_string(gate).unwrap()).unwrap();
    review_proposal(gate, &next.lenient_proposal(), &next.table())
}

fn warnings(spec: &Spec) -> Vec<String> {
    let mut rules = spec.proposal().rules.rules;
    rules.retain(|rule| ["secure", "plain"].contains(&rule.entry.id.as_str()));

    let warnings = plaintext_warnings(&rules, &spec.table().tenants);
    warnings.iter().map(|warning| format!("{}: {}", warning.subject, warning.message)).collect()
}

#[test]
fn removal_suspends_only_named_passthrough() {
    for (host, keys, is_suspended) in
        [(HOST, "", true), (HOST, "tls: none", false), (DOMAIN, "", false), (ANY_HOST, "", false)]
    {
        let live = beside_secure(&rule("plain", host, 443, keys));
        let next = live.clone().without_rule("secure");

        let mut gate = live.approved();
        assert_eq!(!ids(&review(&mut gate, &next)).contains(&"plain"), is_suspended, "{host} {keys}");
        assert!(ids(&approve(&mut gate, &next, "plain")).contains(&"plain"));
    }
}

#[test]
fn removal_suspends_range() {
    for keys in ["", "http: {}"] {
        let plain = rule("plain", "cidr: 93.184.216.0/24", 443, keys);
        let live = with_rule(&rule("secure", ANY_HOST, 443, "http: {}")).with_rule(&plain);

        let result = review(&mut live.approved(), &live.clone().without_rule("secure"));
        assert_eq!(held_objects(&result), ["rule/t/plain"], "{keys}");
    }
}

#[test]
fn remaining_tls_rule_spares_passthrough() {
    let live = beside_secure(&rule("plain", HOST, 443, ""));
    let with_domain = live.clone().with_rule(&rule("domain", DOMAIN, 443, "http: {}"));

    assert!(kinds(&live, &live.clone().edit("http: {}, credential", "http: {paths: [/a]}, credential")).is_empty());
    assert!(kinds(&with_domain, &with_domain.clone().without_rule("secure")).is_empty());
}

#[test]
fn revocation_suspends_nothing_until_removal() {
    let live = beside_secure(&rule("plain", HOST, 443, ""));
    let revoked = live.clone().edit(DECLARATION, "# ");
    let mut gate = live.approved();

    // Restoring the credential does not restore its rule.
    for next in [&revoked, &revoked, &live] {
        let result = review_leniently(&mut gate, next);
        assert!(ids(&result).contains(&"plain") && !ids(&result).contains(&"secure"));
        assert_eq!(inactive_ids(&result), ["secure"]);
    }

    let result = review_leniently(&mut gate, &revoked.without_rule("secure"));
    assert_eq!((held_objects(&result), inactive_ids(&result)), (vec!["rule/t/plain"], vec![]));
}

#[test]
fn held_replacement_keeps_rule_inactive() {
    let live = beside_secure(&rule("plain", ANY_HOST, 80, ""));
    let without_key = live.clone().edit("http: {}, credential: stripe-live", "http: {}");

    let mut gate = live.approved();
    for next in [live.edit(DECLARATION, "# "), without_key.clone().edit(DECLARATION, "# ")] {
        assert_eq!(inactive_ids(&review_leniently(&mut gate, &next)), ["secure"]);
    }

    let wider = without_key
        .clone()
        .edit("id: secure, tenant: t, from: {workload: y}", "id: new, tenant: t, from: {workload: '*'}");
    let mut gate = without_key.approved();
    assert_eq!(inactive_ids(&review(&mut gate, &wider)), ["secure"]);
    assert_eq!(inactive_ids(&approve(&mut gate, &wider, "new")), [""; 0]);
}

#[test]
fn tls_none_borrows_no_paths_from_passthrough() {
    let live = beside_secure(&rule("plain", HOST, 443, ""));
    let live = live.with_rule(&rule("health", HOST, 443, "http: {paths: [/health, /ready]}, tls: none"));

    assert_eq!(kinds(&live, &live.clone().edit("/ready", "/pay")), ["tls_changed"]);
    assert!(kinds(&live, &live.clone().edit(", /ready", "")).is_empty());
}

#[test]
fn withdrawn_proposal_suspends_nothing() {
    let proposed = beside_secure(&rule("plain", HOST, 443, ""));
    let live = proposed.clone().without_rule("secure");
    let mut gate = live.approved();

    assert_eq!(inactive_ids(&review(&mut gate, &proposed)), ["secure"]);
    assert_eq!(review(&mut gate, &live).held, []);
}

#[test]
fn unreadable_rule_stays_inactive() {
    let live = beside_secure(&rule("plain", ANY_HOST, 80, ""));
    let next = live.clone().edit(DECLARATION, "# ").edit("http: {}, credential", "htp: {}, credential");

    let mut gate = live.approved();
    for _ in 0..2 {
        assert_eq!(inactive_ids(&review_leniently(&mut gate, &next)), ["secure"]);
    }
}

#[test]
fn holds_more_specific_rule_for_port_80() {
    let without_secure = with_rule(&rule("plain", DOMAIN, 80, "http: {}"));
    let live = without_secure.clone().with_rule(&rule("secure", DOMAIN, 443, "http: {}"));

    let add = |spec: &Spec| spec.clone().with_rule(&rule("named", HOST, 80, "http: {}"));
    let narrow = |spec: &Spec| spec.clone().edit(&format!("{DOMAIN}, port: 80"), &format!("{HOST}, port: 80"));
    for change in [&add as &dyn Fn(&Spec) -> Spec, &narrow] {
        assert_eq!(kinds(&live, &change(&live)), ["tls_changed"]);
        assert!(kinds(&without_secure, &change(&without_secure)).is_empty());
    }
}

#[test]
fn holds_plaintext_under_passthrough() {
    let named = beside_secure(&rule("plain", HOST, 443, "audit: false"));
    let without_tls = |spec: &Spec| spec.clone().edit("audit: false", "http: {}, tls: none");
    assert_eq!(kinds(&named, &without_tls(&named)), ["tls_changed"]);

    let alone = named.without_rule("secure");
    assert!(kinds(&alone, &without_tls(&alone)).is_empty());

    let wildcard = alone.clone().edit(HOST, DOMAIN);
    for next in [without_tls(&wildcard), wildcard.clone().edit("audit: false", "tls: none"), alone] {
        assert_eq!(kinds(&wildcard, &next), ["tls_changed"], "{}", next.rules);
    }
    assert!(kinds(&wildcard.clone().edit("audit: false", "tls: none"), &wildcard).is_empty());
}

#[test]
fn warns_of_each_fallback() {
    let fallback = "rule secure: if this rule is removed or stops selecting a pod, rule plain forwards";
    for (other, expected) in [
        (rule("plain", ANY_HOST, 80, ""), fallback),
        (rule("plain", HOST, 443, ""), fallback),
        (rule("plain", DOMAIN, 443, "tls: none"), "rule secure: rule plain has `tls: none`"),
        (rule("plain", HOST, 80, "http: {}"), "rule plain: rule secure adds TLS for this host on port 443"),
    ] {
        let warnings = warnings(&beside_secure(&other));
        assert!(matches!(&warnings[..], [only] if only.starts_with(expected)), "{other}: {warnings:?}");
    }

    let overridden = with_rule(&rule("secure", DOMAIN, 443, "http: {}")).with_rule(&rule("plain", HOST, 80, ""));
    assert!(warnings(&overridden).concat().contains("keeps calls to its hosts on port 80"));

    let audited = beside_secure(&rule("plain", ANY_HOST, 443, ""));
    let audited = audited.edit_workloads("endpoints:", "tenants: {t: {audit: true}}\nendpoints:");
    assert!(warnings(&audited).concat().contains("the tenant's audit mode forwards"));
}

#[test]
fn warns_of_relabelling_between_disjoint_selectors() {
    let spec = beside_secure(&rule("plain", HOST, 443, ""));
    let spec = spec.edit("workload: y", "labels: {tier: pay}").edit("workload: y", "labels: {tier: other}");
    assert_eq!(warnings(&spec).len(), 1);
}

#[test]
fn accepts_safe_pairs() {
    let intercepted =
        beside_secure(&rule("plain", ANY_HOST, 80, "")).edit("http: {}, cred", "tls: intercept, http: {}, cred");
    let other_caller = beside_secure(&rule("plain", ANY_HOST, 80, "").replace("workload: y", "workload: x"));

    for spec in [beside_secure(&rule("plain", ANY_HOST, 443, "")), intercepted, other_caller] {
        assert_eq!(warnings(&spec), [""; 0], "{}", spec.rules);
    }
}
