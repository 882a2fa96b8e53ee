//! The status that a reconciliation reports.

use std::collections::{BTreeMap, BTreeSet};

use nova_daemon::error_chain::format_error_chain;
use nova_daemon::report::Diagnostic;
use serde::Serialize;

use super::ledger::BundleId;
use crate::compile::Compiled;
use crate::review::{Held, Review};
use crate::rules::{ObjectId, Proposal, Rule};

/// The status of all objects and bundles.
#[derive(Debug, Serialize)]
pub struct Status {
    /// Every object that is declared or in force.
    pub objects: BTreeMap<ObjectId, ObjectStatus>,
    /// The changes that wait for approval.
    pub held: Vec<Held>,
    /// The changes that this reconciliation approved, each with the approver's key ID.
    #[serde(skip)]
    pub approved: Vec<(String, String)>,
    /// Errors that belong to no object, such as a file that does not parse.
    pub problems: Vec<Diagnostic>,
    /// The reason why a bundle could not be published, by bundle. Its previous version stays in place.
    ///
    /// A bundle that was published without a tenant's rules is listed as `BUNDLE for tenant TENANT`.
    pub failed: BTreeMap<String, String>,
}

/// The status of one object.
#[derive(Debug, Default, Serialize)]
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
    pub(super) fn new(proposal: &Proposal, review: &Review, compiled: &Compiled<'_>) -> Self {
        let active = |id: &ObjectId| (id.clone(), ObjectStatus { state: ObjectState::Active, ..Default::default() });
        let mut objects: BTreeMap<_, _> = proposal.objects.keys().map(active).collect();
        for (id, report) in &proposal.invalid {
            objects.entry(id.clone()).or_default().problems.clone_from(&report.problems);
        }

        for id in review.held.iter().filter_map(|held| held.object.parse().ok()) {
            objects.entry(id).or_default().state = ObjectState::Held;
        }

        let credentials = review.rules.credentials.keys().cloned().map(ObjectId::Credential);
        let cas = review.rules.external_cas.iter().map(|ca| ObjectId::ExternalCa(ca.name.clone()));
        for id in review.rules.rules.iter().map(Rule::object_id).chain(credentials).chain(cas) {
            objects.entry(id).or_default().in_force = true;
        }

        for (rule, problem) in compiled.problems() {
            objects.entry(rule.object_id()).or_default().problems.push(problem.clone());
        }

        let attributed: BTreeSet<_> = proposal.invalid.values().flat_map(|report| &report.problems).collect();
        let problems = proposal.report.problems.iter().filter(|problem| !attributed.contains(problem));
        let held = review.held.clone();
        let approved = review.approved.clone();
        Self { objects, held, approved, problems: problems.cloned().collect(), failed: BTreeMap::new() }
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

    /// Records that a bundle could not be published.
    pub fn fail(&mut self, id: &BundleId, error: &dyn std::error::Error) {
        self.failed.insert(id.to_string(), format_error_chain(error));
    }
}
