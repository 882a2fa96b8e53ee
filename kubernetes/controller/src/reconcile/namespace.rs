//! The steps of a reconciliation that concern one namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nova_kube_api::policy::{PolicyState, PolicyStateSpec};
use nova_model::{Placement, Table};
use nova_policy::compile::Compiled;
use nova_policy::rules::RuleSet;

use super::bundles::Fragment;
use super::node::NodeInputs;
use super::settings::Settings;
use crate::cache::{by_name, in_namespace};
use crate::cluster::Cluster;
use crate::credentials::Credentials;
use crate::keys::Keys;
use crate::memo::{Input, Memo, input, reuse};
use crate::pods::{Backends, NamespacePods, Services, SocketPolicies, Workloads};
use crate::policies::{self, Approvers, NamespaceGate, Reviewed, Selector, Sources, Warnings, service};
use crate::profiles::Verdicts;
use crate::writes::{Write, owned_by};

/// The gate of a namespace, and the last result of each step.
pub(super) struct NamespaceState {
    name: String,
    gate: NamespaceGate,
    pods: Memo<NamespacePods>,
    sources: Memo<Sources>,
    reviewed: Memo<Reviewed>,
    /// The other namespaces that the rules in force name.
    peers: Memo<BTreeSet<String>>,
    compiled: Memo<CompiledRules>,
    /// The Services that the namespace's nodes need.
    callable: Memo<Backends>,
    warnings: Memo<Warnings>,
}

#[derive(Default)]
struct CompiledRules {
    /// The policy data for each node that runs a pod of the namespace.
    fragments: BTreeMap<String, Fragment>,
    /// The compiler's problems, by rule ID.
    problems: BTreeMap<String, Vec<String>>,
}

impl NamespaceState {
    pub(super) fn new(name: &str, cluster: &Cluster) -> Self {
        let stored = by_name(&cluster.policy_states, name).and_then(|state| state.spec.gate.as_ref());
        let gate = NamespaceGate::restore(stored, &crate::election::unique_id());

        let mut pods = Memo::<NamespacePods>::default();
        if let Some(state) = by_name(&cluster.policy_states, name) {
            pods.value =
                Arc::new(NamespacePods { services: Services::restore(&state.spec.services), ..Default::default() });
        }

        Self {
            name: name.to_owned(),
            gate,
            pods,
            sources: Memo::default(),
            reviewed: Memo::default(),
            peers: Memo::default(),
            compiled: Memo::default(),
            callable: Memo::default(),
            warnings: Memo::default(),
        }
    }

    pub(super) fn translate_pods(&mut self, cluster: &Cluster, settings: &Settings) -> Arc<NamespacePods> {
        let pods = || in_namespace(&cluster.pods, &self.name);
        let services = || in_namespace(&cluster.services, &self.name);
        let policies = || in_namespace(&cluster.endpoint_policies, &self.name);

        let inputs = pods().map(input).chain(services().map(input)).chain(policies().map(input)).collect();
        let translated = self.pods.update(inputs, |last| {
            let services: Vec<_> = services().map(Arc::as_ref).collect();
            let sockets = SocketPolicies::new(policies().map(Arc::as_ref), &services);
            Arc::new(NamespacePods::new(pods(), &services, sockets, &settings.trust_domain, last))
        });
        Arc::clone(translated)
    }

    pub(super) fn review(
        &mut self,
        cluster: &Cluster,
        workloads: &Workloads,
        credentials: &Credentials<'_>,
        settings: &Settings,
        keys: &Keys,
    ) -> Arc<Reviewed> {
        let policies: Vec<_> = in_namespace(&cluster.policies, &self.name).collect();
        let mut services = policies::service_namespaces(&policies, &self.name);
        services.extend(service::aliased_namespaces(&self.name, workloads));
        let services = services.into_iter().filter_map(|name| workloads.get(name)).map(input);
        let (bound, mut definitions): (Vec<_>, Vec<_>) = credentials.declarations(&self.name).unzip();

        let inputs = policies.iter().copied().map(input).chain(services).chain(bound.into_iter().map(input)).collect();
        let sources = self.sources.update(inputs, |last| {
            definitions.push(("externalCAs".to_owned(), settings.external_cas.clone()));
            let expand = |rule| {
                credentials.check_ca(&self.name, &rule)?;
                service::expand(rule, &self.name, workloads)
            };
            reuse(last, Sources::new(&policies, definitions, &expand))
        });

        let variants = &self.pods.value.variants;
        let approvals: Vec<_> = in_namespace(&cluster.approvals, &self.name).collect();
        let mut inputs = vec![input(sources)];
        let mut approvers = None;
        if let Some(approver_keys) = &settings.approvers {
            inputs.extend(approvals.iter().copied().map(input));
            inputs.push(input(variants));
            approvers = Some(Approvers { keys: approver_keys, signer: &keys.signing, approvals: &approvals, variants });
        }
        let reviewed = self.reviewed.update(inputs, |last| Arc::new(self.gate.review(sources, approvers, last)));

        self.peers.update(vec![input(reviewed)], |_| {
            Arc::new(reviewed.rules.rules.iter().filter_map(policies::peer_namespace).map(str::to_owned).collect())
        });
        Arc::clone(reviewed)
    }

