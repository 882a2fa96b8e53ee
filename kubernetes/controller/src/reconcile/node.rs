//! Builds the NodeConfig and the labels of one node.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::Ordering;

use kube::api::ObjectMeta;
use nova_daemon::error_chain::format_error_chain;
use nova_kube_api::names::{NODE_KATA_LABEL, NODE_READY_LABEL};
use nova_kube_api::node_config::{NodeConfig, NodeConfigSpec, NodePod};
use nova_policy::publish::PublishError;
use serde::Serialize;

use super::bundles::{BundleSigner, Contents, Fragment};
use super::settings::Settings;
use crate::cache::by_name;
use crate::cluster::Cluster;
use crate::credentials::Credentials;
use crate::keys::Keys;
use crate::metrics::Metrics;
use crate::pods::{Backends, Member};
use crate::profiles::ProfileIndex;
use crate::writes::{Write, owned_by, shorten};

/// Maximum size of a spec as JSON. etcd accepts 1.5 MiB, and the status and the rejected pods need room too.
const MAX_SPEC_BYTES: usize = 1 << 20;
/// Maximum size of the published reasons for rejected pods. The others cannot start either.
const MAX_REJECTED_BYTES: usize = 200 << 10;
/// Interval in milliseconds at which an [`Eviction`] is checked even if the node's pods and rules are unchanged.
const EVICTION_INTERVAL: u64 = 300_000;
const EVICTION_REASON: &str = "the NodeConfig would exceed 1 MiB, and this namespace has the largest share; \
                               use fewer rules, ports or dedicated pods, or spread the pods over more nodes";

/// The contributions of all namespaces to one node.
pub(super) struct NodeInputs<'a> {
    pub(super) name: &'a str,
    node: &'a ObjectMeta,
    pub(super) members: Vec<&'a Member>,
    /// The UID of each pod that cannot run, with the reason.
    pub(super) rejected: Vec<(&'a String, &'a String)>,
    /// The policy data by namespace.
    pub(super) fragments: BTreeMap<&'a str, &'a Fragment>,
    /// The Services that the pods of each namespace may call.
    pub(super) services: Vec<(&'a str, &'a Backends)>,
}

/// The inputs that all nodes of one reconciliation share.
pub(super) struct NodePlanner<'a> {
    cluster: &'a Cluster,
    credentials: &'a Credentials<'a>,
    bundles: BundleSigner<'a>,
    profiles: ProfileIndex<'a>,
    metrics: &'a Metrics,
    now_ms: u64,
}

#[derive(Default)]
pub(super) struct NodePlan {
    pub(super) writes: Vec<Write>,
    pub(super) eviction: Option<Eviction>,
    /// The namespaces whose rules the node does not get, each with the reason.
    pub(super) excluded: BTreeMap<String, String>,
}

/// The namespaces that are left out of a NodeConfig because of its size. Otherwise it could not be written at all, and
/// one namespace would block the revocations of the others.
pub(super) struct Eviction {
    namespaces: BTreeSet<String>,
    /// A hash of the inputs. Measuring the namespaces is expensive, so it is not repeated for the same ones.
    inputs: u64,
}

impl<'a> NodeInputs<'a> {
    pub(super) fn new(name: &'a str, node: &'a ObjectMeta) -> Self {
        Self { name, node, members: Vec::new(), rejected: Vec::new(), fragments: BTreeMap::new(), services: Vec::new() }
    }

    fn hash(&self, now_ms: u64) -> u64 {
        let mut hasher = DefaultHasher::new();
        for member in &self.members {
            member.pod.uid.hash(&mut hasher);
        }
        for fragment in self.fragments.values() {
            fragment.digest.hash(&mut hasher);
        }
        (now_ms / EVICTION_INTERVAL).hash(&mut hasher);
        hasher.finish()
    }

    /// Returns the reason for each pod that cannot run, by UID, up to [`MAX_REJECTED_BYTES`].
    fn rejected_pods(&self, evicted: &BTreeSet<String>) -> BTreeMap<String, String> {
        let invalid = self.rejected.iter().map(|&(uid, reason)| (uid, reason.as_str()));
        let evicted = self
            .members
            .iter()
            .filter(|member| evicted.contains(&member.pod.namespace))
            .map(|member| (&member.pod.uid, EVICTION_REASON));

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
}

impl<'a> NodePlanner<'a> {
    pub(super) fn new(
        cluster: &'a Cluster,
        credentials: &'a Credentials<'a>,
        settings: &'a Settings,
        keys: &'a Keys,
        metrics: &'a Metrics,
        now_ms: u64,
    ) -> Self {
        Self {
            cluster,
            credentials,
            profiles: ProfileIndex::new(&cluster.profiles),
            bundles: BundleSigner::new(settings, keys, now_ms),
            metrics,
            now_ms,
        }
    }

