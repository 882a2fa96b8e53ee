//! Builds the NodeConfig and the labels of one node.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::Ordering;

use kube::api::ObjectMeta;
use nova_daemon::error_chain::format_error_chain;
use nova_kube_api::names::{NODE_KATA_LABEL, NODE_READY_LABEL};
use nova_kube_api::node_config::{NodeConfig, NodeConfigSpec, NodePod};
use nova_policy::publish::PublishError;

use super::bundles::{BundleSigner, SignedBundle};
use super::context::Context;
use super::former::former_workloads;
use super::share::{MAX_SPEC_BYTES, Share, Shares, stored_size};
use crate::cache::by_name;
use crate::profiles::ProfileIndex;
use crate::writes::{Write, WriteOutcome, owned_by, shorten};

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// Maximum size of the published reasons for rejected pods. The others cannot start either.
const MAX_REJECTED_BYTES: usize = 200 << 10;
/// Number of consecutive conflicts that make an outage. Single ones are normal, since the agent writes the status.
pub(super) const MAX_CONFLICTS: u32 = 5;
const EVICTION_REASON: &str = "the node's size limit is exceeded, and this namespace has the largest share; \
                               use fewer rules, ports or dedicated pods, or spread the pods over more nodes";
/// Stands in for the error of a bundle, which may quote the rules of other namespaces.
const EXCLUSION_REASON: &str = "its bundle fails to build; ask an administrator for the cause in the NodeConfig";

/// The results of a node's last job.
#[derive(Default)]
pub(super) struct NodeState {
    /// The last shared bundle until the cache has it, so that a lagging cache or a failed write does not sign it again.
    signed: Option<SignedBundle>,
    eviction: Eviction,
    /// Set while the NodeConfig is not up to date.
    pending: Option<PendingUpdate>,
    /// The findings by namespace.
    pub(super) findings: BTreeMap<String, NodeFindings>,
}

/// The attempts to update a NodeConfig since it was last up to date.
#[derive(Default)]
struct PendingUpdate {
    /// Whether the last job has built a spec to write.
    is_built: bool,
    has_failed: bool,
    conflicts: u32,
}

/// The facts about one node that belong in the statuses of one namespace.
#[derive(Clone, Default, PartialEq)]
pub(super) struct NodeFindings {
    /// The reason why the node does not get the namespace's rules.
    pub(super) outage: Option<String>,
    /// One warning about an unconfined container for each workload that has any.
    pub(super) unconfined: BTreeMap<String, String>,
}

/// The namespaces that are left out of a NodeConfig because of its size. Otherwise it could not be written at all, and
/// one namespace would block the revocations of the others.
#[derive(Default)]
struct Eviction {
    namespaces: BTreeSet<String>,
    /// A hash of the inputs. Finding that a bundle is too large is expensive, so it is not repeated for the same ones.
    inputs: u64,
}

/// The inputs of a node's job.
struct NodePlanner<'a> {
    name: &'a str,
    shares: &'a Shares,
    context: &'a Context,
    live: Option<&'a NodeConfig>,
    signer: BundleSigner<'a>,
}

impl NodeState {
    /// Returns the writes that bring the node up to date.
    pub(super) fn plan(&mut self, name: &str, shares: &Shares, context: &Context, now_ms: u64) -> Vec<Write> {
        let Some(node) = by_name(&context.cluster.nodes, name) else {
            *self = Self::default();
            context.metrics.set_published(name, None);
            return Vec::new();
        };
        let live = by_name(&context.cluster.node_configs, name);
        context.metrics.set_published(name, live.map(|live| &live.spec));

        let planner = NodePlanner { name, shares, context, live, signer: BundleSigner::new(context, name, now_ms) };

        let published = live.and_then(|live| SignedBundle::shared(&live.spec));
        let last = SignedBundle::newest(published, self.signed.clone());
        let mut spec = match planner.fit(last.as_ref(), &mut self.eviction) {
            Ok(spec) => spec,
            Err(error) => {
                tracing::error!(node = name, "failed to build the bundle: {}", format_error_chain(&error));
                context.metrics.errors.fetch_add(1, Ordering::Relaxed);
                self.pending = Some(PendingUpdate { has_failed: true, ..PendingUpdate::default() });
                return Vec::new();
            }
        };
        spec.zone = node.labels.as_ref().and_then(|labels| labels.get(ZONE_LABEL)).cloned().unwrap_or_default();
        spec.rejected_pods = planner.rejected_pods(&self.eviction.namespaces);
        if let Some(live) = live {
            spec.former_workloads = former_workloads(&live.spec, &spec, now_ms / 1000);
        }

        self.findings = planner.findings(&spec, &self.eviction.namespaces);
        self.signed = None;

        let mut writes = Vec::from_iter(labels(name, node, live));
        let metadata = owned_by("Node", node, live.map(|live| &live.metadata));
        if live.is_none_or(|live| live.spec != spec || live.metadata != metadata) {
            self.signed = SignedBundle::shared(&spec);
            writes.push(Write::NodeConfig(Box::new(NodeConfig { metadata, spec, status: None })));
            self.pending.get_or_insert_default().is_built = true;
        } else {
            self.pending = None;
        }
        writes
    }

