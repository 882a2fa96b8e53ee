//! The policy controller, which keeps one signed bundle per node in line with the rules and the workload table.
//!
//! ```text
//!   rules ----RuleCache----> Proposal --Gate--> rules in force --compile--> data per node --Ledger--> bundles
//!                                        ^                          ^                         ^
//!                                    approvals                workload table            stored bundles
//! ```
//!
//! Each stage keeps its results for the next reconciliation. Only changed files are parsed, only changed rules are
//! compared and prepared, and only the affected nodes get new data. A restart computes everything again.
//!
//! `State` does no I/O and reads no clock. Its driver, [`DirectoryController`], must:
//!
//! 1. persist the state between planning and publishing, so that the approved rules and the serial are durable before
//!    any bundle is. Then a crash at any point only causes some bundles to be signed again, with a higher serial;
//! 2. reconcile again when an input or a stored bundle changes, and at the deadline;
//! 3. pass the last usable table if the current one cannot be read, because an empty table revokes everything.

mod directory;
mod error;
mod inputs;
mod isolate;
mod ledger;
mod output;
#[cfg(test)]
mod property_tests;
mod state_dir;
mod status;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nova_daemon::report::Diagnostic;
use nova_engine::data::{NodeData, SiteSources};
use nova_model::{Table, TenantSettings};

pub use self::directory::{DirectoryConfig, DirectoryController, Outcome, STATUS_FILE};
pub use self::error::DirectoryError;
pub use self::inputs::{InputPaths, list_rule_files};
use self::ledger::{Batch, BuildResult, Ledger};
pub use self::ledger::{BundleId, InvalidNodeIdError, NodeId, Signer, StoredBundle, StoredBundles};
pub use self::status::{ObjectState, ObjectStatus, Status};
use crate::compile::Compiled;
use crate::publish::{EngineKind, PublishError, PublishOptions, build_tested_bundle};
use crate::review::{Approvals, Gate, SettledPorts};
use crate::rules::Proposal;

/// Seconds until a bundle that could not be built or written is tried again.
const RETRY_INTERVAL: u64 = 10;
/// Maximum number of seconds between two reconciliations.
const RESYNC_INTERVAL: u64 = 300;

/// The state of the controller. The gate and the ledger must survive restarts.
struct State {
    gate: Gate,
    ledger: Ledger,
    compiled: Compiled,
    table: Option<KnownTable>,
    signer_digest: String,
}

/// The results that stay valid for as long as the workload table is the same.
struct KnownTable {
    table: Arc<Table>,
    wanted: BTreeSet<BundleId>,
    problems: Vec<Diagnostic>,
    ports: SettledPorts,
    /// The settings with which the table was last compiled. An approval changes them without changing the table.
    tenants: Option<BTreeMap<String, TenantSettings>>,
}

/// The inputs of one reconciliation.
struct Inputs<'a> {
    /// The rules as they are written now.
    proposal: &'a Proposal,
    /// The workloads and their nodes. Another allocation counts as a change.
    table: &'a Arc<Table>,
    /// The valid site modules, and the invalid ones in their last approved form.
    site: &'a SiteSources,
    /// See [`DirectoryConfig::nodes`]. They are the same in each reconciliation.
    nodes: &'a [NodeId],
    /// The approvals, and whether they are required.
    approvals: Approvals<'a>,
    /// The bundles that nodes can fetch now.
    stored: &'a StoredBundles,
    /// The key and the settings of new bundles.
    signer: &'a Signer<'a>,
}

/// The work that is left once the rules are reviewed and compiled.
#[must_use]
struct Plan {
    batch: Batch,
    /// Bundles to delete.
    delete: Vec<BundleId>,
    status: Status,
}

impl State {
    fn new(gate: Gate, ledger: Ledger) -> Self {
        Self { gate, ledger, compiled: Compiled::default(), table: None, signer_digest: String::new() }
    }

    /// Gates and compiles, and reserves a serial. `now_ms` is the Unix time in milliseconds.
    fn plan(&mut self, inputs: Inputs<'_>, now_ms: u64) -> Plan {
        let Inputs { proposal, table, site, nodes, approvals, stored, signer } = inputs;
        self.table.take_if(|known| !Arc::ptr_eq(&known.table, table));
        let known = self.table.get_or_insert_with(|| KnownTable::new(table, nodes));

        let previous_site = self.gate.site_modules().clone();
        let review = self.gate.advance(proposal, table, site, approvals, &mut known.ports);
        let new_table = known.with_tenants(&review.tenants);
        let affected = self.compiled.update(&review.rules, new_table.as_deref());
        let mut status = Status::new(proposal, &review, &self.compiled);
        status.problems.extend_from_slice(&known.problems);

        let previous_signer = std::mem::replace(&mut self.signer_digest, signer.digest());
        let has_new_signer = previous_signer != self.signer_digest;
        let has_new_site = previous_site != *self.gate.site_modules();
        self.ledger.invalidate(|id| has_new_signer || has_new_site || affected.contains(id.node.as_str()));

        let (ids, delete) = self.ledger.retain(known.wanted.clone(), stored, signer.lifetime, now_ms / 1000);
        Plan { batch: self.ledger.reserve(ids, stored, now_ms), delete, status }
    }

