//! Checks the audit mode of single rules, for every combination of rules on one pair.

use nova_engine::decision::DecisionReason;
use nova_engine::engine::Evaluator;
use nova_engine::input::Input;
use nova_engine::path::CanonicalPath;

use crate::testing::{CASE_WORKLOADS, host, path, policy};

/// Rule variants that all fail to match the test request, each with whether it is audit-only.
const RULE_VARIANTS: [(&str, bool); 5] = [
    ("http: {methods: [PUT]}, audit: true", true),
    ("http: {paths: [/b]}, audit: true", true),
    ("http: {methods: [PUT]}", false),
    ("http: {methods: [PUT]}, audit: true, credential: k", false),
    ("http: {methods: [PUT]}, credential: k", false),
];

fn rules(mask: usize) -> String {
    let mut text = "credentials: [{name: k, form: bearer, hosts: [api.example.com], owner: o}]\nrules:\n".to_owned();
    for (index, (kind, _)) in RULE_VARIANTS.iter().enumerate().filter(|(index, _)| mask >> index & 1 == 1) {
        text += &format!(
            "- {{id: r{index}, tenant: t, from: {{workload: x}}, to: {{external: api.example.com, port: 443}}, {kind}}}\n"
        );
    }
    text
}

#[test]
fn allows_mismatch_if_any_rule_audits() {
    let unmatched = Input::egress_request("x", &host("api.example.com"), 443, "GET", &path("/a"));
    let other_host = Input::egress_request("x", &host("other.example.com"), 443, "GET", &CanonicalPath::asterisk());
    let mut evaluator = Evaluator::new();
    for mask in 1..1 << RULE_VARIANTS.len() {
        let policy = policy(&rules(mask), CASE_WORKLOADS, "node-1");
        let audit_only =
            RULE_VARIANTS.iter().enumerate().any(|(index, (_, audit_only))| mask >> index & 1 == 1 && *audit_only);
        let decision = evaluator.decide(&policy, &unmatched);
        assert_eq!((decision.allow, decision.would_deny), (audit_only, audit_only), "{}", rules(mask));

        let expected = if audit_only { DecisionReason::WouldDeny } else { DecisionReason::L7Mismatch };
        assert_eq!(decision.reason, expected);
        assert!(decision.credential.is_empty());

        // Audit mode applies neither to opaque streams nor to pairs without a rule.
        let opaque = evaluator.decide(&policy, &unmatched.opaque());
        assert_eq!((opaque.allow, opaque.reason), (false, DecisionReason::NeedsOpaqueGrant));

        let no_rule = evaluator.decide(&policy, &other_host);
        assert_eq!((no_rule.allow, no_rule.reason), (false, DecisionReason::NoGrant));
    }
}

#[test]
fn allows_matching_audit_rule() {
    let rules = "- {id: a, tenant: t, from: {workload: x}, to: {external: api.example.com, port: 443}, audit: true}\n";
    let policy = policy(rules, CASE_WORKLOADS, "node-1");
    let decision = Evaluator::new().decide(&policy, &Input::egress_opaque("x", &host("api.example.com"), 443));
    assert_eq!((decision.allow, decision.would_deny, decision.reason), (true, false, DecisionReason::Rule));
}

#[test]
fn denies_escaped_slash_without_opt_in() {
    let rule = |id: &str, extra: &str| {
        format!(
            "- {{id: {id}, tenant: t, from: {{workload: x}}, to: {{external: api.example.com, port: 443}}, http: {{paths: [/b]{extra}}}, audit: true}}\n"
        )
    };

    let input = Input::egress_request("x", &host("api.example.com"), 443, "GET", &path("/a%2Fb"));
    let decide = |rules: &[String]| {
        let policy = policy(&rules.concat(), CASE_WORKLOADS, "node-1");
        let decision = Evaluator::new().decide(&policy, &input);
        (decision.allow, decision.reason)
    };

    let strict = rule("closed", "");
    let lenient = rule("open", ", encoded_slash: true");
    assert_eq!(decide(std::slice::from_ref(&strict)), (false, DecisionReason::EscapedSlash));

    // The option of an enforcing rule does not extend to the requests that another one audits.
    let enforcing = lenient.replace("audit: true", "audit: false");
    assert_eq!(decide(&[strict.clone(), enforcing]), (false, DecisionReason::L7Mismatch));
    assert_eq!(decide(&[strict, lenient]), (true, DecisionReason::WouldDeny));
}
