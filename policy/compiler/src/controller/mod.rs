//! The policy controller, which keeps one signed bundle per node in line with the rules and the workload table.
//!
//! ```text
//!   rules --RuleCache--> Proposal --Gate--> rules in force --compile--> tenants --Scheduler--> jobs --> bundles
//!                                    ^                          ^                     ^
//!                                approvals                workload table        stored bundles
//! ```
//!
//! Each stage keeps its results for the next plan. Only changed files are parsed, only changed tenants are compiled, and
//! only the affected bundles are queued. A move of a pod skips the gate. A restart computes everything again.
//!
//! A plan does not wait for the jobs of earlier ones. A job takes the latest compiled state when it starts, and a bundle
//! has one job at a time, so no bundle goes back to an older state.
//!
//! `State` does no I/O and reads no clock. Its driver, [`DirectoryController`], must:
//!
//! 1. persist the gate and the serial before it starts a job, so that both are durable before any bundle is. Then a
//!    crash at any point only causes some bundles to be signed again, with a higher serial;
//! 2. plan again when an input or a stored bundle changes, when a renewal is due, and after a failure;
//! 3. pass the last usable table if the current one cannot be read, because an empty table revokes everything.

mod directory;
mod error;
mod file_set;
mod inputs;
mod isolate;
mod job;
mod ledger;
mod output;
#[cfg(test)]
mod property_tests;
mod scheduler;
#[cfg(test)]
mod scheduler_tests;
mod state_dir;
mod status;
mod table;
#[cfg(test)]
mod tests;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nova_engine::data::{NodeData, SiteSources};

pub use self::directory::{DirectoryConfig, DirectoryController, Outcome};
pub use self::error::DirectoryError;
pub use self::inputs::{InputPaths, list_rule_files};
use self::job::{CommonInputs, Job, SigningConfig};
use self::ledger::Ledger;
pub use self::ledger::{BundleId, InvalidNodeIdError, NodeId, Signer, StoredBundle, StoredBundles};
use self::scheduler::{Changes, Scheduler};
pub use self::state_dir::STATUS_FILE;
pub use self::status::{ObjectState, ObjectStatus, Status};
use crate::compile::{CompiledTenants, TenantTables, common_data};
use crate::publish::{EngineKind, PublishError, PublishOptions, build_tested_bundle};
use crate::review::{Approvals, Gate, Review, ReviewedTable, SettledPorts};
use crate::rules::Proposal;

/// The state of the controller. The gate and the scheduler's ledger must survive restarts.
struct State {
    gate: Gate,
    ports: SettledPorts,
    /// `None` until the first plan.
    reviewed: Option<Reviewed>,
    /// The changes that were approved since the last status, each with the approver's key ID.
    approved: Vec<(String, String)>,
    compiled: CompiledTenants,
    scheduler: Scheduler,
}

/// The results that stay valid while only the placement of pods changes.
struct Reviewed {
    review: Review,
    common: Arc<CommonInputs>,
}

/// The inputs of one plan.
struct Inputs<'a> {
    /// The rules as they are written now.
    proposal: &'a Proposal,
    /// The valid site modules, and the invalid ones in their last approved form.
    site: &'a SiteSources,
    /// The approvals, and whether they are required.
    approvals: Approvals<'a>,
    /// The key and the settings of new bundles.
    signing: &'a Arc<SigningConfig>,
    /// Whether any of the above may differ from the previous plan's.
    has_new_policy: bool,
    /// The workloads and their nodes.
    table: &'a TenantTables,
    /// See [`DirectoryConfig::nodes`].
    nodes: &'a [NodeId],
    /// The bundles that nodes can fetch now.
    stored: &'a StoredBundles,
}

/// The work that a plan leaves to its driver, apart from jobs.
#[must_use]
struct Plan {
    /// Whether the gate may have changed.
    is_reviewed: bool,
    /// Bundles to delete.
    delete: Vec<BundleId>,
}

impl State {
    fn new(gate: Gate, ledger: Ledger) -> Self {
        Self {
            gate,
            ports: SettledPorts::default(),
            reviewed: None,
            approved: Vec::new(),
            compiled: CompiledTenants::default(),
            scheduler: Scheduler::new(ledger),
        }
    }

