//! Decides which job runs next, and passes the results of jobs on.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nova_policy::queue::{NO_TENANT, WorkQueue};

use super::context::{Context, is_same};
use super::job::{Job, Publication, Task};
use super::namespace::{Counts, NamespaceState};
use super::node::{NodeFindings, NodeState};
use super::queue::RoundRobin;
use super::settings::Settings;
use super::share::Shares;
use crate::cluster::Cluster;
use crate::credentials::Credentials;
use crate::keys::Keys;
use crate::metrics::Metrics;
use crate::writes::{Write, WriteOutcome};

/// Maximum number of namespaces that compute at once, and of those that write statuses. It does not depend on the number
/// of cores, because the kernel shares those between a long job and a short one.
const MAX_NAMESPACE_JOBS: usize = 8;
/// Number of nodes that a namespace signs for before it compiles again. With fewer, frequent changes could leave it no
/// time to sign.
const MIN_SIGNING_RUN: usize = 8;

/// The caches and queues of one leadership term.
pub(crate) struct Reconciler {
    context: Context,
    namespaces: BTreeMap<String, NamespaceSlot>,
    nodes: BTreeMap<String, NodeSlot>,
    namespace_queue: RoundRobin,
    /// The namespaces that have more nodes to sign for. They skip the queue, or a revocation would wait once per node.
    signing: VecDeque<String>,
    node_queue: WorkQueue<String>,
    status_queue: RoundRobin,
    namespace_jobs: usize,
    /// The namespaces whose statuses are being written.
    writing: BTreeSet<String>,
    /// The namespaces with a failed write.
    failed: BTreeSet<String>,
}

#[derive(Default)]
struct NamespaceSlot {
    /// `None` while a job has it.
    state: Option<Box<NamespaceState>>,
    /// Whether an input has changed since the last compilation started.
    is_dirty: bool,
    /// From a compilation until its report, the number of nodes that have yet to publish it.
    pending_nodes: Option<usize>,
    /// Whether the next report waits for the nodes of the last compilation. One that is already waiting does not wait
    /// for new pods too, or a rollout could postpone it forever.
    is_awaited: bool,
    /// The number of signing jobs since the last compilation.
    signing_run: usize,
    shares: Shares,
    /// The latest status updates, until a job writes them.
    statuses: Vec<Write>,
    counts: Counts,
}

#[derive(Default)]
struct NodeSlot {
    state: NodeState,
    /// Set from a write until the cache has its result, before which another write would only conflict.
    is_paused: bool,
    shares: Shares,
    /// The namespaces that count this node in their `pending_nodes`.
    waiting: BTreeSet<String>,
    /// The findings of the last job, by namespace.
    findings: BTreeMap<String, NodeFindings>,
}

impl Reconciler {
    pub(crate) fn new(settings: Arc<Settings>, keys: Arc<Keys>, metrics: Arc<Metrics>) -> Self {
        let context = Context {
            settings,
            keys,
            metrics,
            cluster: Arc::default(),
            credentials: Arc::default(),
            workloads: Arc::default(),
            reviews: Arc::default(),
        };

        Self {
            context,
            namespaces: BTreeMap::new(),
            nodes: BTreeMap::new(),
            namespace_queue: RoundRobin::default(),
            signing: VecDeque::new(),
            node_queue: WorkQueue::default(),
            status_queue: RoundRobin::default(),
            namespace_jobs: 0,
            writing: BTreeSet::new(),
            failed: BTreeSet::new(),
        }
    }

