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
fn flags_relabelled_workload_as_new_peer() {
    let next = edit_workloads("labels: {app: y}", "labels: {app: raw}");
    assert_eq!(kinds(&unchanged(), &next), ["new_tcp_peer", "labels_changed"]);
}

#[test]
fn treats_missing_http_block_as_wildcard() {
    let next = with_rule("{id: new, tenant: t, from: {workload: y}, to: {workload: service-a, port: https}}");
    assert_eq!(kinds(&unchanged(), &next), ["wildcard_path"]);
}

#[test]
fn flags_removed_condition_beside_open_rule() {
    let open = |extra: &str| {
        format!("{{id: open, tenant: t, from: {{workload: x{extra}}}, to: {{workload: service-a, port: https}}}}")
    };
    let narrow = |from: &str| with_rule(&open(from));
    // x-to-a has no condition, but it does not grant opaque TCP.
    assert_eq!(kinds(&narrow(", cidr: 10.64.3.0/24"), &narrow("")), ["wider_range"]);
    let posts = |from: &str| {
        let rule = open(from);
        with_rule(&format!("{}, http: {{methods: [POST], paths: [/a]}}}}", rule.strip_suffix('}').unwrap()))
    };
    assert_eq!(kinds(&posts(", cidr: 10.64.3.0/24"), &posts("")), ["wider_range"]);
}

#[test]
fn flags_lost_credential_on_renamed_audit_rule() {
    let rule = |id: &str, extra: &str| {
        unchanged().without_rule("x-out").with_rule(&format!(
            "{{id: {id}, tenant: t, from: {{workload: x}}, to: {{external: api.example.com, port: 443}}, http: {{methods: [GET], paths: [/status]}}, audit: true{extra}}}"
        ))
    };
    for id in ["x-out", "renamed"] {
        let findings = kinds(&rule("x-out", ", credential: stripe-live"), &rule(id, ""));
        assert_eq!(findings, ["audit_on", "credential_changed"], "{id}");
    }
}

#[test]
fn flags_audit_pair_exposed_by_removed_rule() {
    let exact = external_rule("www.example.org", "http: {methods: [GET], paths: [/a]}, audit: true");
    let wildcard = external_rule("*.example.org", "http: {methods: [GET], paths: [/b]}");
    let (both, one) = (with_rule(&exact).with_rule(&wildcard), with_rule(&exact));
    assert_eq!(kind_names(&risks(&both, &one, Some(""))), ["audit_on"]);
    assert_eq!(kind_names(&risks(&one, &both, Some(""))), ["wildcard_host", "audit_off"]);
    // The reverse case: the exact rule is enforced.
    let exact = external_rule("www.example.org", "http: {methods: [GET], paths: [/a]}");
    let wildcard = external_rule("*.example.org", "http: {methods: [GET], paths: [/b]}, audit: true");
    let (both, one) = (with_rule(&exact).with_rule(&wildcard), with_rule(&wildcard));
    assert_eq!(kind_names(&risks(&both, &one, Some(""))), ["audit_on"]);
}

#[test]
fn flags_reordered_rules_despite_new_ids() {
    let charge = external_rule("api.example.com", "http: {methods: [GET], paths: [/status]}, credential: stripe-live");
    let live = with_rule(&charge);
    let next = unchanged().with_first_rule(&charge.replace("id: r-", "id: q-")).edit("id: x-out,", "id: outside,");
    assert_eq!(kinds(&live, &next), ["rule_order"]);
}

