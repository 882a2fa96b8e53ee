//! Tests for creating and verifying bundle approvals.

use super::*;

struct RiskyChange {
    live: Vec<u8>,
    next: Vec<u8>,
    author: Signer,
}

impl RiskyChange {
    fn new() -> Self {
        let author = signer("author");
        let mut next = base_data();
        next["egress"]["x"]["exact"]["api.example.com:443"][0]["credential"] = json!("stripe-live");
        Self { live: pack_bundle(&base_data(), REGO, 5, &author), next: pack_bundle(&next, REGO, 6, &author), author }
    }

    fn comparison(&self) -> Comparison {
        let open = |bytes: &[u8]| dangerous_unverified(bytes).unwrap();
        compare(&open(&self.live), &open(&self.next), None).unwrap()
    }
}

#[test]
fn rejects_self_approval() {
    let change = RiskyChange::new();
    let comparison = change.comparison();
    assert!(comparison.needs_approval());
    for id in ["author", "alias"] {
        let result = approve(&comparison, &change.next, &change.author.key, id);
        assert!(matches!(result, Err(ApprovalError::SelfApproval(_))), "{id}: {result:?}");
    }
    // Also rejected: another key under the author's ID, and the author's key listed under another ID.
    let other = signer("other");
    assert!(matches!(approve(&comparison, &change.next, &other.key, "author"), Err(ApprovalError::SelfApproval(_))));
    let approval = approve(&comparison, &change.next, &other.key, "other").unwrap();
    let public: BTreeMap<String, Value> = serde_json::from_str(&change.author.keys.to_json()).unwrap();
    let relabeled = VerifyKeys::from_json(&json!({"other": public["author"]}).to_string()).unwrap();
    assert!(matches!(check(&approval, &comparison, &change.next, &relabeled), Err(ApprovalError::SelfApproval(_))));
}

#[test]
fn binds_approval_to_one_change() {
    let change = RiskyChange::new();
    let (comparison, other) = (change.comparison(), signer("other"));
    let approval = approve(&comparison, &change.next, &other.key, "other").unwrap();
    assert_eq!(check(&approval, &comparison, &change.next, &other.keys).unwrap(), "other");

    let reason = |approval: &Approval, comparison: &Comparison, keys: &VerifyKeys| {
        check(approval, comparison, &change.next, keys).map_err(|error| error.reason())
    };
    let mut moved = comparison.clone();
    moved.live.serial = 7;
    assert_eq!(reason(&approval, &moved, &other.keys), Err("stale"));
    let mut replaced = comparison.clone();
    replaced.next.sha256 = "00".to_owned();
    assert_eq!(reason(&approval, &replaced, &other.keys), Err("other_bundle"));
    let mut riskier = comparison.clone();
    riskier.risks[0].after.push('!');
    assert_eq!(reason(&approval, &riskier, &other.keys), Err("other_risks"));
    assert_eq!(reason(&approval, &comparison, &signer("unknown").keys), Err("unknown_approver"));
    assert_eq!(reason(&approval, &comparison, &signer("other").keys), Err("bad_signature"));
    // Editing the unsigned fields to match does not help.
    let edited = Approval { live_serial: 7, ..approval.clone() };
    assert_eq!(reason(&edited, &moved, &other.keys), Err("bad_signature"));
    for jws in ["", "..", "e30..AAAA", "a.b.c"] {
        let malformed = Approval { jws: jws.to_owned(), ..approval.clone() };
        assert_eq!(reason(&malformed, &comparison, &other.keys), Err("bad_form"), "{jws}");
    }
    let mut risk_free = comparison.clone();
    risk_free.risks.clear();
    assert!(matches!(approve(&risk_free, &change.next, &other.key, "other"), Err(ApprovalError::NotNeeded)));
}