    /// Compiles all namespaces of the first snapshot, since a node would lose the rules of one that has no result yet.
    /// It signs nothing. Returns the gates, which must be written before the first job starts.
    pub(crate) fn start(&mut self, cluster: Cluster, now_ms: u64) -> Vec<Write> {
        self.update(cluster, now_ms);
        for state in self.namespaces.values_mut().filter_map(|slot| slot.state.as_mut()) {
            state.translate_pods(&mut self.context);
        }

        let mut gates = Vec::new();
        for (name, slot) in &mut self.namespaces {
            let Some(state) = &mut slot.state else { continue };
            state.review(&self.context);
            state.compile(&self.context);
            state.divide(&self.context);
            state.skip_signing();
            state.export_review(&mut self.context);
            gates.extend(state.store_gate(&self.context.cluster));

            slot.shares.clone_from(&state.shares);
            for (node, share) in &slot.shares {
                self.nodes.entry(node.clone()).or_default().shares.insert(name.clone(), Arc::clone(share));
            }
        }
        gates
    }

    /// Queues the namespaces and nodes that a new snapshot affects. `now_ms` is the Unix time in milliseconds.
    pub(crate) fn update(&mut self, cluster: Cluster, now_ms: u64) {
        let vault = cluster.vault.as_ref();
        let uses_spire = self.context.settings.uses_spire;
        let credentials =
            Credentials::resolve(&cluster.credentials, &cluster.secrets, vault, uses_spire, now_ms / 1000);
        let mut changes = cluster.changes_since(&self.context.cluster);
        changes.node_inputs.extend(credentials.changed_namespaces(&self.context.credentials));
        self.context.cluster = Arc::new(cluster);
        self.context.credentials = Arc::new(credentials);

        for name in changes.namespaces.union(&changes.node_inputs) {
            self.mark_dirty(name);
        }
        for name in &changes.node_inputs {
            self.node_queue.submit(name, self.namespaces[name].shares.keys().cloned().collect());
        }

        for name in &changes.nodes {
            self.nodes.entry(name.clone()).or_default().is_paused = false;
        }
        self.node_queue.submit(NO_TENANT, Vec::from_iter(changes.nodes));
    }

    /// Lets the jobs whose writes have failed run again.
    pub(crate) fn retry(&mut self) {
        for name in take(&mut self.failed) {
            self.mark_dirty(&name);
        }
        for slot in self.nodes.values_mut() {
            slot.is_paused = false;
        }
    }

    /// Queues everything, which renews the bundles that are due.
    pub(crate) fn resync(&mut self) {
        for (name, slot) in &mut self.namespaces {
            slot.is_dirty = true;
            self.namespace_queue.push(name);
        }
        self.node_queue.submit(NO_TENANT, self.nodes.keys().cloned().collect());
    }

    /// Returns a job that can start now. Run it, attempt its writes, and pass it to [`Self::finish`].
    pub(crate) fn next_job(&mut self) -> Option<Job> {
        self.next_namespace_job().or_else(|| self.next_node_job()).or_else(|| self.next_status_job())
    }

    /// Takes the results of a job, and the worst outcome of its writes.
    ///
    /// Nodes get new shares only here, so that a crash cannot bring back a gate that they have already replaced. They
    /// get them even if the gate was not stored, which must not block revocations.
    pub(crate) fn finish(&mut self, Job { name, context, task }: Job, outcome: WriteOutcome) {
        match task {
            Task::Publish(publication) => return self.finish_node(&name, *publication, &context, outcome),
            Task::Compile(state) | Task::Sign(state) => {
                self.distribute(&name, &state);
                if state.export_pods(&mut self.context) {
                    self.mark_dependents(&name);
                }
                self.return_state(&name, state, &context);
            }
            Task::Report { state, statuses, .. } => {
                if state.export_review(&mut self.context) {
                    self.mark_dependents(&name);
                }
                self.return_state(&name, state, &context);
                self.finish_report(&name, statuses);
            }
            Task::WriteStatuses(_) => _ = self.writing.remove(&name),
        }

        if outcome != WriteOutcome::Written {
            self.failed.insert(name);
        }
    }

