//! A narrow rule beside a wider one.

use super::*;

const HOST: &str = "to: {external: api.stripe.com, port: 443}";
const DOMAIN: &str = "to: {external: '*.stripe.com', port: 443}";
const ANY_HOST: &str = "to: {external: '*', port: 443}";
const TOOLS: &str = "http: {paths: [/mcp]}, mcp: {tools: [read]}";

/// Returns the base with further rules of the workload `y`, which are called `r0`, `r1` and so on.
fn with_rules(rules: &[&str]) -> Spec {
    let mut spec = unchanged();
    for (index, rule) in rules.iter().enumerate() {
        spec = spec.with_rule(&format!("{{id: r{index}, tenant: t, from: {{workload: y}}, {rule}}}"));
    }
    spec
}

fn warnings(rules: &[&str]) -> Vec<String> {
    let limits = ineffective_limits(&with_rules(rules).proposal().rules.rules);
    limits.iter().map(|limit| limit.describe(&limit.narrow.entry.id, &limit.wider.entry.id)).collect()
}

#[test]
fn revocation_leaves_wider_rule_in_force() {
    let narrow = format!("{HOST}, {TOOLS}, tls: intercept, credential: stripe-live, app_credentials: deny");
    for wider in [DOMAIN, ANY_HOST] {
        assert!(kinds(&with_rules(&[wider, &narrow]), &with_rules(&[wider])).is_empty(), "{wider}");
    }
}

#[test]
fn wildcard_covers_no_settings() {
    let inspected = format!("{HOST}, http: {{paths: [/v1]}}");
    let subdomain = DOMAIN.replace("*.", "*.api.");
    assert!(kinds(&with_rules(&[DOMAIN]), &with_rules(&[DOMAIN, &subdomain])).is_empty());

    for (wider, narrow) in [
        (ANY_HOST.to_owned(), HOST.to_owned()),
        (DOMAIN.to_owned(), HOST.to_owned()),
        (DOMAIN.to_owned(), inspected.clone()),
        (DOMAIN.to_owned(), format!("{inspected}, tls: none")),
        (DOMAIN.to_owned(), inspected.replace("443", "443, ca: partner-ca")),
        (format!("{DOMAIN}, http: {{}}"), format!("{inspected}, credential: stripe-live")),
        [DOMAIN, HOST].map(|to| to.replace("443", "443, via: corp")).into(),
        [DOMAIN, HOST].map(|to| to.replace("443", "443, addresses: [10.0.0.0/8]")).into(),
    ] {
        let review = review(&mut with_rules(&[&wider]).approved(), &with_rules(&[&wider, &narrow]));
        assert_eq!(held_objects(&review), ["rule/t/r1"], "{narrow}");
    }
}

#[test]
fn holds_credential_for_more_tools() {
    let live = with_rules(&[HOST, &format!("{HOST}, {TOOLS}, credential: stripe-live")]);
    for next in [live.clone().edit("[read]", "[read, delete]"), live.clone().edit(", mcp: {tools: [read]}", "")] {
        assert_eq!(held_objects(&review(&mut live.approved(), &next)), ["rule/t/r1"]);
    }
}

#[test]
fn holds_unfiltered_copy() {
    let other_path = format!("{HOST}, http: {{paths: [/other]}}");
    let unfiltered = format!("{HOST}, http: {{paths: [/v1]}}");

    for filter in ["app_credentials: deny", "get_body: deny"] {
        let filtered = format!("{unfiltered}, {filter}");
        let live = with_rules(&[&other_path, &filtered]);
        assert_eq!(kinds(&live, &with_rules(&[&other_path, &filtered, &unfiltered])), ["filter_relaxed"]);
    }
}

#[test]
fn reports_ineffective_limits() {
    let all_paths = format!("{HOST}, http: {{}}");
    for limit in ["http: {methods: [POST]}", "http: {paths: [/v1]}", "http: {}, app_credentials: deny", TOOLS] {
        let narrow = format!("{HOST}, {limit}, credential: stripe-live");
        for wider in [&all_paths, HOST, DOMAIN, ANY_HOST] {
            let warning = warnings(&[&narrow, wider]).concat();
            assert!(warning.starts_with("r1 allows calls that r0 excludes"), "{limit} beside {wider}");
            assert!(warning.ends_with("so r0 limits only its credential"), "{warning}");
        }

        let warning = warnings(&[&narrow, HOST, &format!("{all_paths}, credential: stripe-live")]).concat();
        assert!(warning.starts_with("r2 ") && warning.contains("does not even limit its credential"), "{warning}");
    }
}

#[test]
fn reports_limit_beside_audit_rule() {
    let narrow = format!("{HOST}, http: {{paths: [/v1]}}");
    let auditing = format!("{HOST}, http: {{paths: [/v2]}}, audit: true");
    assert!(warnings(&[&narrow, &auditing]).concat().starts_with("r1 allows calls that r0 excludes"));
}

#[test]
fn holds_ca_under_passthrough() {
    let intercepted = HOST.replace("443}", "443, ca: partner-ca}, http: {}, tls: intercept");
    assert_eq!(kinds(&with_rules(&[HOST]), &with_rules(&[&intercepted])), ["ca_changed"]);
}

#[test]
fn accepts_rules_that_add_up() {
    let tools = format!("{HOST}, {TOOLS}");
    for other in [
        tools.replace("read", "write"),
        format!("{HOST}, http: {{paths: [/token]}}"),
        HOST.replace("api", "www"),
        ANY_HOST.replace("443", "22"),
    ] {
        assert!(warnings(&[&tools, &other]).is_empty(), "{other}");
    }

    // The wildcard's limits still apply to its other hosts.
    assert!(warnings(&[&format!("{DOMAIN}, http: {{methods: [GET]}}"), HOST]).is_empty());
    assert!(warnings(&[&format!("{HOST}, http: {{}}, credential: stripe-live"), ANY_HOST]).is_empty());
}
