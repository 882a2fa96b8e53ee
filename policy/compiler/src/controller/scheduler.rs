//! Decides which bundles need a job, and takes the results of jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nova_daemon::error_chain::format_error_chain;

use super::job::{Build, CommonInputs, Job, JobResult};
use super::ledger::{BundleId, Ledger, NodeId, StoredBundles};
use crate::compile::{AffectedNodes, CompiledTenants};
use crate::queue::{NO_TENANT, WorkQueue};

/// The bundles of a fleet, and the work that they wait for.
#[derive(Default)]
pub(super) struct Scheduler {
    pub(super) ledger: Ledger,
    /// `None` until the first plan.
    common: Option<Arc<CommonInputs>>,
    /// The bundles to keep current.
    wanted: BTreeSet<BundleId>,
    queue: WorkQueue<BundleId>,
    /// The queued bundles that may need a new version, for which a serial is reserved. The others wait for a self-test.
    outdated: BTreeSet<BundleId>,
    /// The number of running jobs for bundles that were outdated.
    build_count: usize,
    /// The reason why the last job of each bundle failed.
    pub(super) failures: BTreeMap<BundleId, String>,
    /// The time of the last plan, in Unix milliseconds.
    now_ms: u64,
}

/// The changes that one plan has found.
pub(super) struct Changes {
    pub(super) common: Arc<CommonInputs>,
    /// The nodes whose data each tenant may have changed.
    pub(super) affected: BTreeMap<String, AffectedNodes>,
    /// The bundles to keep current.
    pub(super) wanted: BTreeSet<BundleId>,
}

impl Scheduler {
    pub(super) fn new(ledger: Ledger) -> Self {
        Self { ledger, ..Self::default() }
    }

    /// Queues the bundles that are affected, missing, damaged or due for renewal, and reserves a serial for them.
    pub(super) fn plan(&mut self, changes: Changes, stored: &StoredBundles, now_ms: u64) {
        let Changes { common, affected, wanted } = changes;
        let is_first = self.common.is_none();
        let affects_all = self.common.as_ref().is_none_or(|previous| previous.digest != common.digest);

        self.common = Some(common);
        self.failures.retain(|id, _| wanted.contains(id));
        self.wanted = wanted;
        self.now_ms = now_ms;

        let mut is_queued = false;
        if !is_first {
            for (tenant, nodes) in &affected {
                is_queued |= self.submit(tenant, self.bundles_of(tenant, nodes));
            }
        }

        let is_stale = |id: &BundleId| self.ledger.intact(id, stored, now_ms / 1000).is_none();
        let others = self.wanted.iter().filter(|id| affects_all || (is_stale(id) && !self.queue.contains(id)));
        is_queued |= self.submit(NO_TENANT, others.cloned().collect());

        if is_queued {
            self.ledger.reserve(stored, now_ms);
        }
    }

    /// Returns a job that can start now. Run it, and pass it to [`Self::finish`].
    pub(super) fn next_job(&mut self, compiled: &CompiledTenants, stored: &StoredBundles) -> Option<Job> {
        let common = self.common.as_ref()?;
        let turn = self.queue.pop(|_| true)?;
        let id = &turn.item;
        let now = self.now_ms / 1000;

        let mut build = None;
        if self.outdated.remove(id) {
            self.build_count += 1;
            build = Some(Build {
                common: Arc::clone(common),
                parts: compiled.parts(id.node.as_str(), id.only.as_ref().map(|key| key.tenant.as_str())),
                serial: self.ledger.serial(),
                now,
                is_tested_first: !self.is_likely_to_pass(id, common),
            });
        }

        Some(Job { stored: self.ledger.intact(id, stored, now).cloned(), turn, build })
    }

    /// Takes the result of a job. This can reserve a serial.
    pub(super) fn finish(&mut self, job: Job, result: JobResult, stored: &StoredBundles) {
        let id = job.turn.item.clone();
        self.build_count -= usize::from(job.build.is_some());
        self.failures.remove(&id);

        // A plan skips the bundles that have a job, so this one may have been damaged meanwhile.
        let is_intact = self.ledger.intact(&id, stored, self.now_ms / 1000).is_some();

        let needs_another_job = match result {
            JobResult::Passed if is_intact => {
                self.ledger.set_tested(&id);
                false
            }
            JobResult::Published(record, _) => {
                let is_tested = record.is_tested;
                self.ledger.insert(id, record);
                !is_tested
            }
            JobResult::Passed | JobResult::Rejected => {
                self.ledger.remove(&id);
                self.ledger.reserve(stored, self.now_ms);
                self.outdated.insert(id);
                true
            }
            JobResult::Failed(error) => {
                // Without a record, the next plan queues it again.
                self.ledger.remove(&id);
                self.failures.insert(id, format_error_chain(&error));
                false
            }
        };

        // A node may have rejected the bundle, so the changes in it are not complete before its self-test.
        if needs_another_job { self.queue.repeat(job.turn) } else { self.queue.finish(job.turn) }
    }

    /// Returns whether a bundle that no job will look at is due for renewal. `now` is in Unix seconds.
    pub(super) fn has_due_renewal(&self, now: u64) -> bool {
        self.ledger.due(now).any(|id| !self.queue.contains(id))
    }

    /// Returns the number of bundles that may still need a new version.
    pub(super) fn pending_count(&self) -> usize {
        self.outdated.len() + self.build_count
    }

    pub(super) fn has_running_jobs(&self) -> bool {
        self.queue.running_count() > 0
    }

    /// Queues bundles that may need a new version, and returns whether there were any.
    fn submit(&mut self, tenant: &str, ids: Vec<BundleId>) -> bool {
        let has_any = !ids.is_empty();
        self.outdated.extend(ids.iter().cloned());
        self.queue.submit(tenant, ids);
        has_any
    }

    /// Returns whether the last version of a bundle has passed its self-test with all tenants and the same common inputs.
    ///
    /// Otherwise a tenant whose rules keep failing, or keep changing before they are tested, could make its nodes reject
    /// every bundle, including those with the revocations of other tenants.
    fn is_likely_to_pass(&self, id: &BundleId, common: &CommonInputs) -> bool {
        let Some(last) = self.ledger.record(id) else { return false };
        last.is_tested && last.excluded.is_empty() && last.common_inputs == common.digest
    }

    /// Returns the bundles of `nodes` that can have rules of `tenant`.
    fn bundles_of(&self, tenant: &str, nodes: &AffectedNodes) -> Vec<BundleId> {
        let mut ids = Vec::new();
        match nodes.named() {
            None => ids.extend(&self.wanted),
            Some(names) => {
                for node in names.iter().filter_map(|name| name.parse::<NodeId>().ok()) {
                    let first = BundleId::from(node);
                    ids.extend(self.wanted.range(&first..).take_while(|id| id.node == first.node));
                }
            }
        }

        ids.retain(|id| id.only.as_ref().is_none_or(|key| key.tenant.as_str() == tenant));
        ids.into_iter().cloned().collect()
    }
}
