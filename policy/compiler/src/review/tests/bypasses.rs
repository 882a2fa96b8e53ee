//! Attempts to bypass the review, both past bugs and likely attacks, and changes that have no effect.

use super::*;

fn external_rule(host: &str, extra: &str) -> String {
    let id: String = host.chars().filter(char::is_ascii_alphanumeric).collect();
    format!("{{id: r-{id}, tenant: t, from: {{workload: x}}, to: {{external: '{host}', port: 443}}, {extra}}}")
}

#[test]
fn ignores_rule_order_and_ids() {
    assert!(kinds(&unchanged(), &unchanged()).is_empty());
    assert!(kinds(&unchanged(), &edit("id: x-out,", "id: x-outside,")).is_empty(), "same grant under a new ID");
    let line = BASE.lines().find(|line| line.contains("x-to-a")).unwrap().trim_start_matches("  - ");
    let reordered = unchanged().without_rule("x-to-a").with_rule(line);
    assert!(kinds(&unchanged(), &reordered).is_empty(), "equivalent rules in a different order");
}

#[test]
fn flags_every_write_method() {
    for method in ["POST", "PUT", "PATCH", "DELETE", "\"*\""] {
        let next =
            edit("methods: [GET], paths: [/v1/orders]", &format!("methods: [GET, {method}], paths: [/v1/orders]"));
        assert_eq!(kinds(&unchanged(), &next), ["new_write_method"], "{method}");
    }
}

#[test]
fn treats_missing_http_block_as_opaque() {
    let next = with_rule("{id: new, tenant: t, from: {workload: y}, to: {workload: service-a, port: https}}");
    assert_eq!(kinds(&unchanged(), &next), ["new_tcp_peer"]);
}

#[test]
fn flags_removed_condition_beside_open_rule() {
    let open = |extra: &str| {
        format!("{{id: open, tenant: t, from: {{workload: x{extra}}}, to: {{workload: service-a, port: https}}}}")
    };
    let narrow = |from: &str| with_rule(&open(from));

    // x-to-a has no condition, but it does not grant opaque TCP.
    assert_eq!(kinds(&narrow(", cidr: 10.64.3.0/24"), &narrow("")), ["http_block_dropped"]);
    let posts = |from: &str| {
        let rule = open(from);
        with_rule(&format!("{}, http: {{methods: [POST], paths: [/a]}}}}", rule.strip_suffix('}').unwrap()))
    };
    assert_eq!(kinds(&posts(", cidr: 10.64.3.0/24"), &posts("")), ["new_write_method"]);
}

#[test]
fn flags_lost_credential_on_renamed_audit_rule() {
    let rule = |id: &str, extra: &str| {
        unchanged().without_rule("x-out").with_rule(&format!(
            "{{id: {id}, tenant: t, from: {{workload: x}}, to: {{external: api.example.com, port: 443}}, http: {{methods: [GET], paths: [/status]}}, audit: true{extra}}}"
        ))
    };
    for (id, expected) in [("x-out", "audit_on"), ("renamed", "new_audit_pair")] {
        let findings = kinds(&rule("x-out", ", credential: stripe-live"), &rule(id, ""));
        assert_eq!(findings, [expected], "{id}");
    }
}

#[test]
fn compares_credentials_of_overlapping_hosts() {
    let charge = external_rule("api.example.com", "http: {methods: [GET], paths: [/v1/x]}, credential: stripe-live");
    let wildcard = |paths: &str| external_rule("*.example.com", &format!("http: {{methods: [GET], paths: [{paths}]}}"));
    let rules = |paths: &str| unchanged().with_first_rule(&charge).with_first_rule(&wildcard(paths));

    // The rule with the credential wins its request, although the wildcard comes first.
    assert_eq!(kinds(&rules("/status"), &rules("/status, /v1/x")), ["new_access"]);
    assert!(kinds(&rules("/status, /v1/x"), &rules("/status")).is_empty());
    assert_eq!(kinds(&rules("/status"), &rules("/status, /other")), ["new_access"]);

    // A host covered by a wildcard gains a credential.
    let live = unchanged().with_first_rule(&wildcard("/status"));
    assert_eq!(kinds(&live, &live.clone().with_first_rule(&charge)), ["credential_changed"]);

    let plain = charge.replace(", credential: stripe-live", "");
    assert_eq!(kinds(&live, &live.clone().with_first_rule(&plain)), ["new_access"]);
}

#[test]
fn compares_targets_of_overlapping_hosts() {
    let live = with_rule(&external_rule("*.example.org", "http: {methods: [GET], paths: [/a]}"));
    let exact = |to: &str, extra: &str| {
        format!(
            "{{id: new, tenant: t, from: {{workload: x}}, to: {{external: www.example.org, port: 443{to}}}, http: {{methods: [GET], paths: [/b]}}{extra}}}"
        )
    };

    for (to, after, expected) in [
        ("", ", tls: none", "tls_changed"),
        (", ca: partner-ca", "", "ca_changed"),
        (", via: corp", "", "route_changed"),
        (", addresses: [10.1.0.0/16]", "", "wider_range"),
    ] {
        assert_eq!(kinds(&live, &live.clone().with_first_rule(&exact(to, after))), [expected], "{to}{after}");
    }

    assert_eq!(kinds(&live, &live.clone().with_first_rule(&exact("", ""))), ["new_access"]);
}

