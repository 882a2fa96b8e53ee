//! Changes to the `tenants` of the workload table.

use super::*;
use crate::testing::host;

const CEILING: &str =
    "ceilings: [{name: c, allow: [{external: '*.example.com', ports: [443]}], deny: [{cidr: 10.1.0.0/16}]}]";

fn with_settings(settings: &str) -> Spec {
    edit_workloads("endpoints:", &format!("tenants: {{t: {{{settings}}}}}\nendpoints:"))
}

fn permits(review: &Review, name: &str) -> bool {
    review.tenants["t"].ceilings.iter().all(|ceiling| ceiling.permits("t", &host(name), Some(443)))
}

#[test]
fn holds_audit_mode_until_approved() {
    let mut gate = unchanged().approved();
    let next = with_settings("audit: true");

    let held = review(&mut gate, &next);
    assert_eq!(held_objects(&held), ["tenant/t"]);
    assert!(!held.tenants["t"].audit);
    assert!(approve(&mut gate, &next, "tenant/t").tenants["t"].audit);

    assert!(review(&mut gate, &unchanged()).held.is_empty());
    assert_eq!(kind_names(&review(&mut gate, &next)), ["audit_on"]);
}

#[test]
fn holds_only_wider_ceilings() {
    let live = with_settings(CEILING);
    for wider in [
        unchanged(),
        live.clone().edit_workloads("*.example.com", "*"),
        live.clone().edit_workloads("[443]", "[80, 443]"),
        live.clone().edit_workloads(", ports: [443]", ""),
        live.clone().edit_workloads("/16", "/24"),
        live.clone().edit_workloads("/16", "/16, ports: [22]"),
    ] {
        assert_eq!(kinds(&live, &wider), ["ceiling_lifted"], "{}", wider.workloads);
        assert!(kinds(&wider, &live).is_empty(), "{}", wider.workloads);
    }

    assert!(kinds(&live, &live.clone().edit_workloads("name: c", "name: d")).is_empty());
    assert_eq!(kinds(&live, &live.clone().edit_workloads("{t:", "{typo:")), ["ceiling_lifted"]);
}

#[test]
fn held_change_still_restricts() {
    let next = with_settings("ceilings: [{name: c, deny: [{external: bad.example.com}]}]");
    let review = review(&mut with_settings(CEILING).approved(), &next);

    assert!(permits(&review, "api.example.com"));
    assert!(!permits(&review, "bad.example.com"));
    assert!(!permits(&review, "example.org"));
}

#[test]
fn correction_needs_no_approval() {
    let live = with_settings(CEILING);
    let mut gate = live.approved();

    let (broken, _) = nova_model::parse_all("", &live.workloads.replace("cidr", "cdir"), "n");
    assert!(!permits(&review_proposal(&mut gate, &live.proposal(), &broken), "api.example.com"));
    assert!(review(&mut gate, &live).held.is_empty());
}