    fn next_namespace_job(&mut self) -> Option<Job> {
        if self.namespace_jobs >= MAX_NAMESPACE_JOBS {
            return None;
        }

        let name = match self.signing.pop_front() {
            Some(name) => name,
            None => self.namespace_queue.pop(|name| self.namespaces.get(name).is_some_and(NamespaceSlot::is_ready))?,
        };
        let slot = self.namespaces.get_mut(&name)?;
        let state = slot.state.take()?;
        self.namespace_jobs += 1;

        let is_signing = state.has_unsigned_shares();

        let task = if is_signing && !slot.interrupts_signing() {
            slot.signing_run += 1;
            Task::Sign(state)
        } else if !is_signing && slot.pending_nodes.take_if(|count| *count == 0).is_some() {
            let findings = slot.shares.keys().filter_map(|node| self.nodes.get(node)?.findings.get(&name));
            Task::Report { state, findings: findings.cloned().collect(), statuses: Vec::new() }
        } else {
            slot.is_dirty = false;
            slot.is_awaited = slot.pending_nodes.is_none() || (slot.is_awaited && is_signing);
            slot.signing_run = 0;
            Task::Compile(state)
        };
        Some(Job { name, context: self.context.clone(), task })
    }

    fn next_node_job(&mut self) -> Option<Job> {
        let turn = self.node_queue.pop(|name| self.nodes.get(name).is_some_and(|slot| !slot.is_paused))?;
        let name = turn.item.clone();
        let slot = self.nodes.entry(name.clone()).or_default();

        let publication = Publication {
            state: take(&mut slot.state),
            shares: slot.shares.clone(),
            turn,
            waiting: take(&mut slot.waiting),
            has_writes: false,
        };
        Some(Job { name, context: self.context.clone(), task: Task::Publish(Box::new(publication)) })
    }

    /// Statuses need fairness too, because a narrowed SyscallProfile reaches its nodes through its status.
    fn next_status_job(&mut self) -> Option<Job> {
        if self.writing.len() >= MAX_NAMESPACE_JOBS {
            return None;
        }

        let name = self.status_queue.pop(|name| !self.writing.contains(name))?;
        let statuses = self.namespaces.get_mut(&name).map(|slot| take(&mut slot.statuses)).unwrap_or_default();
        self.writing.insert(name.clone());
        Some(Job { name, context: self.context.clone(), task: Task::WriteStatuses(statuses) })
    }

    /// Passes the changed shares of a namespace to their nodes.
    fn distribute(&mut self, name: &str, state: &NamespaceState) {
        let Some(slot) = self.namespaces.get_mut(name) else { return };
        let shares = &state.shares;
        let last = std::mem::replace(&mut slot.shares, shares.clone());
        let nodes = last.keys().chain(shares.keys());
        let changed: BTreeSet<_> = nodes.filter(|node| !is_same(last.get(*node), shares.get(*node))).collect();

        slot.is_awaited |= state.has_new_rules;
        let is_awaited = slot.is_awaited;
        let pending_nodes = slot.pending_nodes.get_or_insert(0);

        for node in &changed {
            let slot = self.nodes.entry((*node).clone()).or_default();
            match shares.get(*node) {
                Some(share) => slot.shares.insert(name.to_owned(), Arc::clone(share)),
                None => slot.shares.remove(name),
            };

            if is_awaited && slot.waiting.insert(name.to_owned()) {
                *pending_nodes += 1;
            }
        }

        self.node_queue.submit(name, changed.into_iter().cloned().collect());
    }

    /// Ends a job of a namespace that ran with the context `used`.
    fn return_state(&mut self, name: &str, state: Box<NamespaceState>, used: &Context) {
        self.namespace_jobs -= 1;
        let Some(slot) = self.namespaces.get_mut(name) else { return };
        slot.is_dirty |= state.dependencies.iter().any(|peer| !used.agrees_on(&self.context, peer));
        slot.counts = state.counts;
        let is_signing = state.has_unsigned_shares();
        slot.state = Some(state);

        if is_signing && !slot.interrupts_signing() {
            self.signing.push_back(name.to_owned());
        } else if slot.is_dirty || slot.pending_nodes.is_some() {
            self.namespace_queue.push(name);
        }
    }