    /// Returns the write that persists the gate. A namespace that never had a Policy needs none.
    pub(super) fn store_gate(&self, cluster: &Cluster) -> Option<Write> {
        let live = by_name(&cluster.policy_states, &self.name);
        let gate = &self.reviewed.value.stored;
        let services = self.pods.value.services.to_stored();

        let needs_write = match live {
            Some(live) => live.spec.gate != *gate || live.spec.services != services,
            None => in_namespace(&cluster.policies, &self.name).next().is_some(),
        };
        if !needs_write {
            return None;
        }

        let namespace = by_name(&cluster.namespaces, &self.name)?;
        let metadata = owned_by("Namespace", namespace, live.map(|live| &live.metadata));
        let spec = PolicyStateSpec { gate: gate.clone(), services };
        Some(Write::PolicyState(Box::new(PolicyState { metadata, spec })))
    }

    /// Compiles the rules against the namespace's own pods and the variants of its peers.
    pub(super) fn compile(&mut self, workloads: &Workloads, settings: &Settings) {
        let pods = &self.pods.value;
        let rules = &self.reviewed.value.rules;

        let peers = || self.peers.value.iter().filter_map(|name| workloads.get(name));
        let inputs = peers().chain([pods]).map(input).chain([input(&self.reviewed.value)]).collect();
        self.callable.update(inputs, |_| Arc::new(service::callable(&self.name, &rules.rules, workloads)));

        let peers = || peers().map(|pods| &pods.variants);
        let inputs = peers().map(input).chain([input(pods), input(&self.reviewed.value)]).collect();
        self.compiled.update(inputs, |_| {
            let resolved = rules.rules.iter().flat_map(|rule| Selector(workloads).resolve_ports(rule));
            let rules =
                RuleSet { rules: resolved.collect(), credentials: rules.credentials.clone(), ..RuleSet::default() };

            let own = pods.members.iter();
            let own = own.map(|member| Placement { node: Some(member.pod.node.clone()), ..member.variant.row.clone() });
            let rows = own.chain(peers().flat_map(|variants| variants.iter()).map(|variant| variant.row.clone()));
            let table = Table { trust_domain: settings.trust_domain.clone(), endpoints: rows.collect() };
            Arc::new(CompiledRules::new(&Compiled::new(&rules, &table)))
        });
    }

    /// Adds the namespace's pods and fragments to the inputs of their nodes.
    pub(super) fn distribute<'a>(&'a self, nodes: &mut BTreeMap<&str, NodeInputs<'a>>) {
        for member in &self.pods.value.members {
            if let Some(node) = nodes.get_mut(member.pod.node.as_str()) {
                node.members.push(member);
            }
        }

        for (pod, reason) in &self.pods.value.rejected {
            if let Some(node) = nodes.get_mut(pod.node.as_str()) {
                node.rejected.push((&pod.uid, reason));
            }
        }

        for (node, fragment) in &self.compiled.value.fragments {
            if let Some(node) = nodes.get_mut(node.as_str()) {
                node.services.push((&self.name, &self.callable.value));
                node.fragments.insert(&self.name, fragment);
            }
        }
    }

    /// Adds the status updates to `writes`, and returns the state of each Policy.
    pub(super) fn report(
        &mut self,
        cluster: &Cluster,
        workloads: &Workloads,
        reviews: &BTreeMap<String, Arc<Reviewed>>,
        outages: &[String],
        profile_verdicts: &Verdicts,
        writes: &mut Vec<Write>,
    ) -> Vec<&'static str> {
        let reviewed = &self.reviewed.value;
        let compiled = &self.compiled.value;

        let peers = || self.peers.value.iter().filter_map(|name| reviews.get(name));
        let inputs: Vec<Input> = peers().map(input).chain([input(compiled)]).collect();
        let warnings = self.warnings.update(inputs, |_| {
            let halves = peers().flat_map(|peer| &peer.rules.rules);
            let halves = halves.filter(|rule| policies::peer_namespace(rule) == Some(&self.name));
            Arc::new(Warnings::new(&reviewed.rules.rules, &compiled.problems, halves, &Selector(workloads)))
        });

        let approvals = in_namespace(&cluster.approvals, &self.name);
        writes.extend(approvals.filter_map(|approval| policies::approval_update(approval, reviewed, profile_verdicts)));

        let endpoint_policies = in_namespace(&cluster.endpoint_policies, &self.name);
        writes.extend(endpoint_policies.filter_map(|policy| self.pods.value.sockets.status_update(policy)));

        let mut states = Vec::new();
        for policy in in_namespace(&cluster.policies, &self.name) {
            let (state, write) = policies::policy_update(policy, reviewed, warnings, outages);
            writes.extend(write);
            states.push(state);
        }
        states
    }
}

impl CompiledRules {
    fn new(compiled: &Compiled<'_>) -> Self {
        let mut problems: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (rule, problem) in compiled.problems() {
            problems.entry(rule.entry.id.clone()).or_default().push(policies::describe(problem));
        }
        for messages in problems.values_mut() {
            messages.dedup();
        }

        // The rows of peers are on the node without a name.
        let nodes = compiled.nodes().filter(|node| !node.is_empty());
        let fragments = nodes.map(|node| (node.to_owned(), Fragment::new(&compiled.node_data(node)))).collect();
        Self { fragments, problems }
    }
}
