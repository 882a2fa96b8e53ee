//! Fixtures for reviewing two sets of rules that differ in one respect.

use nova_bundle::{KeyPair, VerifyKeys};

use super::*;
use crate::rules::{SourceText, parse_sources};
use crate::testing::Signer;

mod additive;
mod approval;
mod bypasses;
mod custom_names;
mod identity;
mod isolation;
mod objects;
mod plaintext;
mod ports;
mod properties;
mod risk_kinds;
mod tenants;
mod wider_rules;

const WORKLOADS: &str = "
trust_domain: n
endpoints:
  - {workload_id: x, tenant: t, labels: {app: x}, pod_uid: pod-x, workload_ip: 10.64.3.11}
  - {workload_id: y, tenant: t, labels: {app: y}, pod_uid: pod-y, workload_ip: 10.64.3.12}
  - workload_id: service-a
    tenant: t
    labels: {app: a}
    pod_uid: pod-a
    workload_ip: 10.64.3.21
    ports:
      - {name: https, port: 443, target_port: 8080, mode: mtls, protocol: http}
      - {name: raw, port: 5432, mode: mtls, protocol: tcp}
      - {name: health, port: 8081, mode: tls, protocol: http}
      - {name: spare, port: 9000, mode: mtls, protocol: tcp}
";

/// Rules common to both sides. The workload `far` and the label `app: raw` are not in the table.
const BASE: &str = "
external_cas: [{name: partner-ca, pem_file: one.pem}]
credentials:
  - {name: stripe-live, tenant: t, form: bearer, hosts: [api.example.com, api.stripe.com], owner: security}
  - {name: stripe-test, tenant: t, form: bearer, hosts: [api.example.com], owner: security}
