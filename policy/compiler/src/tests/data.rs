//! What the part of one workload has.

use crate::testing::{CASE_WORKLOADS, data, policy_of};

const RULES: &str = "credentials:
- {name: of-x, form: bearer, hosts: [a.example.com], owner: security}
- {name: of-a, form: bearer, hosts: [b.example.com], owner: security}
rules:
- {id: x-out, tenant: t, from: {workload: x}, to: {external: a.example.com, port: 443}, http: {methods: [GET], paths: ['/**']}, credential: of-x}
- {id: a-out, tenant: t, from: {workload: service-a}, to: {external: b.example.com, port: 443}, http: {methods: [GET], paths: ['/**']}, credential: of-a}
- {id: x-to-a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: ['/**']}}
";

#[test]
fn the_part_of_a_workload_has_its_own_rules_and_credentials_and_nobody_elses() {
    let whole = data(RULES, CASE_WORKLOADS, "node-1").expect("good rules");
    let part = whole.clone().only("service-a");
    assert_eq!(part.workloads.keys().collect::<Vec<_>>(), ["service-a"]);
    assert_eq!(part.egress.keys().collect::<Vec<_>>(), ["service-a"]);
    assert_eq!(part.ingress.get("service-a"), whole.ingress.get("service-a"));
    assert!(part.ingress.keys().chain(part.targets.keys()).all(|workload| workload == "service-a"));
    assert_eq!(part.credentials.keys().collect::<Vec<_>>(), ["of-a"]);
    // A node takes it: its own samples are decided as they say.
    policy_of(&part);
}
