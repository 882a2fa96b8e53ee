//! Tests that one file or tenant cannot block, take over or stall the objects of another.

use super::*;

const KEY: &str = "credentials: [{name: k, tenant: t, form: bearer, hosts: [k.test], owner: o}]\n";
const PAY: &str = "rules: [{id: pay, tenant: t, from: {workload: x}, to: {external: k.test, port: 443}, http: {methods: [GET], paths: [/a]}, credential: k}]";
const STUBS: &str = "credentials: [{name: k}]\nexternal_cas: [{name: ca}]\nrules: [{id: pay, tenant: t}]";

fn propose(gate: &Gate, files: &[(&str, &str)]) -> Proposal {
    let load = |name: &str| {
        let first = include_str!("../../../tests/data/partner-ca.pem");
        let second = include_str!("second-ca.pem");
        Ok(if name == "one.pem" { first } else { second }.into())
    };
    let sources: Vec<_> = files.iter().map(|(file, text)| SourceText { file, text }).collect();
    rules::parse_update(&sources, Default::default(), &gate.approved(), false, &load)
}

fn approved(files: &[(&str, &str)]) -> Gate {
    let mut gate = Gate::new("test");
    let proposal = propose(&gate, files);
    assert!(proposal.report.is_empty(), "{}", proposal.report);
    _ = gate.review(&proposal, &unchanged().table(), Approvals::NotRequired);
    gate
}

fn update(gate: &mut Gate, files: &[(&str, &str)]) -> Review {
    let proposal = propose(gate, files);
    review_proposal(gate, &proposal, &unchanged().table())
}

fn cas(entries: &[(&str, &str)]) -> String {
    let entries = entries.iter().map(|(name, file)| format!("{{name: {name}, pem_file: {file}.pem}}"));
    format!("external_cas: [{}]\nrules: []", risk::join(entries))
}

#[test]
fn stub_in_other_file_does_not_block_removal() {
    let mut gate = approved(&[("v", &format!("{KEY}{PAY}")), ("w", &cas(&[("ca", "one")]))]);
    assert_eq!(update(&mut gate, &[("a", STUBS), ("v", "[]")]).rules, RuleSet::default());
}

#[test]
fn approved_file_keeps_its_names() {
    let own = format!("{KEY}{PAY}");
    let thief = KEY.replace("tenant: t", "tenant: e") + "rules: []";
    let mut gate = approved(&[("v", &own)]);
    for text in [&own, "[", &own.replace("bearer", "oops")] {
        let result = update(&mut gate, &[("a", &thief), ("v", text)]);
        assert_eq!((ids(&result), result.changed), (vec!["pay"], false), "{text}");
    }

    assert!(ids(&update(&mut gate, &[("a", &thief), ("v", PAY)])).is_empty());
}

#[test]
fn objects_move_between_files() {
    let own = format!("{KEY}{PAY}");
    let mut gate = approved(&[("v", &own)]);
    let result = update(&mut gate, &[("a", STUBS), ("v", "[]"), ("w", &own)]);
    assert_eq!((ids(&result), result.held.len()), (vec!["pay"], 0));
    assert!(gate.approved().values().all(|form| form.file == "w"));
}

#[test]
fn second_name_for_ca_is_invalid() {
    let own = cas(&[("ca", "one")]);
    let copy = cas(&[("copy", "one")]);
    let invalid = |gate: &Gate| risk::join(propose(gate, &[("a", &copy), ("v", &own)]).invalid.into_keys());
    assert_eq!(invalid(&Gate::new("test")), "external_ca/ca");
    assert_eq!(invalid(&approved(&[("v", &own)])), "external_ca/copy");
}

#[test]
fn ca_waits_for_certificate_of_held_ca() {
    let mut gate = approved(&[("v", &cas(&[("ca", "one")]))]);
    let proposal = propose(&gate, &[("v", &cas(&[("a", "one"), ("ca", "two")]))]);
    let accepted = Accepted::Only(["external_ca/a".to_owned()].into());
    let held = definitions::step(&mut gate.definitions, &[], &proposal, &accepted);
    assert_eq!((held.len(), risk::join(gate.approved().keys())), (2, "external_ca/ca".to_owned()));
}

#[test]
fn review_limit_holds_only_its_tenant() {
    let rule = |tenant: &str, id: &str, extra: &str| {
        let pair = "from: {workload: x}, to: {external: k.test, port: 443}";
        format!("- {{id: {id}, tenant: {tenant}, {pair}, http: {{methods: [GET], paths: [/{id}]}}{extra}}}\n")
    };

    let many = |tag: &str| (0..550).map(|index| rule("t", &format!("{tag}{index}"), "")).collect::<String>();
    let kept = rule("t", "kept", "");
    let mut gate = approved(&[("a", &(many("a") + &kept)), ("v", &rule("v", "old", ""))]);
    let renamed = rule("v", "new", "").replace("/new", "/old");
    let result = update(&mut gate, &[("a", &(many("b").replace("/b", "/a") + &kept)), ("v", &renamed)]);
    assert_eq!(ids(&result), ["kept", "new"], "{:?}", result.held.last());

    // Only the limit can hold these renames.
    assert_eq!(result.held.len(), 550);
    assert_eq!(kind_names(&result), ["review_limit"]);

    let mut gate = approved(&[("a", &many("a").replace("[GET]", "[GET, HEAD]"))]);
    assert_eq!(kind_names(&update(&mut gate, &[("a", &many("a"))])), ["review_limit"]);
}

#[test]
fn caps_accumulated_revocations() {
    let mut gate = Gate::new("test");
    gate.revoked_profiles = (1..rules::MAX_REVOKED_PROFILES).map(|index| format!("{index:064}")).collect();
    let next = with_revoked("ab");
    let result = review_proposal(&mut gate, &next.proposal(), &next.table());
    assert_eq!(result.rules.revoked_profiles.len(), rules::MAX_REVOKED_PROFILES);
    assert!(held_objects(&result).contains(&"revoked_profiles/excess"));

    let result = gate.review(&next.proposal(), &next.table(), Approvals::NotRequired);
    assert_eq!((result.rules.revoked_profiles.len(), result.held.len()), (2, 0));
}