#[test]
fn compares_credentials_of_overlapping_hosts() {
    let charge = external_rule("api.example.com", "http: {methods: [GET], paths: [/v1/x]}, credential: stripe-live");
    let wildcard = |paths: &str| external_rule("*.example.com", &format!("http: {{methods: [GET], paths: [{paths}]}}"));
    let rules = |paths: &str| unchanged().with_first_rule(&charge).with_first_rule(&wildcard(paths));
    // A wildcard rule ranked first wins the request, and so determines the credential.
    assert_eq!(kinds(&rules("/status"), &rules("/status, /v1/x")), ["credential_changed"]);
    assert_eq!(kinds(&rules("/status, /v1/x"), &rules("/status")), ["credential_changed"]);
    assert!(kinds(&rules("/status"), &rules("/status, /other")).is_empty());
    // A host covered by a wildcard gains a credential.
    let live = unchanged().with_first_rule(&wildcard("/status"));
    assert_eq!(kinds(&live, &live.clone().with_first_rule(&charge)), ["credential_changed"]);
    let plain = charge.replace(", credential: stripe-live", "");
    assert!(kinds(&live, &live.clone().with_first_rule(&plain)).is_empty());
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
    assert!(kinds(&live, &live.clone().with_first_rule(&exact("", ""))).is_empty());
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
fn flags_credential_change_via_encoded_slash() {
    let rule = |http: &str, extra: &str| {
        external_rule("api.example.com", &format!("http: {{methods: [GET], paths: ['/s/*']{http}}}{extra}"))
    };
    let slash = ", encoded_slash: true";
    let base = |first: &str, second: &str| {
        let plain = rule(first, "").replace("id: r-", "id: first-");
        unchanged().without_rule("x-out").with_rule(&plain).with_rule(&rule(second, ", credential: stripe-live"))
    };
    // The first rule initially wins every path without an encoded slash, then wins those too.
    assert_eq!(kinds(&base("", slash), &base(slash, slash)), ["credential_changed"]);
    assert!(kinds(&base("", slash), &base("", "")).is_empty());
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
fn flags_mid_segment_prefix_as_unknown() {
    let live =
        edit_data(|nova| nova["egress"]["x"]["exact"]["api.example.com:443"][0]["segs_prefix"] = json!([["*", "b"]]));
    let next = edit_data(|nova| {
        nova["egress"]["x"]["exact"]["api.example.com:443"][0]["segs_prefix"] = json!([["*", "b"]]);
        nova["egress"]["x"]["exact"]["api.example.com:443"][0]["prefix"] = json!(["/a/b"]);
    });
    assert_eq!(kinds(&live, &next), ["unknown_difference"]);
}

#[test]
fn derives_usage_from_pairs_and_allowed_calls() {
    let next = unchanged().without_rule("x-to-raw");
    assert_eq!(kinds(&unchanged(), &next), ["rule_removed"], "without a usage list, every rule counts as used");
    let input =
        r#"{"direction":"egress","phase":"opaque","source":"x","dest_host":"service-a.t.nova","dest_port":5432}"#;
    for (in_use, expect_held) in [
        (String::new(), false),
        ("x -> service-a:raw".to_owned(), true),
        ("x -> service-a:https".to_owned(), false),
        (format!(r#"{{"verdict":"allow","rule":"x-to-raw","input":{input}}}"#), true),
        (format!(r#"{{"verdict":"deny","rule":"","input":{input}}}"#), false),
    ] {
        let findings = risks(&unchanged(), &next, Some(&in_use));
        assert_eq!(!findings.is_empty(), expect_held, "{in_use}: {findings:?}");
        assert!(findings.iter().all(|risk| risk.kind == RiskKind::RuleRemoved), "{findings:?}");
    }
    assert!(InUse::parse("nonsense").is_err());
}

#[test]
fn counts_remote_callers_in_any_trust_domain() {
    let live = edit_workloads("trust_domain: n", "");
    let next = live.clone().without_rule("x-to-a");
    let call = r#"{"verdict":"allow","rule":"x-to-a","input":{"direction":"ingress","phase":"request","target":"service-a","port":"https","peer":"spiffe://prod.example/t/t/w/x","peer_ca":"spiffe","src_ip":"10.64.3.11","method":"GET","path":"/v1/orders"}}"#;
    let findings = risks(&live, &next, Some(call));
    let shown: Vec<_> = findings.iter().map(|risk| (risk.kind, risk.pair.as_str(), risk.rule.as_str())).collect();
    assert_eq!(shown, [(RiskKind::RuleRemoved, "x -> service-a:https", "x-to-a")]);
    // An identity issued by an external CA is not evidence that one of our workloads uses the rule.
    let foreign = call.replace(r#""peer_ca":"spiffe""#, r#""peer_ca":"partner-ca""#);
    assert!(risks(&live, &next, Some(&foreign)).is_empty());
}

#[test]
fn skips_truncated_audit_records() {
    let event = r#"{"verdict":"allow","input":{"direction":"egress","phase":"opaque","source":"x","dest_host":"service-a.t.nova","dest_port":5432}}"#;
    let truncated = &event[..event.len() / 2];
    let log = format!("{event}\n{truncated}\n{event}\n{truncated}");
    assert_eq!(InUse::parse(&log).unwrap().truncated_lines(), 2);
    assert_eq!(kind_names(&risks(&unchanged(), &unchanged().without_rule("x-to-raw"), Some(&log))), ["rule_removed"]);
    assert!(InUse::parse(truncated).is_err(), "a list without a complete record must be rejected");
}

#[test]
fn flags_only_lifted_profile_revocations() {
    let one = edit_data(|nova| nova["revoked_profiles"] = json!(["0a"]));
    let both = edit_data(|nova| nova["revoked_profiles"] = json!(["0a", "0b"]));
    assert!(kinds(&unchanged(), &one).is_empty() && kinds(&one, &both).is_empty());
    assert_eq!(kinds(&both, &one), ["unknown_difference"]);
}

#[test]
fn flags_unknown_members() {
    let mut next = base_data();
    next["surprise"] = json!({"a": 1});
    let result = compare(&load_bundle(&base_data(), REGO, 5), &load_bundle(&next, REGO, 6), None);
    assert!(matches!(result, Err(ReviewError::Load(_))), "the bundle must fail to load");
    // A newer loader might accept these members, so the comparison itself must detect them.
    for (pointer, value) in [
        ("/egress/x/exact/api.example.com:443/0/surprise", json!(true)),
        ("/surprise", json!(1)),
        ("/workloads/x/surprise", json!(1)),
        ("/targets/x/x-out/0/surprise", json!(1)),
    ] {
        let (mut changed, parts): (Value, Vec<&str>) = (base_data(), pointer.rsplitn(2, '/').collect());
        changed.pointer_mut(parts[1]).unwrap()[parts[0]] = value;
        let flatten_data = |data: &Value| {
            let text = json!({"nova": data}).to_string();
            flat::flatten(&nova_bundle::canonical::Json::parse(text.as_bytes()).unwrap())
        };
        let (before, after) = (flatten_data(&base_data()), flatten_data(&changed));
        let mut findings = RiskSet::default();
        compare_data(&before, &after, None, &mut findings);
        let kinds: Vec<_> = findings.into_risks().into_iter().map(|risk| risk.kind).collect();
        assert_eq!(kinds, [RiskKind::UnknownDifference], "{pointer}");
    }
}

#[test]
fn rejects_other_node_and_old_serial() {
    let mut other = base_data();
    other["node"] = json!("node-2");
    let result = compare(&load_bundle(&base_data(), REGO, 5), &load_bundle(&other, REGO, 6), None);
    assert!(matches!(result, Err(ReviewError::NodeMismatch { .. })));
    let result = compare(&load_bundle(&base_data(), REGO, 6), &load_bundle(&base_data(), REGO, 6), None);
    assert!(matches!(result, Err(ReviewError::OlderSerial { .. })));
}
