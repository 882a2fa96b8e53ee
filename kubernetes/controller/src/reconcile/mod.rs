//! Computes the writes that bring the cluster in line with a snapshot. Does no I/O.
//!
//! ```text
//! per namespace:  pods, Services --> members ---------.
//!                 Policies --> sources --> gate ------+--> a fragment of policy data for each of its nodes
//! per node:       members, fragments --> NodeConfig
//! ```
//!
//! Each step of a namespace is repeated only if its inputs have changed, and a node's bundles are signed only if one of
//! its fragments has. All of this is a cache: the durable state is in PolicyStates and NodeConfigs.

mod bundles;
mod namespace;
mod node;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use self::namespace::NamespaceState;
use self::node::{Eviction, NodeInputs, NodePlan, NodePlanner};
pub(crate) use self::settings::Settings;
use crate::cluster::Cluster;
use crate::credentials::Credentials;
use crate::keys::Keys;
use crate::metrics::Metrics;
use crate::pods::{NamespacePods, Workloads};
use crate::profiles::ProfileReviews;
use crate::writes::Write;

/// Maximum number of nodes whose bundles are built at once.
const MAX_THREADS: usize = 4;

/// The caches of one leadership term.
pub(crate) struct Reconciler {
    settings: Arc<Settings>,
    keys: Arc<Keys>,
    metrics: Arc<Metrics>,
    namespaces: BTreeMap<String, NamespaceState>,
    evictions: BTreeMap<String, Eviction>,
    profiles: ProfileReviews,
}

/// The writes of one reconciliation, in the order in which they must happen.
#[derive(Default)]
pub(crate) struct Plan {
    /// The gates. They come first, so that a crash cannot bring back a form that nodes have already replaced.
    pub(crate) gates: Vec<Write>,
    pub(crate) nodes: Vec<Write>,
    pub(crate) statuses: Vec<Write>,
}

impl Reconciler {
    pub(crate) fn new(settings: Arc<Settings>, keys: Arc<Keys>, metrics: Arc<Metrics>) -> Self {
        Self {
            settings,
            keys,
            metrics,
            namespaces: BTreeMap::new(),
            evictions: BTreeMap::new(),
            profiles: ProfileReviews::default(),
        }
    }

    /// `now_ms` is the Unix time in milliseconds.
    pub(crate) fn reconcile(&mut self, cluster: &Cluster, now_ms: u64) -> Plan {
        let mut plan = Plan::default();
        let workloads = self.translate_pods(cluster);
        let credentials =
            Credentials::resolve(&cluster.credentials, &cluster.secrets, cluster.vault.as_ref(), now_ms / 1000);

        let mut reviews = BTreeMap::new();
        for (name, state) in &mut self.namespaces {
            let reviewed = state.review(cluster, &workloads, &credentials, &self.settings, &self.keys);
            reviews.insert(name.clone(), reviewed);
            state.compile(&workloads, &self.settings);
            plan.gates.extend(state.store_gate(cluster));
        }

        let outages = self.plan_nodes(cluster, &workloads, &credentials, now_ms, &mut plan);
        plan.statuses.extend(credentials.status_updates());

        let approvers = self.settings.approvers.as_ref();
        let verdicts = self.profiles.update(cluster, &self.keys, approvers, now_ms, &mut plan.statuses);

        let mut states = Vec::new();
        for (name, state) in &mut self.namespaces {
            let outages = outages.get(name).map_or(&[][..], Vec::as_slice);
            states.extend(state.report(cluster, &workloads, &reviews, outages, &verdicts, &mut plan.statuses));
        }

        let count = |state| states.iter().filter(|own| **own == state).count() as u64;
        self.metrics.held_policies.store(count("Held"), Ordering::Relaxed);
        self.metrics.invalid_policies.store(count("Invalid"), Ordering::Relaxed);
        plan
    }

    fn translate_pods(&mut self, cluster: &Cluster) -> Workloads {
        let keys = cluster.pods.keys().chain(cluster.services.keys()).chain(cluster.policies.keys());
        let keys = keys.chain(cluster.endpoint_policies.keys());
        let names = keys.chain(cluster.approvals.keys()).map(|(namespace, _)| namespace);
        let names: BTreeSet<_> = names.chain(cluster.policy_states.keys().map(|(_, name)| name)).collect();
        self.namespaces.retain(|name, _| names.contains(name));

        let mut workloads = Workloads::new();
        for name in names {
            let state = self.namespaces.entry(name.clone()).or_insert_with(|| NamespaceState::new(name, cluster));
            let pods = state.translate_pods(cluster, &self.settings);
            workloads.insert(name.clone(), pods);
        }
        workloads
    }

    /// Plans every node, and returns the reasons why nodes omit the rules of a namespace.
    fn plan_nodes(
        &mut self,
        cluster: &Cluster,
        workloads: &Workloads,
        credentials: &Credentials<'_>,
        now_ms: u64,
        plan: &mut Plan,
    ) -> BTreeMap<String, Vec<String>> {
        let nodes = cluster.nodes.iter().map(|((_, name), node)| (name.as_str(), NodeInputs::new(name, node)));
        let mut nodes: BTreeMap<_, _> = nodes.collect();
        for state in self.namespaces.values() {
            state.distribute(&mut nodes);
        }
        let nodes: Vec<_> = nodes.into_values().collect();

        let planner = NodePlanner::new(cluster, credentials, &self.settings, &self.keys, &self.metrics, now_ms);
        let plans = map_parallel(&nodes, |node| (node.name, planner.plan(node, self.evictions.get(node.name))));

        let total = |count: fn(&NamespacePods) -> usize| workloads.values().map(|pods| count(pods) as u64).sum();
        self.metrics.pods.store(total(|pods| pods.members.len()), Ordering::Relaxed);
        self.metrics.rejected_pods.store(total(|pods| pods.rejected.len()), Ordering::Relaxed);

        self.evictions.clear();
        let mut outages: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (node, NodePlan { writes, eviction, excluded }) in plans {
            plan.nodes.extend(writes);
            if let Some(eviction) = eviction {
                self.evictions.insert(node.to_owned(), eviction);
            }
            for (namespace, reason) in excluded {
                outages.entry(namespace).or_default().push(format!("node {node} omits this namespace: {reason}"));
            }
        }

        outages
    }
}

/// Returns the results in an order that depends only on the number of items.
fn map_parallel<'a, T: Sync, U: Send>(items: &'a [T], map: impl Fn(&'a T) -> U + Sync) -> Vec<U> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
    let run = |first: usize| {
        nova_alloc::enable_wipe_on_free();
        items.iter().skip(first).step_by(threads).map(&map).collect::<Vec<_>>()
    };

    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|first| scope.spawn(move || run(first))).collect();

        let mut results = Vec::with_capacity(items.len());
        for worker in workers {
            match worker.join() {
                Ok(part) => results.extend(part),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
        results
    })
}