    /// Takes the outcome of the planned writes. After a failure, all namespaces have an outage until a write succeeds.
    pub(super) fn record_outcome(&mut self, name: &str, shares: &Shares, outcome: WriteOutcome) {
        let Some(pending) = &mut self.pending else { return };
        match outcome {
            WriteOutcome::Written if pending.is_built => {
                self.pending = None;
                return;
            }
            WriteOutcome::Written => {}
            WriteOutcome::Conflict => pending.conflicts = pending.conflicts.saturating_add(1),
            WriteOutcome::Failed => pending.has_failed = true,
        }

        if pending.has_failed || pending.conflicts >= MAX_CONFLICTS {
            for namespace in shares.keys() {
                self.findings.entry(namespace.clone()).or_default().outage = Some(update_failure(name));
            }
        }
    }
}

impl NodePlanner<'_> {
    /// Builds the spec, and evicts the largest namespaces until it fits.
    fn fit(&self, last: Option<&SignedBundle>, eviction: &mut Eviction) -> Result<NodeConfigSpec, PublishError> {
        let oversized = self.shares.iter().filter(|(_, share)| share.is_oversized());
        let oversized = oversized.map(|(namespace, _)| namespace.clone()).collect();
        let mut spec = self.assemble(&oversized);
        let mut size = stored_size(&spec)?;

        let inputs = self.hash(&oversized, size);
        if eviction.inputs != inputs {
            *eviction = Eviction { namespaces: oversized.clone(), inputs };
        }

        loop {
            let evicted = &eviction.namespaces;
            if *evicted != oversized {
                spec = self.assemble(evicted);
                size = stored_size(&spec)?;
            }

            if size <= MAX_SPEC_BYTES {
                let fragments = self.included(evicted).filter_map(|(_, share)| share.fragment.as_deref());
                let bundle = self.signer.shared(&Vec::from_iter(fragments), last.cloned())?;
                size += stored_size(&bundle.archive)? + stored_size(&bundle.record)?;
                spec.bundle = Some(bundle.archive);
                spec.signing = bundle.record;

                if size <= MAX_SPEC_BYTES {
                    return Ok(spec);
                }
            }

            let Some(largest) = self.largest(evicted)? else { return Ok(spec) };
            eviction.namespaces.insert(largest);
        }
    }

    fn included(&self, evicted: &BTreeSet<String>) -> impl Iterator<Item = (&String, &Share)> {
        let shares = self.shares.iter().map(|(namespace, share)| (namespace, &**share));
        shares.filter(|(namespace, share)| !share.members.is_empty() && !evicted.contains(*namespace))
    }

    /// Hashes everything that decides which namespaces fit. `size` is that of the spec without its bundle.
    fn hash(&self, oversized: &BTreeSet<String>, size: usize) -> u64 {
        let mut hasher = DefaultHasher::new();
        oversized.hash(&mut hasher);
        size.hash(&mut hasher);
        for fragment in self.included(oversized).filter_map(|(_, share)| share.fragment.as_ref()) {
            fragment.digest.hash(&mut hasher);
        }
        hasher.finish()
    }

    fn largest(&self, evicted: &BTreeSet<String>) -> Result<Option<String>, PublishError> {
        let mut sizes = BTreeMap::new();
        for (namespace, share) in self.included(evicted) {
            let mut alone = NodeConfigSpec::default();
            self.add_share(namespace, share, &mut alone);

            let mut size = stored_size(&alone)?;
            if let Some(fragment) = &share.fragment {
                size += self.signer.measure(fragment)?;
            }
            sizes.insert(size, namespace.clone());
        }
        Ok(sizes.into_values().next_back())
    }

    /// Builds a spec without the shared bundle.
    fn assemble(&self, evicted: &BTreeSet<String>) -> NodeConfigSpec {
        let mut spec = NodeConfigSpec::default();
        for (namespace, share) in self.included(evicted) {
            self.add_share(namespace, share, &mut spec);
        }
        spec
    }

    fn add_share(&self, namespace: &str, share: &Share, spec: &mut NodeConfigSpec) {
        let Context { cluster, credentials, .. } = self.context;
        let live = self.live.map(|live| &live.spec);

        let profiles = ProfileIndex::new(&cluster.profiles, namespace);
        for (pod, entry) in &share.members {
            spec.pods.insert(pod.uid.clone(), entry.clone());
            profiles.fill(pod, by_name(&cluster.namespaces, namespace), live, spec);
        }

        credentials.fill(namespace, &share.credential_terms, self.name, self.live, spec);

        for workload in &share.dedicated {
            let bundle = match &share.bundles {
                Some(bundles) => bundles.get(workload).cloned(),
                None => live.and_then(|live| SignedBundle::dedicated(live, workload)),
            };
            if let Some(SignedBundle { archive, record }) = bundle {
                spec.dedicated_bundles.insert(workload.clone(), archive);
                spec.dedicated_signing.insert(workload.clone(), record);
            }
        }
    }

    /// Returns the reason for each pod that cannot run, by UID, up to [`MAX_REJECTED_BYTES`].
    fn rejected_pods(&self, evicted: &BTreeSet<String>) -> BTreeMap<String, String> {
        let invalid = self.shares.values().flat_map(|share| &share.rejected);
        let invalid = invalid.map(|(uid, reason)| (uid, reason.as_str()));
        let evicted = evicted.iter().filter_map(|namespace| self.shares.get(namespace));
        let evicted = evicted.flat_map(|share| &share.members).map(|(pod, _)| (&pod.uid, EVICTION_REASON));

        let mut rejected = BTreeMap::new();
        let mut size = 0;
        for (uid, reason) in invalid.chain(evicted) {
            let reason = shorten(reason);
            size += stored_size(&(uid, &reason)).unwrap_or(MAX_REJECTED_BYTES);
            if size >= MAX_REJECTED_BYTES {
                break;
            }
            rejected.insert(uid.clone(), reason);
        }
        rejected
    }

    fn findings(&self, spec: &NodeConfigSpec, evicted: &BTreeSet<String>) -> BTreeMap<String, NodeFindings> {
        let records = spec.dedicated_signing.values().chain([&spec.signing]);
        let excluded = records.flat_map(|record| record.excluded.keys()).map(|name| (name, EXCLUSION_REASON));
        let evicted = evicted.iter().map(|name| (name, EVICTION_REASON));

        let mut findings: BTreeMap<_, NodeFindings> = BTreeMap::new();
        for (namespace, reason) in excluded.chain(evicted) {
            let outage = format!("node {} omits this namespace: {reason}", self.name);
            findings.entry(namespace.clone()).or_default().outage = Some(outage);
        }

        for NodePod { name, endpoint, containers, .. } in spec.pods.values() {
            if let Some(warning) = containers.values().find_map(|container| container.warning.as_ref()) {
                let unconfined = &mut findings.entry(endpoint.tenant.clone()).or_default().unconfined;
                unconfined.entry(endpoint.workload_id.clone()).or_insert_with(|| format!("pod {name}: {warning}"));
            }
        }
        findings
    }
}

/// Describes the outage of a node that keeps its previous bundles. The cause may quote other namespaces.
pub(super) fn update_failure(node: &str) -> String {
    format!(
        "node {node} keeps its previous rules: failed to update its NodeConfig; ask an administrator to check \
         nova-controller and the node's agent"
    )
}

/// Labels a node once its agent is ready. The label stays while the agent is not, because the kubelet and the DaemonSet
/// controller delete running pods whose node selector no longer matches.
fn labels(name: &str, node: &ObjectMeta, live: Option<&NodeConfig>) -> Option<Write> {
    let status = live?.status.as_ref()?;
    if !status.ready {
        return None;
    }

    let is_set = |label: &str| node.labels.as_ref().and_then(|own| own.get(label)).is_some_and(|own| own == "true");
    let mut labels = serde_json::Map::new();
    if !is_set(NODE_READY_LABEL) {
        labels.insert(NODE_READY_LABEL.to_owned(), "true".into());
    }
    if status.kata_problem.is_empty() && !is_set(NODE_KATA_LABEL) {
        labels.insert(NODE_KATA_LABEL.to_owned(), "true".into());
    }

    if labels.is_empty() {
        return None;
    }
    Some(Write::NodeLabels { node: name.to_owned(), labels: labels.into() })
}
