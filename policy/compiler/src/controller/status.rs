//! The status that a reconciliation reports.

use std::collections::{BTreeMap, BTreeSet};

use nova_daemon::report::{Diagnostic, DiagnosticCode};
use serde::{Serialize, Serializer};

use super::ledger::BundleId;
use crate::compile::CompiledTenants;
use crate::review::{Held, Review};
use crate::rules::{ObjectId, Proposal, RuleSet, match_rules, unmatched};

/// The status of all objects and bundles.
#[derive(Debug, Default, Serialize)]
pub struct Status {
    /// The objects that are declared or in force, except for those that are active and have no problems.
    #[serde(skip)]
    pub objects: BTreeMap<ObjectId, ObjectStatus>,
    /// The changes that wait for approval.
    pub held: Vec<Held>,
    /// The changes that were approved since the previous status, each with the approver's key ID.
    #[serde(skip)]
    pub approved: Vec<(String, String)>,
    /// Errors that belong to no object, such as a file that does not parse.
    pub problems: Vec<Diagnostic>,
    /// The reason why a bundle could not be published, by bundle. Its previous version stays in place.
    ///
    /// A bundle that was published without a tenant's rules is listed as `BUNDLE for tenant TENANT`.
    pub failed: BTreeMap<String, String>,
}

/// The status of every object that is declared or in force. Those that need attention are serialized first.
pub(super) struct AllObjects<'a> {
    pub(super) status: &'a Status,
    pub(super) proposal: &'a Proposal,
}

/// The status of one object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ObjectStatus {
    /// The state of its current declaration.
    pub state: ObjectState,
    /// Whether it is in force: as declared if it is active, and otherwise in its last approved form.
    pub in_force: bool,
    /// Its errors, and its mismatches with the workload table.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Diagnostic>,
}

/// The state of an object's declaration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectState {
    /// It is valid and approved.
    Active,
    /// Its change or removal waits for approval.
    Held,
    /// It has errors, or its file cannot be read.
    #[default]
    Invalid,
}

impl Status {
    pub(super) fn new(proposal: &Proposal, review: &Review, compiled: &CompiledTenants) -> Self {
        let mut objects = compare_objects(&proposal.rules, &review.rules);
        let usual = |id: &ObjectId| {
            if proposal.objects.contains_key(id) { ObjectStatus::ACTIVE } else { ObjectStatus::default() }
        };

        for (id, report) in &proposal.invalid {
            objects.entry(id.clone()).or_insert_with_key(usual).problems.clone_from(&report.problems);
        }

        for id in review.held.iter().filter_map(|held| held.object.parse().ok()) {
            objects.entry(id).or_insert_with_key(usual).state = ObjectState::Held;
        }

        for (rule, problem) in compiled.problems() {
            objects.entry(rule.object_id()).or_insert_with_key(usual).problems.push(problem.clone());
        }

        let attributed: BTreeSet<_> = proposal.invalid.values().flat_map(|report| &report.problems).collect();
        let problems = proposal.report.problems.iter().filter(|problem| !attributed.contains(problem));
        let held = review.held.clone();
        Self { objects, held, approved: Vec::new(), problems: problems.cloned().collect(), failed: BTreeMap::new() }
    }

    /// Returns the number of invalid objects.
    pub fn invalid_count(&self) -> usize {
        self.objects.values().filter(|object| object.state == ObjectState::Invalid).count()
    }

    /// Records that a bundle omits the rules of `tenant`.
    pub(super) fn exclude(&mut self, id: &BundleId, tenant: &str, reason: &str) {
        let message = format!("the tenant's rules are left out, so its calls on this node are denied: {reason}");
        self.failed.insert(format!("{id} for tenant {tenant}"), message);
    }

    /// Returns the number of valid rules that do not fit the workload table, for example because of an unknown port.
    pub fn warning_count(&self) -> usize {
        let valid = self.objects.values().filter(|object| object.state != ObjectState::Invalid);
        valid.filter(|object| !object.problems.is_empty()).count()
    }

    /// Returns the number of rules that grant nothing because they exceed a limit of their tenant.
    pub fn over_limit_count(&self) -> usize {
        let is_over_limit = |problem: &Diagnostic| problem.code == Some(DiagnosticCode::LimitExceeded);
        self.objects.values().filter(|object| object.problems.iter().any(is_over_limit)).count()
    }
}

impl ObjectStatus {
    const ACTIVE: Self = Self { state: ObjectState::Active, in_force: true, problems: Vec::new() };
}

/// Returns the objects that are in only one of the two sets.
fn compare_objects(proposed: &RuleSet, in_force: &RuleSet) -> BTreeMap<ObjectId, ObjectStatus> {
    let proposed_definitions = definitions(proposed);
    let definitions_in_force = definitions(in_force);
    let mut only_proposed = &proposed_definitions - &definitions_in_force;
    let mut only_in_force = &definitions_in_force - &proposed_definitions;

    let rules = &in_force.rules;
    let matches = match_rules(&proposed.rules, rules);
    only_proposed.extend(unmatched(&matches, proposed.rules.len()).map(|index| proposed.rules[index].object_id()));
    for (rule, declared) in rules.iter().zip(matches) {
        if declared.is_none() {
            only_in_force.insert(rule.object_id());
        }
    }

    let waiting = only_proposed.into_iter().map(|id| (id, ObjectStatus { in_force: false, ..ObjectStatus::ACTIVE }));
    let kept = only_in_force.into_iter().map(|id| (id, ObjectStatus { in_force: true, ..ObjectStatus::default() }));
    waiting.chain(kept).collect()
}

fn definitions(set: &RuleSet) -> BTreeSet<ObjectId> {
    let credentials = set.credentials.keys().cloned().map(ObjectId::Credential);
    let cas = set.external_cas.iter().map(|ca| ObjectId::ExternalCa(ca.name.clone()));
    credentials.chain(cas).collect()
}

impl Serialize for AllObjects<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let listed = &self.status.objects;
        let active = ObjectStatus::ACTIVE;
        let others = self.proposal.objects.keys().filter(|id| !listed.contains_key(id));
        serializer.collect_map(listed.iter().chain(others.map(|id| (id, &active))))
    }
}