    /// Builds the changed bundles, and writes each as soon as it is ready. Returns the time of the next reconciliation
    /// if nothing changes, in Unix seconds.
    fn publish(
        &mut self,
        Plan { batch, status, .. }: &mut Plan,
        signer: &Signer<'_>,
        build: impl Fn(&NodeData, EngineKind, &PublishOptions<'_>) -> BuildResult + Sync,
        mut write: impl FnMut(&BundleId, Vec<u8>) -> Result<(), DirectoryError>,
    ) -> u64 {
        let data = |id: &BundleId| bundle_data(&self.compiled, self.gate.site_modules(), id);
        let build = |data: &NodeData, options: &PublishOptions<'_>| build(data, signer.engine, options);
        self.ledger.sign(batch, signer, data, build, |id, built| match built.map(|bundle| write(id, bundle)) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => status.fail(id, &error),
            Err(error) => status.fail(id, &error),
        });

        let latest = batch.now + if status.failed.is_empty() { RESYNC_INTERVAL } else { RETRY_INTERVAL };
        // An exclusion is a failure, but a retry with the same inputs would not fix it.
        for (id, tenant, reason) in self.ledger.exclusions() {
            status.exclude(id, tenant, reason);
        }

        self.ledger.next_renewal(batch.now).map_or(latest, |renewal| renewal.min(latest))
    }
}

impl KnownTable {
    fn new(table: &Arc<Table>, nodes: &[NodeId]) -> Self {
        let mut problems = Vec::new();
        let wanted = wanted_bundles(table, nodes, &mut problems);
        Self { table: Arc::clone(table), wanted, problems, ports: SettledPorts::default(), tenants: None }
    }

    /// Returns the table with the `tenants` in force, or `None` if the previous call returned the same.
    fn with_tenants(&mut self, tenants: &BTreeMap<String, TenantSettings>) -> Option<Arc<Table>> {
        if self.tenants.as_ref() == Some(tenants) {
            return None;
        }
        self.tenants = Some(tenants.clone());

        let mut table = Arc::clone(&self.table);
        if table.tenants != *tenants {
            Arc::make_mut(&mut table).tenants.clone_from(tenants);
        }
        Some(table)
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

fn bundle_data(compiled: &Compiled, site: &SiteSources, id: &BundleId) -> NodeData {
    let mut data = compiled.node_data(id.node.as_str());
    data.set_site_modules(site.clone());

    match &id.only {
        Some(workload) => data.restrict_to(&workload.to_string()),
        None => data,
    }
}

/// Lists a bundle for each node and for each workload with a dedicated supervisor.
fn wanted_bundles(table: &Table, nodes: &[NodeId], problems: &mut Vec<Diagnostic>) -> BTreeSet<BundleId> {
    let mut wanted: BTreeSet<_> = nodes.iter().cloned().map(BundleId::from).collect();
    for row in &table.endpoints {
        match row.node.as_deref().map(str::parse::<NodeId>) {
            Some(Ok(node)) => _ = wanted.insert(node.into()),
            Some(Err(error)) => problems.push(Diagnostic {
                file: "workload table".to_owned(),
                line: row.position.line,
                column: row.position.column,
                subject: format!("node {:?}", row.node.as_deref().unwrap_or_default()),
                message: error.to_string(),
                remedy: "rename the node; it gets no bundle".to_owned(),
                code: None,
            }),
            None => {}
        }
    }

    let nodes: BTreeSet<NodeId> = wanted.iter().map(|id| id.node.clone()).collect();
    for row in table.endpoints.iter().filter(|row| row.dedicated) {
        // A row without a node belongs to every node.
        let hosts = nodes.iter().filter(|node| row.node.as_deref().is_none_or(|name| name == node.as_str()));
        wanted.extend(hosts.map(|node| BundleId { node: node.clone(), only: Some(row.endpoint.workload.key()) }));
    }

    wanted
}
