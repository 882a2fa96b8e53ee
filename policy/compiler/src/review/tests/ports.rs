//! Tests for changes to the workload table.

use super::*;
use crate::review::ports::MAX_ABSENT_PORTS;

const OPEN: &str = "{id: open, tenant: t, from: {workload: y}, to: {labels: {app: a}, port: https}}";
const DORMANT: &str =
    "{id: dormant, tenant: t, from: {workload: y}, to: {workload: service-a, port: https}, grpc: {services: [o.O]}}";

fn change_https(spec: Spec, kind: &str) -> Spec {
    spec.edit_workloads("8080, mode: mtls, protocol: http", &format!("8080, {kind}"))
}

fn excluded(review: &Review) -> Vec<&str> {
    let rules = review.rules.rules.iter().filter(|rule| !rule.excluded_ports.is_empty());
    rules.map(|rule| rule.entry.id.as_str()).collect()
}

#[test]
fn keeps_widened_rule_off_changed_port() {
    let live = with_rule(OPEN).with_rule(DORMANT);
    for (kind, rule) in [("mode: mtls, protocol: tcp", "open"), ("mode: mtls, protocol: grpc", "dormant")] {
        let mut gate = live.approved();
        let next = change_https(live.clone(), kind);
        let result = review(&mut gate, &next);
        assert_eq!((held_objects(&result), excluded(&result)), (vec!["port/t/service-a/https"], vec![rule]));
        let result = approve(&mut gate, &next, "");
        assert!(result.held.is_empty() && excluded(&result).is_empty());
    }
}

#[test]
fn holds_plaintext_on_former_tls_port() {
    let next = with_rule("{id: range, tenant: t, from: {cidr: 10.0.0.0/8}, to: {workload: service-a, port: https}}");
    let mut gate = change_https(next.clone(), "mode: tls, protocol: http").approved();

    assert!(excluded(&review(&mut gate, &next)).contains(&"range"));
}

#[test]
fn scaling_to_zero_hides_no_port_change() {
    let live = with_rule(OPEN);
    let mut gate = live.approved();
    let renamed = live.edit("id: open", "id: renamed");
    assert!(review(&mut gate, &renamed.clone().without_workloads()).held.is_empty());
    assert_eq!(excluded(&review(&mut gate, &change_https(renamed, "mode: mtls, protocol: tcp"))), ["renamed"]);
}

#[test]
fn placement_and_labels_need_no_approval() {
    for next in [
        edit_workloads("labels: {app: y}", "labels: {app: raw}"),
        edit_workloads("pod_uid: pod-x", "node: node-2, pod_uid: pod-x"),
        edit_workloads("10.64.3.21", "10.64.4.22"),
        edit_workloads("workload_id: y", "workload_id: far"),
        unchanged().without_workloads(),
    ] {
        assert!(kinds(&unchanged(), &next).is_empty() && kinds(&next, &unchanged()).is_empty());
    }
}

#[test]
fn bounds_remembered_ports() {
    let mut gate = with_rule(OPEN).approved();
    let kinds = gate.ports["t/service-a/https"].clone();
    gate.ports.extend((0..=MAX_ABSENT_PORTS).map(|number| (format!("t/gone-{number}/https"), kinds.clone())));
    let _ = review(&mut gate, &with_rule(OPEN).without_workloads());
    assert_eq!(Vec::from_iter(gate.ports.keys()), ["t/service-a/health", "t/service-a/https", "t/service-a/raw"]);
}

#[test]
fn only_more_port_numbers_need_approval() {
    let listing = |numbers: &str| edit("port: https}", &format!("port: https, port_numbers: [{numbers}]}}"));
    let live = listing("443");

    for wider in [listing("443, 9000"), unchanged()] {
        assert_eq!(kinds(&live, &wider), ["port_changed"]);
        assert!(kinds(&wider, &live).is_empty());
    }
}

#[test]
fn only_more_aliases_need_approval() {
    let aliased = edit("port: https}", "port: https, aliases: [service-a, db]}");
    assert!(!kinds(&unchanged(), &aliased).is_empty());
    assert!(kinds(&aliased, &unchanged()).is_empty());
}
