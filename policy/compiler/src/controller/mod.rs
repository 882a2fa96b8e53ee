//! The policy controller, which keeps one signed bundle per node in line with the rules and the workload table.
//!
//! ```text
//!   rules --parse_sources--> Proposal --Gate--> rules in force --compile--> data per node --Ledger--> bundles
//!                                        ^                          ^                         ^
//!                                    approvals                workload table            stored bundles
//! ```
//!
//! [`State::reconcile`] does no I/O and reads no clock, so any store can drive it. [`DirectoryController`] is the
//! driver for files. A driver must:
//!
//! 1. persist the state before it writes the bundles or the status of a [`Plan`]. Then a crash at any point only causes
//!    some bundles to be signed again, with a higher serial;
//! 2. reconcile again when an input or a stored bundle changes, and at the plan's deadline;
//! 3. pass the last usable table if the current one cannot be read, because an empty table revokes everything.

mod directory;
mod inputs;
mod isolate;
mod ledger;
mod output;
mod status;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use nova_daemon::report::Diagnostic;
use nova_engine::data::NodeData;
use nova_model::Table;
use serde::{Deserialize, Serialize};

pub use self::directory::{DirectoryConfig, DirectoryController, DirectoryError, Outcome, STATUS_FILE};
pub use self::inputs::{InputPaths, list_rule_files};
pub use self::ledger::{BundleId, InvalidNodeIdError, Ledger, NodeId, Signer, StoredBundle, StoredBundles};
pub use self::status::{ObjectState, ObjectStatus, Status};
use crate::compile::Compiled;
use crate::publish::{EngineKind, PublishError, PublishOptions, build_tested_bundle};
use crate::review::{Approvals, Gate};
use crate::rules::Proposal;

/// Seconds until a bundle that could not be built or written is tried again.
const RETRY_INTERVAL: u64 = 10;
/// Maximum number of seconds between two reconciliations.
const RESYNC_INTERVAL: u64 = 300;

/// Everything that the controller must remember across restarts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct State {
    gate: Gate,
    ledger: Ledger,
}

/// The inputs of one reconciliation.
pub struct Inputs<'a> {
    /// The rules as they are written now.
    pub proposal: &'a Proposal,
    /// The workloads and their nodes.
    pub table: &'a Table,
    /// Nodes that get a bundle even if the table does not name them.
    pub nodes: &'a [NodeId],
    /// The approvals, and whether they are required.
    pub approvals: Approvals<'a>,
    /// The bundles that nodes can fetch now.
    pub stored: &'a StoredBundles,
    /// The key and the settings of new bundles.
    pub signer: &'a Signer<'a>,
}

/// The result of a reconciliation.
#[must_use]
pub struct Plan {
    /// Bundles to create or replace.
    pub write: BTreeMap<BundleId, Vec<u8>>,
    /// Bundles to delete.
    pub delete: Vec<BundleId>,
    /// The status of every object.
    pub status: Status,
    /// Time of the next reconciliation if nothing changes, in Unix seconds.
    pub deadline: u64,
}

impl State {
    /// Creates a state in which nothing is approved. Approvals are bound to `id`, so it must be random.
    pub fn new(id: &str) -> Self {
        Self { gate: Gate::new(id), ledger: Ledger::default() }
    }

    /// Returns the objects in force. Pass them to [`parse_update`](crate::rules::parse_update) for the next proposal.
    pub fn approved(&self) -> crate::rules::Approved<'_> {
        self.gate.approved()
    }

    /// Gates, compiles and signs, and advances to the next state. `now_ms` is the Unix time in milliseconds.
    pub fn reconcile(&mut self, inputs: Inputs<'_>, now_ms: u64) -> Plan {
        let Inputs { proposal, table, nodes, approvals, stored, signer } = inputs;
        let now = now_ms / 1000;
        let review = self.gate.review(proposal, table, approvals);
        let compiled = Compiled::new(&review.rules, table);
        let mut status = Status::new(proposal, &review, &compiled);

        let wanted = wanted_bundles(table, nodes, &mut status);
        let (ids, delete) = self.ledger.retain(wanted, stored, signer.lifetime, now);
        let data = |id: &BundleId| match (compiled.node_data(id.node.as_str()), &id.only) {
            (data, Some(workload)) => data.restrict_to(&workload.to_string()),
            (data, None) => data,
        };
        let build = |data: &NodeData, options: &PublishOptions<'_>| build_isolated_bundle(data, signer.engine, options);
        let mut write = BTreeMap::new();
        for (id, result) in self.ledger.sign_due_with(&ids, data, build, stored, signer, now_ms) {
            match result {
                Ok(bundle) => _ = write.insert(id, bundle),
                Err(error) => status.fail(&id, &error),
            }
        }
        let latest = now + if status.failed.is_empty() { RESYNC_INTERVAL } else { RETRY_INTERVAL };
        // An exclusion is a failure, but a retry with the same inputs would not fix it.
        for (id, tenant, reason) in self.ledger.exclusions() {
            status.exclude(id, tenant, reason);
        }

        let deadline = self.ledger.next_renewal(now).map_or(latest, |renewal| renewal.min(latest));
        Plan { write, delete, status, deadline }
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
fn wanted_bundles(table: &Table, nodes: &[NodeId], status: &mut Status) -> BTreeSet<BundleId> {
    let mut wanted: BTreeSet<_> = nodes.iter().cloned().map(BundleId::from).collect();
    for row in &table.endpoints {
        match row.node.as_deref().map(str::parse::<NodeId>) {
            Some(Ok(node)) => _ = wanted.insert(node.into()),
            Some(Err(error)) => status.problems.push(Diagnostic {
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
