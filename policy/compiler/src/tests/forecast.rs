//! Hints and forecasts for calls that the policy's verdict alone does not explain.

use nova_engine::engine::Policy;
use nova_engine::explain::ForecastVerdict::{Allow, Deny, Unknown};
use nova_engine::explain::{Explanation, explain, forecast};
use nova_engine::input::Input;
use nova_engine::query::Query;
use serde_json::json;

use crate::testing::policy;

const RULES: &str = "
credentials: [{name: key, form: placeholder, header: [authorization, x-api-key], hosts: [api.test], owner: o}]
rules:
- {id: docs, tenant: t, from: {workload: x}, to: {external: docs.test, port: 443}, http: {paths: [/guide]}}
- {id: chat, tenant: t, from: {workload: x}, to: {external: api.test, port: 443, addresses: [10.1.0.0/16]},
   http: {paths: [/chat]}, tls: intercept, credential: key}
- {id: models, tenant: t, from: {workload: x}, to: {external: api.test, port: 443},
   http: {paths: [/models]}, tls: intercept}
- {id: open, tenant: t, from: {workload: x}, to: {external: open.test, port: 443}}
- {id: plain, tenant: t, from: {workload: x}, to: {external: '*.plain.test', port: 80}}
- {id: pay, tenant: t, from: {workload: x}, to: {external: a.plain.test, port: 443}, http: {paths: [/pay]}}
- {id: ssh, tenant: t, from: {workload: x}, to: {external: '*.git.test', port: 22}}
";

fn load() -> Policy {
    policy(RULES, "endpoints: [{workload_id: x, tenant: t, pod_uid: p, workload_ip: 10.0.0.1}]", "n")
}

fn input(policy: &Policy, call: &str) -> Input {
    format!("x -> {call}").parse::<Query>().expect(call).inputs(policy, &|_| Vec::new()).expect(call).remove(0)
}

#[test]
fn explains_urls_and_hints_at_narrow_fix() {
    let policy = load();
    for (call, is_allowed, expected) in [
        ("https://docs.test/guide", false, "set `tls: intercept`"),
        ("http://docs.test/guide?page=2#top", true, "the app must call http://"),
        ("http://a.plain.test/other", false, "go to port 443, and not to rule plain"),
        ("a.git.test:22", true, "rule ssh carries only the app's own TLS"),
        ("POST https://open.test:443", true, ""),
        ("https://open.test:8443/", false, "no rule"),
        ("PUT https://api.test/files", false, "repeat that rule's `credential: key`, `addresses: [10.1.0.0/16]`"),
        ("https://api.test/models", true, "rule models lacks `credential: key`, `addresses: [10.1.0.0/16]`"),
    ] {
        let Explanation { decision, hint, .. } = explain(&policy, &input(&policy, call));
        assert!(decision.allow == is_allowed && hint.contains(expected), "{call}: {decision:?} {hint}");
    }
}

#[test]
fn forecast_allows_only_calls_that_would_work() {
    let policy = load();
    for (call, reason, detail, verdict, hint) in [
        ("open.test opaque", "no_grant", "", Allow, ""),
        ("docs.test opaque", "no_grant", "", Deny, "`tls: intercept`"),
        ("docs.test", "needs_opaque_grant", "", Deny, "`tls: intercept`"),
        ("api.test", "needs_opaque_grant", "", Unknown, "decided separately"),
        ("api.test GET /chat", "address_forbidden", "private", Allow, ""),
        ("api.test GET /models", "address_forbidden", "private", Deny, "`addresses: [10.1.2.3/32]`"),
        ("api.test GET /chat", "address_forbidden", "own_address", Deny, "no rule can allow"),
        ("api.test GET /models", "credential_not_granted", "placeholder", Deny, "injects no credential"),
        ("api.test GET /chat", "credential_not_granted", "placeholder", Unknown, "only in the `header`"),
        ("open.test opaque", "sni_mismatch", "no_name", Deny, "`sni: optional`"),
        ("open.test opaque", "resolve_failed", "dns_timeout", Unknown, "dns_timeout"),
        ("api.test opaque", "resolve_failed", "dns_timeout", Unknown, "dns_timeout"),
        ("api.test", "client_rejected_ca", "", Unknown, "client_rejected_ca"),
    ] {
        let record = json!({"verdict": "deny", "reason": reason, "detail": detail, "dest_addr": "10.1.2.3:443"});
        let record = serde_json::from_value(record).unwrap();
        let now = forecast(&policy, &input(&policy, call), &record);
        assert!(now.verdict == verdict && now.hint.contains(hint), "{call} after {reason}: {now:?}");
    }
}

#[test]
fn app_tls_needs_tcp_port() {
    let rules = "rules: [{id: db, tenant: t, from: {workload: x}, to: {workload: db, port: main}}]";
    let record = serde_json::from_value(json!({"verdict": "deny", "reason": "app_tls_to_workload"})).unwrap();
    let url: Query = "x -> https://db.t.nova:8443/".parse().unwrap();

    for (protocol, verdict) in [("tcp", Allow), ("http", Deny)] {
        let endpoints = format!(
            "endpoints:
- {{workload_id: x, tenant: t, pod_uid: p, workload_ip: 10.0.0.1}}
- {{workload_id: db, tenant: t, pod_uid: q, workload_ip: 10.0.0.2,
   ports: [{{name: main, port: 8443, mode: mtls, protocol: {protocol}}}]}}"
        );
        let policy = policy(rules, &endpoints, "n");

        assert_eq!(forecast(&policy, &input(&policy, "db:8443 opaque"), &record).verdict, verdict);
        assert_eq!(url.inputs(&policy, &|_| Vec::new()).is_ok(), verdict == Allow);
    }
}