    /// Gates and compiles, and queues the affected bundles. `now_ms` is the Unix time in milliseconds.
    fn plan(&mut self, inputs: &Inputs<'_>, now_ms: u64) -> Plan {
        let previous = self.compiled.table();
        let has_new_variants =
            previous.trust_domain != inputs.table.trust_domain || !previous.changed_variants(inputs.table).is_empty();
        if has_new_variants {
            self.ports = SettledPorts::default();
        }

        let still_valid = self.reviewed.take().filter(|_| !inputs.has_new_policy && !has_new_variants);
        let is_reviewed = still_valid.is_none();
        let reviewed = still_valid.unwrap_or_else(|| self.review(inputs));
        let common = Arc::clone(&self.reviewed.insert(reviewed).common);

        let affected = self.compiled.update(inputs.table);
        let wanted = wanted_bundles(&self.compiled, inputs.nodes);
        let lifetime = inputs.signing.lifetime;
        let (wanted, delete) = self.scheduler.ledger.retain(wanted, inputs.stored, lifetime, now_ms / 1000);

        self.scheduler.plan(Changes { common, affected, wanted }, inputs.stored, now_ms);
        Plan { is_reviewed, delete }
    }

    /// Returns a job that can start now.
    fn next_job(&mut self, stored: &StoredBundles) -> Option<Job> {
        self.scheduler.next_job(&self.compiled, stored)
    }

    /// Returns the status as of the last plan, which used `proposal`, and the jobs that have finished.
    fn status(&mut self, proposal: &Proposal) -> Status {
        let Some(Reviewed { review, .. }) = &self.reviewed else { return Status::default() };
        let mut status = Status::new(proposal, review, &self.compiled);
        status.approved = std::mem::take(&mut self.approved);

        for (id, reason) in &self.scheduler.failures {
            status.failed.insert(id.to_string(), reason.clone());
        }
        for (id, tenant, reason) in self.scheduler.ledger.exclusions() {
            status.exclude(id, tenant, reason);
        }

        status
    }

    fn review(&mut self, inputs: &Inputs<'_>) -> Reviewed {
        let workloads = Vec::from_iter(inputs.table.variants());
        let table = ReviewedTable { workloads: &workloads, tenants: &inputs.table.settings() };

        let review = self.gate.advance(inputs.proposal, table, inputs.site, inputs.approvals, &mut self.ports);
        self.approved.extend_from_slice(&review.approved);
        self.compiled.set_rules(&review.rules, &review.tenants);

        let mut data = common_data(&review.rules, &inputs.table.trust_domain);
        data.set_site_modules(self.gate.site_modules().clone());
        Reviewed { review, common: Arc::new(CommonInputs::new(Arc::clone(inputs.signing), data)) }
    }
}

/// Builds and tests a bundle, leaving out the tenants whose rules make that fail. Returns each of them with the reason.
///
/// # Errors
/// Fails if the bundle does not build even without any rules.
pub fn build_isolated_bundle(
    data: &NodeData,
    engine: EngineKind,
    options: &PublishOptions<'_>,
) -> Result<(Vec<u8>, BTreeMap<String, String>), PublishError> {
    isolate::build_isolated(data, |part| build_tested_bundle(part, engine, options))
}

/// Lists a bundle for each node and for each workload with a dedicated supervisor.
fn wanted_bundles(compiled: &CompiledTenants, extra_nodes: &[NodeId]) -> BTreeSet<BundleId> {
    let named = compiled.nodes().filter_map(|name| name.parse().ok());
    let nodes: Vec<NodeId> = named.chain(extra_nodes.iter().cloned()).collect();

    let mut dedicated = Vec::new();
    for (workload, node) in compiled.table().tenants.values().flat_map(|tenant| &tenant.dedicated) {
        let bundle_on = |node: NodeId| BundleId { node, only: Some(workload.clone()) };
        match node {
            Some(name) => dedicated.extend(name.parse().map(bundle_on)),
            // A row without a node belongs to every node.
            None => dedicated.extend(nodes.iter().cloned().map(bundle_on)),
        }
    }

    nodes.into_iter().map(BundleId::from).chain(dedicated).collect()
}