    pub(super) fn plan(&self, inputs: &NodeInputs<'_>, last: Option<&Eviction>) -> NodePlan {
        let live = by_name(&self.cluster.node_configs, inputs.name);
        let mut evicted = match last {
            Some(last) if last.inputs == inputs.hash(self.now_ms) => last.namespaces.clone(),
            _ => BTreeSet::new(),
        };

        let mut spec = match self.fit(inputs, live, &mut evicted) {
            Ok(spec) => spec,
            Err(error) => {
                tracing::error!(node = inputs.name, "failed to build the bundle: {}", format_error_chain(&error));
                self.metrics.errors.fetch_add(1, Ordering::Relaxed);
                return NodePlan::default();
            }
        };
        spec.rejected_pods = inputs.rejected_pods(&evicted);

        let mut excluded = spec.signing.excluded.clone();
        for namespace in &evicted {
            excluded.insert(namespace.clone(), EVICTION_REASON.to_owned());
        }

        let mut writes = Vec::from_iter(labels(inputs, live));
        let metadata = owned_by("Node", inputs.node, live.map(|live| &live.metadata));
        if live.is_none_or(|live| live.spec != spec || live.metadata != metadata) {
            writes.push(Write::NodeConfig(Box::new(NodeConfig { metadata, spec, status: None })));
        }

        let eviction = if evicted.is_empty() {
            None
        } else {
            Some(Eviction { namespaces: evicted, inputs: inputs.hash(self.now_ms) })
        };
        NodePlan { writes, eviction, excluded }
    }

    /// Builds the spec, and evicts the largest namespaces until it fits.
    fn fit(
        &self,
        inputs: &NodeInputs<'_>,
        live: Option<&NodeConfig>,
        evicted: &mut BTreeSet<String>,
    ) -> Result<NodeConfigSpec, PublishError> {
        let is_live = |spec: &NodeConfigSpec| live.is_some_and(|live| live.spec == *spec);
        let mut shares = BTreeSet::new();
        loop {
            let spec = self.build(inputs, live, &|namespace| !evicted.contains(namespace))?;
            if is_live(&spec) || stored_size(&spec)? <= MAX_SPEC_BYTES {
                return Ok(spec);
            }

            if shares.is_empty() {
                for &namespace in inputs.fragments.keys().filter(|namespace| !evicted.contains(**namespace)) {
                    let alone = self.build(inputs, live, &|other| other == namespace)?;
                    let size = stored_size(&alone)?;
                    shares.insert((size, namespace));
                }
            }

            let Some((_, largest)) = shares.pop_last() else { return Ok(spec) };
            evicted.insert(largest.to_owned());
        }
    }

    /// Builds the spec for the namespaces that `includes` accepts.
    fn build(
        &self,
        inputs: &NodeInputs<'_>,
        live: Option<&NodeConfig>,
        includes: &dyn Fn(&str) -> bool,
    ) -> Result<NodeConfigSpec, PublishError> {
        let members: Vec<_> = inputs.members.iter().copied().filter(|member| includes(&member.pod.namespace)).collect();
        let mut spec = NodeConfigSpec::default();
        for Member { pod, spec: endpoint, .. } in &members {
            let entry = NodePod { name: pod.name.clone(), endpoint: endpoint.clone(), ..NodePod::default() };
            spec.pods.insert(pod.uid.clone(), entry);
            let namespace = by_name(&self.cluster.namespaces, &pod.namespace);
            self.profiles.fill(pod, namespace, live.map(|live| &live.spec), &mut spec);
        }
        self.credentials.fill(inputs.name, live, &mut spec);

        let services = inputs.services.iter().filter(|(namespace, _)| includes(namespace));
        spec.services = services.flat_map(|(_, services)| Backends::clone(services)).collect();

        let fragments = inputs.fragments.iter().filter(|(namespace, _)| includes(namespace));
        let dedicated = members.iter().filter(|member| member.is_dedicated());
        let contents = Contents {
            node: inputs.name,
            fragments: fragments.map(|(_, fragment)| *fragment).collect(),
            dedicated: dedicated.map(|member| member.variant.workload().key().to_string()).collect(),
        };
        let count =
            self.bundles.fill(&contents, live.map_or(&NodeConfigSpec::default(), |live| &live.spec), &mut spec)?;
        self.metrics.signed_bundles.fetch_add(count as u64, Ordering::Relaxed);
        Ok(spec)
    }
}

/// Returns the size of `value` in etcd. The API server's JSON encoder escapes five characters that ours does not.
fn stored_size(value: &impl Serialize) -> serde_json::Result<usize> {
    let json = serde_json::to_string(value)?;
    Ok(json.len() + 5 * json.matches(['<', '>', '&', '\u{2028}', '\u{2029}']).count())
}

/// Labels a node once its agent is ready. The label stays while the agent is not, because the kubelet and the DaemonSet
/// controller delete running pods whose node selector no longer matches.
fn labels(inputs: &NodeInputs<'_>, live: Option<&NodeConfig>) -> Option<Write> {
    let status = live?.status.as_ref()?;
    if !status.ready {
        return None;
    }

    let is_set =
        |label: &str| inputs.node.labels.as_ref().and_then(|own| own.get(label)).is_some_and(|own| own == "true");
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
    Some(Write::NodeLabels { node: inputs.name.to_owned(), labels: labels.into() })
}
