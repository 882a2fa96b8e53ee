//! Dropping a credential whose header or parameter the filter of its rule does not otherwise recognize.

use super::*;

const RULE: &str = "{id: pay, tenant: t, from: {workload: y}, to: {external: api.stripe.com, port: 443}, \
                    http: {paths: [/a]}, app_credentials: deny, credential: stripe-live}";
const CREDENTIAL_KEY: &str = ", credential: stripe-live}";

fn spec(form: &str) -> Spec {
    edit("form: bearer", form).with_rule(RULE)
}

#[test]
fn holds_filter_that_loses_its_name() {
    for form in ["form: header, header: x-account", "form: query, parameter: appid"] {
        let live = spec(form);
        let without_key = live.clone().edit(CREDENTIAL_KEY, "}");
        let without_definition = without_key.clone().edit("- {name: stripe-live", "# ");
        let with_copy = live.clone().with_rule(&RULE.replace("id: pay", "id: copy").replace(CREDENTIAL_KEY, "}"));

        for next in [without_key, with_copy] {
            assert!(kinds(&live, &next).contains(&"filter_relaxed".to_owned()), "{}", next.rules);
        }
        assert!(!ids(&review(&mut live.approved(), &without_definition)).contains(&"pay"));
    }
}

#[test]
fn drops_credential_with_usual_name() {
    let unfiltered = spec("form: header, header: x-account").edit("app_credentials: deny, ", "");
    for live in [spec("form: header, header: x-api-key"), spec("form: query, parameter: access_token"), unfiltered] {
        assert!(kinds(&live, &live.clone().edit(CREDENTIAL_KEY, "}")).is_empty(), "{}", live.rules);
    }
}

#[test]
fn revocation_leaves_other_filters_in_force() {
    let other = RULE.replace("id: pay", "id: other").replace("/a", "/b").replace(CREDENTIAL_KEY, "}");
    let live = spec("form: header, header: x-account").with_rule(&other);
    assert!(kinds(&live, &live.clone().without_rule("pay")).is_empty());
}
