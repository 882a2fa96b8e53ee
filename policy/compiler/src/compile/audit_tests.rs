//! Checks that audit mode never overrides an enforcing rule, for every combination of rules on one pair.

use nova_engine::decision::DecisionReason;
use nova_engine::engine::Evaluator;
use nova_engine::input::Input;
use nova_engine::path::CanonicalPath;
use nova_model::host::Host;

use crate::testing::{CASE_WORKLOADS, policy};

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
fn allows_mismatch_only_if_all_rules_audit() {
    let host = Host::parse("api.example.com").unwrap();
    let unmatched = Input::egress_request("x", &host, 443, "GET", &CanonicalPath::parse(b"/a").unwrap());
    let mut evaluator = Evaluator::new();
    for mask in 1..1 << RULE_VARIANTS.len() {
        let policy = policy(&rules(mask), CASE_WORKLOADS, "node-1");
        let audit_only =
            RULE_VARIANTS.iter().enumerate().all(|(index, (_, audit_only))| mask >> index & 1 == 0 || *audit_only);
        let got = evaluator.decide(&policy, &unmatched);
        assert_eq!((got.allow, got.would_deny), (audit_only, audit_only), "{}", rules(mask));
        let want = if audit_only { DecisionReason::WouldDeny } else { DecisionReason::L7Mismatch };
        assert_eq!(got.reason, want);
        assert!(got.credential.is_empty());
        let opaque = evaluator.decide(&policy, &unmatched.opaque());
        assert_eq!(
            (opaque.allow, opaque.reason),
            (false, DecisionReason::NeedsOpaqueGrant),
            "audit mode must not apply to opaque streams"
        );
        let unknown_host = Host::parse("other.example.com").unwrap();
        let no_rule = evaluator
            .decide(&policy, &Input::egress_request("x", &unknown_host, 443, "GET", &CanonicalPath::asterisk()));
        assert_eq!(
            (no_rule.allow, no_rule.reason),
            (false, DecisionReason::NoGrant),
            "audit mode must not apply without a rule"
        );
    }
}

#[test]
fn allows_matching_audit_rule() {
    let rules = "- {id: a, tenant: t, from: {workload: x}, to: {external: api.example.com, port: 443}, audit: true}\n";
    let policy = policy(rules, CASE_WORKLOADS, "node-1");
    let host = Host::parse("api.example.com").unwrap();
    let got = Evaluator::new().decide(&policy, &Input::egress_opaque("x", &host, 443));
    assert_eq!((got.allow, got.would_deny, got.reason), (true, false, DecisionReason::Rule));
}

#[test]
fn denies_escaped_slash_without_opt_in() {
    let rule = |id: &str, extra: &str| {
        format!(
            "- {{id: {id}, tenant: t, from: {{workload: x}}, to: {{external: api.example.com, port: 443}}, http: {{paths: [/b]{extra}}}, audit: true}}\n"
        )
    };
    let host = Host::parse("api.example.com").unwrap();
    let path = CanonicalPath::parse(b"/a%2Fb").unwrap();
    let decide = |rules: &[String]| {
        let policy = policy(&rules.concat(), CASE_WORKLOADS, "node-1");
        let got = Evaluator::new().decide(&policy, &Input::egress_request("x", &host, 443, "GET", &path));
        (got.allow, got.reason)
    };
    let (strict, lenient) = (rule("closed", ""), rule("open", ", encoded_slash: true"));
    assert_eq!(decide(std::slice::from_ref(&strict)), (false, DecisionReason::EscapedSlash));
    assert_eq!(decide(&[strict, lenient]), (true, DecisionReason::WouldDeny));
}
