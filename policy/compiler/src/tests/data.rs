//! Tests for restricting node data to one workload.

use crate::testing::{CASE_WORKLOADS, data, load_policy};

const RULES: &str = "credentials:
- {name: of-x, form: bearer, hosts: [a.example.com], owner: security}
- {name: of-a, form: bearer, hosts: [b.example.com], owner: security}
rules:
- {id: x-out, tenant: t, from: {workload: x}, to: {external: a.example.com, port: 443}, http: {methods: [GET], paths: ['/**']}, credential: of-x}
- {id: a-out, tenant: t, from: {workload: service-a}, to: {external: b.example.com, port: 443}, http: {methods: [GET], paths: ['/**']}, credential: of-a}
- {id: x-to-a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: ['/**']}}
";

#[test]
fn restricts_data_to_one_workload() {
    let full = data(RULES, CASE_WORKLOADS, "node-1").unwrap();
    let restricted = full.clone().restrict_to("service-a");
    assert_eq!(restricted.workloads.keys().collect::<Vec<_>>(), ["service-a"]);
    assert_eq!(restricted.egress.keys().collect::<Vec<_>>(), ["service-a"]);
    assert_eq!(restricted.ingress.get("service-a"), full.ingress.get("service-a"));
    assert!(restricted.ingress.keys().chain(restricted.targets.keys()).all(|workload| workload == "service-a"));
    assert_eq!(restricted.credentials.keys().collect::<Vec<_>>(), ["of-a"]);
    // The restricted data must still pass its self-test.
    load_policy(&restricted);
}