#[test]
fn flags_newly_accepted_encoded_slash() {
    let wildcard = |paths: &str| external_rule("*.example.org", &format!("http: {{methods: [GET], paths: [{paths}]}}"));
    let exact = |paths: &str| external_rule("www.example.org", &format!("http: {{methods: [GET], paths: [{paths}]}}"));
    let slash = |rule: String| rule.replace("]}}", "], encoded_slash: true}}");
    let added = ["encoded_slash_added"];

    // Under a wildcard host that accepts no encoded slash, and above an exact host that does.
    let strict = with_rule(&wildcard("'/**'"));
    assert_eq!(kinds(&strict, &strict.clone().with_rule(&slash(exact("/a%2Fb").replace("www", "w2")))), added);
    assert_eq!(kinds(&strict, &strict.clone().with_first_rule(&slash(exact("'/**'")))), added);

    let below = with_rule(&wildcard("/a")).with_rule(&slash(exact("/b")));
    assert_eq!(kinds(&below, &with_rule(&slash(wildcard("/a"))).with_rule(&slash(exact("/b")))), added);

    // Under a new ID, and next to an opaque TCP rule, which never granted such a request.
    assert_eq!(kinds(&with_rule(&exact("/a")), &with_rule(&slash(exact("/a")).replace("id: r-", "id: q-"))), added);
    let to_a = |extra: &str| {
        format!("{{id: new, tenant: t, from: {{workload: x}}, to: {{workload: service-a, port: https}}{extra}}}")
    };
    let bytes = || with_rule(&to_a("").replace("id: new", "id: bytes"));
    let open = to_a(", http: {methods: [GET], paths: [/b%2Fc], encoded_slash: true}");
    assert_eq!(kinds(&bytes(), &bytes().with_rule(&open)), added);

    // Accepting encoded slashes on some paths does not cover other paths.
    let some = with_rule(&exact("'/a/**'")).with_rule(&slash(exact("'/b/**'")).replace("id: r-", "id: q-"));
    let all = with_rule(&slash(exact("'/a/**'"))).with_rule(&slash(exact("'/b/**'")).replace("id: r-", "id: q-"));
    assert_eq!(kinds(&some, &all), added);

    // Neither a grant already covered by a wider rule or pair nor a narrower grant is a risk.
    let wide = with_rule(&slash(wildcard("'/**'")));
    assert!(kinds(&wide, &with_rule(&slash(wildcard("'/**'"))).with_rule(&slash(exact("/a%2Fb")))).is_empty());
    assert!(kinds(&all, &some).is_empty());
    assert!(kinds(&wide, &strict).is_empty());
}

#[test]
fn flags_private_range_moved_between_rules() {
    let rule = |id: &str, path: &str, extra: &str| {
        format!(
            "{{id: {id}, tenant: t, from: {{workload: x}}, to: {{external: www.example.org, port: 443{extra}}}, http: {{methods: [GET], paths: [{path}]}}}}"
        )
    };

    let range = ", addresses: [10.1.0.0/16]";
    let live = with_rule(&rule("one", "/a", range)).with_rule(&rule("two", "/b", ""));
    let next = with_rule(&rule("one", "/a", "")).with_rule(&rule("two", "/b", range));
    assert_eq!(kinds(&live, &next), ["wider_range"]);
}

#[test]
fn flags_only_lifted_profile_revocations() {
    let one = with_revoked("a");
    let both = with_revoked("ab");
    assert!(kinds(&unchanged(), &one).is_empty() && kinds(&one, &both).is_empty());
    assert_eq!(kinds(&both, &one), ["profile_unrevoked"]);
}

#[test]
fn removing_rule_first_hides_no_widening() {
    for (from, to, expected) in [
        ("[GET], paths: [/status]}", "[DELETE], paths: [/status]}", "new_write_method"),
        ("paths: [/status]}", "paths: [/other]}, tls: none", "tls_changed"),
        ("api.example.com, port: 443", "api.example.com, port: 443, via: corp", "route_changed"),
    ] {
        let mut gate = unchanged().approved();
        assert!(review(&mut gate, &unchanged().without_rule("x-out")).held.is_empty());
        assert_eq!(kind_names(&review(&mut gate, &edit(from, to).edit("id: x-out", "id: new"))), [expected]);
    }
}

#[test]
fn flags_credential_combined_with_approved_wildcard() {
    let plain = |paths: &str| external_rule("api.stripe.com", &format!("http: {{methods: [GET], paths: [{paths}]}}"));
    let charge = |paths: &str| plain(paths).replace("id: r-", "id: q-").replace("]}}", "]}, credential: stripe-live}");
    let rules = |paths: &str| with_rule(&plain("'/b/**'")).with_rule(&charge(paths));
    assert_eq!(kinds(&rules("/a"), &rules("/a, '/b/**'")), ["credential_changed"]);
    assert_eq!(kinds(&rules("/a"), &rules("/a, /b/c")), ["credential_changed"]);
}

#[test]
fn adding_http_block_narrows() {
    let live = with_rule(&external_rule("www.example.org", "audit: false"));
    assert!(kinds(&live, &live.clone().edit("audit: false", "http: {}")).is_empty());
}