rules:
  - {id: x-to-a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: [/v1/orders]}}
  - {id: x-to-raw, tenant: t, from: {workload: x}, to: {workload: service-a, port: raw}}
  - {id: x-to-far, tenant: t, from: {workload: x}, to: {workload: far, port: https}, http: {methods: [GET], paths: [/f]}}
  - {id: x-out, tenant: t, from: {workload: x}, to: {external: api.example.com, port: 443}, http: {methods: [GET], paths: [/status]}}
  - {id: lb, tenant: t, from: {cidr: 10.64.0.0/16}, to: {workload: service-a, port: health}, http: {methods: [GET], paths: [/healthz]}}
  - {id: partner, tenant: t, from: {external_ca: partner-ca, uri: \"spiffe://partner/a/*\"}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: [/p]}}
  - {id: by-label, tenant: t, from: {labels: {app: raw}}, to: {workload: service-a, port: raw}}
";

/// A rules file and a workload table.
#[derive(Clone, Debug)]
struct Spec {
    rules: String,
    workloads: String,
}

fn unchanged() -> Spec {
    Spec { rules: BASE.to_owned(), workloads: WORKLOADS.to_owned() }
}

/// Returns the base with one substring of the rules replaced.
fn edit(from: &str, to: &str) -> Spec {
    unchanged().edit(from, to)
}

/// Returns the base with `rule` appended.
fn with_rule(rule: &str) -> Spec {
    unchanged().with_rule(rule)
}

/// Returns the base with one substring of the workloads replaced.
fn edit_workloads(from: &str, to: &str) -> Spec {
    unchanged().edit_workloads(from, to)
}

fn with_revoked(digits: &str) -> Spec {
    let hashes = risk::join(digits.chars().map(|digit| format!("'{}'", digit.to_string().repeat(64))));
    edit("\nrules:", &format!("\nrevoked_profiles: [{hashes}]\nrules:"))
}

impl Spec {
    fn edit(mut self, from: &str, to: &str) -> Self {
        assert!(self.rules.contains(from), "{from:?} is not in the rules");
        self.rules = self.rules.replacen(from, to, 1);
        self
    }

    fn edit_workloads(mut self, from: &str, to: &str) -> Self {
        assert!(self.workloads.contains(from), "{from:?} is not in the workloads");
        self.workloads = self.workloads.replacen(from, to, 1);
        self
    }

    fn without_workloads(self) -> Self {
        Self { workloads: "endpoints: []".to_owned(), ..self }
    }

    fn with_rule(mut self, rule: &str) -> Self {
        self.rules = format!("{}  - {rule}\n", self.rules);
        self
    }

    /// Prepends `rule`.
    fn with_first_rule(self, rule: &str) -> Self {
        self.edit("\nrules:\n", &format!("\nrules:\n  - {rule}\n"))
    }

    fn without_rule(mut self, rule: &str) -> Self {
        let id = format!("{{id: {rule},");
        let before = self.rules.lines().count();
        self.rules = self.rules.lines().filter(|line| !line.contains(&id)).collect::<Vec<_>>().join("\n") + "\n";
        assert_eq!(self.rules.lines().count() + 1, before, "{rule}");
        self
    }

    /// Parses the rules. The CA file `one.pem` has one certificate, and `two.pem` has a second.
    fn lenient_proposal(&self) -> Proposal {
        let load = |name: &str| {
            let first = include_str!("../../../tests/data/partner-ca.pem");
            let second = include_str!("second-ca.pem");
            Ok([first, if name == "two.pem" { second } else { "" }].concat().into_bytes())
        };
        parse_sources(&[SourceText { file: "rules.yaml", text: &self.rules }], false, &load)
    }

    fn proposal(&self) -> Proposal {
        let proposal = self.lenient_proposal();
        assert!(proposal.report.is_empty(), "invalid fixture:\n{}", proposal.report);
        proposal
    }

    fn table(&self) -> Table {
        nova_model::parse("endpoints.yaml", &self.workloads).unwrap()
    }

    /// Returns a gate in which everything in this spec is approved.
    fn approved(&self) -> Gate {
        let mut gate = Gate::new("test");
        assert!(gate.review(&self.proposal(), &self.table(), Approvals::NotRequired).held.is_empty());
        gate
    }
}

fn signer(id: &'static str) -> Signer {
    Signer::new(id, &KeyPair::es256().unwrap())
}

/// Reviews without any approval.
fn review_proposal(gate: &mut Gate, proposal: &Proposal, table: &Table) -> Review {
    let keys = VerifyKeys::default();
    gate.review(
        proposal,
        table,
        Approvals::Signed { approvals: &[], approvers: &keys, signer: BundleSigner::Keys(&keys) },
    )
}

/// Reviews without any approval, and checks that a restart from the stored state gives the same result.
fn review(gate: &mut Gate, next: &Spec) -> Review {
    let proposal = next.proposal();
    let table = next.table();
    let result = review_proposal(gate, &proposal, &table);
    let mut restarted: Gate = serde_json::from_str(&serde_json::to_string(gate).unwrap()).unwrap();
    let again = review_proposal(&mut restarted, &proposal, &table);
    assert_eq!((again.changed, &again.held, ids(&again)), (false, &result.held, ids(&result)));
    result
}

/// Approves the held changes of `next` whose object contains `filter`.
fn approve(gate: &mut Gate, next: &Spec, filter: &str) -> Review {
    let boss = signer("boss");
    let author = signer("author");
    let held = review(gate, next).held;
    let selected = held.iter().filter(|held| held.object.contains(filter));
    let approvals: Vec<_> = selected.map(|held| held.approve(&boss.key, boss.id).unwrap()).collect();
    let signer = BundleSigner::Key(&author.key);

    gate.review(
        &next.proposal(),
        &next.table(),
        Approvals::Signed { approvals: &approvals, approvers: &boss.keys, signer },
    )
}

/// Returns the kinds of risk that hold `next` when `live` is approved.
fn kinds(live: &Spec, next: &Spec) -> Vec<String> {
    kind_names(&review(&mut live.approved(), next))
}

fn kind_names(review: &Review) -> Vec<String> {
    assert!(review.held.iter().all(|held| !held.risks.is_empty() || held.waits_for.is_some()), "{:?}", review.held);
    let kinds: BTreeSet<_> = review.held.iter().flat_map(|held| &held.risks).map(|risk| risk.kind).collect();
    kinds.iter().map(ToString::to_string).collect()
}

fn held_objects(review: &Review) -> Vec<&str> {
    review.held.iter().map(|held| held.object.as_str()).collect()
}

/// Returns the IDs of the rules in force.
fn ids(review: &Review) -> Vec<&str> {
    review.rules.rules.iter().map(|rule| rule.entry.id.as_str()).collect()
}

fn in_force<'r>(review: &'r Review, id: &str) -> Option<&'r rules::Rule> {
    review.rules.rules.iter().find(|rule| rule.entry.id == id).map(|rule| &**rule)
}