    fn finish_report(&mut self, name: &str, statuses: Vec<Write>) {
        let Some(slot) = self.namespaces.get_mut(name) else { return };
        slot.statuses = statuses;

        if !slot.statuses.is_empty() {
            self.status_queue.push(name);
        } else if !slot.is_dirty && !self.context.cluster.has_namespace(name) {
            self.namespaces.remove(name);
            self.context.forget(name);
        }

        let total = |count: fn(&Counts) -> u64| self.namespaces.values().map(|slot| count(&slot.counts)).sum();
        let metrics = &self.context.metrics;
        metrics.pods.store(total(|counts| counts.pods), Ordering::Relaxed);
        metrics.rejected_pods.store(total(|counts| counts.rejected_pods), Ordering::Relaxed);
        metrics.held_policies.store(total(|counts| counts.held_policies), Ordering::Relaxed);
        metrics.invalid_policies.store(total(|counts| counts.invalid_policies), Ordering::Relaxed);
        metrics.degraded_policies.store(total(|counts| counts.degraded_policies), Ordering::Relaxed);
        metrics.audit_namespaces.store(total(|counts| counts.is_in_audit_mode.into()), Ordering::Relaxed);
    }

    fn finish_node(&mut self, name: &str, publication: Publication, used: &Context, outcome: WriteOutcome) {
        let Publication { mut state, shares, turn, waiting, has_writes } = publication;
        state.record_outcome(name, &shares, outcome);

        // A node that cannot be written must not hold up its namespaces.
        for namespace in &waiting {
            if let Some(pending) = self.namespaces.get_mut(namespace).and_then(|slot| slot.pending_nodes.as_mut()) {
                *pending -= 1;
            }
        }

        if outcome == WriteOutcome::Written {
            self.node_queue.finish(turn);
        } else {
            self.node_queue.repeat(turn);
        }

        let Some(slot) = self.nodes.get_mut(name) else { return };
        let cluster = &self.context.cluster;
        let key = (String::new(), name.to_owned());
        slot.is_paused = has_writes && is_same(used.cluster.node_configs.get(&key), cluster.node_configs.get(&key));

        let is_changed = |namespace: &&String| slot.findings.get(*namespace) != state.findings.get(*namespace);
        let affected: Vec<_> = slot.shares.keys().filter(is_changed).cloned().collect();
        slot.findings.clone_from(&state.findings);
        slot.state = state;

        if slot.shares.is_empty() && !cluster.nodes.contains_key(&key) && !self.node_queue.contains(&key.1) {
            self.nodes.remove(name);
        }
        for namespace in &affected {
            self.mark_dirty(namespace);
        }
    }

    fn mark_dirty(&mut self, name: &str) {
        let slot = self.namespaces.entry(name.to_owned()).or_insert_with(|| {
            let state = NamespaceState::new(name, &self.context.cluster);
            NamespaceSlot { state: Some(Box::new(state)), ..NamespaceSlot::default() }
        });
        slot.is_dirty = true;
        self.namespace_queue.push(name);
    }

    /// Queues the namespaces that use the results of `peer`. [`Self::return_state`] covers those with a running job.
    fn mark_dependents(&mut self, peer: &str) {
        for (name, slot) in &mut self.namespaces {
            if slot.state.as_ref().is_some_and(|state| state.dependencies.contains(peer)) {
                slot.is_dirty = true;
                self.namespace_queue.push(name);
            }
        }
    }
}

impl NamespaceSlot {
    /// Returns whether the namespace compiles again before it signs for more nodes. It waits for its turn to do so.
    fn interrupts_signing(&self) -> bool {
        self.is_dirty && self.signing_run >= MIN_SIGNING_RUN
    }

    /// Returns whether the namespace's next job can start. Only a report waits for nodes.
    fn is_ready(&self) -> bool {
        let Some(state) = &self.state else { return false };
        self.is_dirty || state.has_unsigned_shares() || matches!(self.pending_nodes, None | Some(0))
    }
}
