//! Revoking a credential whose header or parameter the filters do not otherwise recognize.

use super::*;

const CUSTOM: &str = "form: header, header: x-account";
const INJECTING: &str = "{id: injecting, tenant: t, from: {workload: y}, to: {external: api.stripe.com, port: 443}, \
                         http: {paths: [/a]}, credential: stripe-live}";
const FILTERING: &str = "{id: filtering, tenant: t, from: {workload: y}, to: {external: api.stripe.com, port: 443}, \
                         http: {paths: [/b]}, app_credentials: deny}";

fn spec(form: &str, filtering: &str) -> Spec {
    edit("form: bearer", form).with_rule(INJECTING).with_rule(filtering)
}

fn revoke(live: &Spec) -> Review {
    review(&mut live.approved(), &live.clone().without_rule("injecting"))
}

#[test]
fn suspends_weakened_filter() {
    for form in [CUSTOM, "form: query, parameter: appid", "form: placeholder, header: [x-api-key, x-account]"] {
        let live = spec(form, FILTERING);
        let without_rule = live.clone().without_rule("injecting");
        let without_definition = without_rule.clone().edit("- {name: stripe-live", "# ");

        for next in [without_rule, without_definition] {
            let mut gate = live.approved();
            let result = review(&mut gate, &next);
            assert_eq!(ids(&result), ids(&review(&mut unchanged().approved(), &unchanged())), "{form}");
            assert_eq!(kind_names(&result), ["new_write_method", "filter_relaxed"]);

            assert!(ids(&approve(&mut gate, &next, "")).contains(&"filtering"));
        }
    }
}

#[test]
fn finds_filters_of_other_pairs() {
    for filtering in [
        FILTERING.replace("443", "8443"),
        FILTERING.replace("stripe", "example"),
        FILTERING.replace("workload: y", "labels: {app: y}"),
        FILTERING.replace("api.stripe.com", "'*.stripe.com'").replace("deny", "remove"),
    ] {
        assert_eq!(held_objects(&revoke(&spec(CUSTOM, &filtering))), ["rule/t/filtering"], "{filtering}");
    }
}

#[test]
fn suspends_filter_of_removed_host() {
    let live = spec(CUSTOM, &FILTERING.replace("stripe", "example"));
    let next = live.clone().edit("[api.example.com, api.stripe.com]", "[api.stripe.com]");
    assert_eq!(held_objects(&review(&mut live.approved(), &next)), ["rule/t/filtering"]);
}

#[test]
fn keeps_unaffected_filters() {
    for live in [
        spec("form: header, header: x-api-key", FILTERING),
        spec("form: query, parameter: access_token", FILTERING),
        spec(CUSTOM, &FILTERING.replace("workload: y", "workload: x")),
        spec(CUSTOM, &FILTERING.replace("api.stripe", "www.stripe")),
        spec(CUSTOM, &FILTERING.replace("deny", "allow")),
        spec(CUSTOM, &FILTERING.replace("deny", "deny, credential: stripe-live")),
    ] {
        assert_eq!(revoke(&live).held, [], "{}", live.rules);
    }
}

#[test]
fn approved_rename_keeps_filters() {
    let live = spec(CUSTOM, FILTERING);
    let next = live.clone().edit("x-account", "x-customer");
    assert_eq!(approve(&mut live.approved(), &next, "credential").held, []);
}

#[test]
fn review_limit_spares_no_filter() {
    let mut live = spec(CUSTOM, FILTERING);
    for index in 0..450 {
        let pair = "tenant: t, from: {workload: x}, to: {external: k.test, port: 443}";
        live = live.with_rule(&format!("{{id: r{index}, {pair}, http: {{methods: [GET, HEAD], paths: [/{index}]}}}}"));
    }

    let mut next = live.clone().without_rule("injecting");
    next.rules = next.rules.replace("[GET, HEAD]", "[GET]");

    let result = review_proposal(&mut live.approved(), &next.proposal(), &next.table());
    assert_eq!(kind_names(&result), ["review_limit"]);
    assert!(!ids(&result).contains(&"filtering"));
}
