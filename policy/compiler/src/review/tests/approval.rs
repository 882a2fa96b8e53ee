//! Tests for creating and verifying approvals.

use serde_json::json;

use super::*;

fn deleting() -> Spec {
    edit("methods: [GET], paths: [/v1/orders]", "methods: [GET, DELETE], paths: [/v1/orders]")
}

fn review_with(
    gate: &mut Gate,
    next: &Spec,
    approval: &Approval,
    keys: &VerifyKeys,
    signer: BundleSigner<'_>,
) -> Review {
    let approvals = Approvals::Signed { approvals: std::slice::from_ref(approval), approvers: keys, signer };
    gate.review(&next.proposal(), &next.table(), approvals)
}

/// Returns a gate that holds `next`, and an approval of the first held change.
fn pending(next: &Spec, approver: &Signer) -> (Gate, Approval) {
    let mut gate = unchanged().approved();
    let approval = review(&mut gate, next).held[0].approve(&approver.key, approver.id).unwrap();
    (gate, approval)
}

/// Returns the reason why `approval` is refused, or `None` if it takes effect.
fn refusal(gate: &mut Gate, next: &Spec, approval: &Approval, keys: &VerifyKeys) -> Option<String> {
    let result = review_with(gate, next, approval, keys, BundleSigner::Key(&signer("author").key));
    assert_eq!(result.approved.is_empty(), !result.held.is_empty());
    result.held.first().map(|held| held.refused.clone().unwrap())
}

#[test]
fn rejects_self_approval() {
    let author = signer("author");
    let (mut gate, _) = pending(&deleting(), &author);
    let public: serde_json::Value = serde_json::from_str(&author.keys.to_json()).unwrap();
    for id in ["author", "alias"] {
        let approval = review(&mut gate, &deleting()).held[0].approve(&author.key, id).unwrap();
        let approvers = VerifyKeys::from_json(&json!({id: public["author"]}).to_string()).unwrap();
        for signer in [BundleSigner::Key(&author.key), BundleSigner::Keys(&author.keys)] {
            let result = review_with(&mut gate, &deleting(), &approval, &approvers, signer);
            assert!(result.held[0].refused.as_ref().unwrap().contains("signs bundles"), "{id}");
        }
    }
}

#[test]
fn binds_approval_to_one_change() {
    let boss = signer("boss");
    let (gate, approval) = pending(&deleting(), &boss);
    let assert_refused = |next: &Spec, approval: &Approval, keys: &VerifyKeys, expected: &str| {
        let reason = refusal(&mut gate.clone(), next, approval, keys).unwrap();
        assert!(reason.contains(expected), "{reason}");
    };

    let other = deleting().edit("[/v1/orders]", "[/v1/users]");
    assert_refused(&other, &approval, &boss.keys, "different or an earlier change");
    assert_refused(&deleting(), &approval, &signer("unknown").keys, "not in the keys file");
    assert_refused(&deleting(), &approval, &signer("boss").keys, "is invalid");

    // Editing the unsigned fields to match does not help.
    let edited = Approval { jws: approval.jws.clone(), ..pending(&other, &boss).1 };
    assert_refused(&other, &edited, &boss.keys, "is invalid");

    for jws in ["", "..", "e30..AAAA", "a.b.c"] {
        assert_refused(&deleting(), &Approval { jws: jws.to_owned(), ..approval.clone() }, &boss.keys, "malformed");
    }

    // Neither does showing the approver anything other than the real change.
    let held = review(&mut gate.clone(), &deleting()).held.remove(0);
    for shown in [Held { risks: Vec::new(), ..held.clone() }, Held { before: None, ..held }] {
        assert_refused(&deleting(), &shown.approve(&boss.key, boss.id).unwrap(), &boss.keys, "different or an earlier");
    }
}

#[test]
fn approval_survives_unrelated_changes() {
    let boss = signer("boss");
    let (mut gate, approval) = pending(&deleting(), &boss);
    let udp = "{id: udp, tenant: t, from: {workload: y}, to: {external: a.test, port: 9, protocol: udp}}";
    assert_eq!(review(&mut gate, &deleting().with_first_rule(udp)).held.len(), 2);
    assert_eq!(refusal(&mut gate, &deleting().without_rule("lb").without_workloads(), &approval, &boss.keys), None);
}

#[test]
fn approval_cannot_reinstate_revoked_grant() {
    let boss = signer("boss");
    let (mut gate, approval) = pending(&deleting(), &boss);
    assert_eq!(refusal(&mut gate, &deleting(), &approval, &boss.keys), None);
    assert!(review(&mut gate, &unchanged()).held.is_empty());
    assert!(refusal(&mut gate, &deleting(), &approval, &boss.keys).is_some());
    let mut replaced = Gate { id: "other".to_owned(), ..unchanged().approved() };
    assert!(refusal(&mut replaced, &deleting(), &approval, &boss.keys).is_some(), "the state was lost");
}

#[test]
fn approval_covers_credential_definition() {
    let boss = signer("boss");
    let next = edit("paths: [/status]}", "paths: [/status]}, credential: stripe-live");
    let (mut gate, approval) = pending(&next, &boss);
    assert!(refusal(&mut gate, &next.edit("form: bearer", "form: basic"), &approval, &boss.keys).is_some());
}
