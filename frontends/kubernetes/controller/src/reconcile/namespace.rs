//! The steps of a reconciliation that concern one namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nova_daemon::error_chain::format_error_chain;
use nova_kube_api::policy::{PolicyState, PolicyStateSpec};
use nova_model::Table;
use nova_policy::compile::{AffectedNodes, Compiled};
use nova_policy::queue::{NO_TENANT, WorkQueue};
use nova_policy::rules::RuleSet;

use super::bundles::{BundleSigner, Fragment};
use super::context::{Context, is_same, set_result};
use super::node::{NodeFindings, update_failure};
use super::share::{Share, Shares};
use crate::cache::{by_name, in_namespace};
use crate::ceilings::tenant_settings;
use crate::cluster::Cluster;
use crate::memo::{Input, Memo, input, reuse};
use crate::pods::{Member, NamespacePods, Services, SocketPolicies};
use crate::policies::{self, Approvers, NamespaceGate, Reviewed, Selector, Sources, Warnings, service};
use crate::profiles::{ProfileReviews, Reviewer};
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
    /// Finds the nodes that a change affects, so that the others keep their fragments.
    compiler: Compiled,
    compiled: Memo<CompiledRules>,
    warnings: Memo<Warnings>,
    profiles: ProfileReviews,
    /// The snapshot that the next report describes. The caches may have newer objects by then.
    snapshot: Arc<Cluster>,
    /// The namespaces whose results the steps use.
    pub(super) dependencies: BTreeSet<String>,
    pub(super) shares: Shares,
    /// The new shares that wait for their dedicated bundles, by node. Meanwhile, `shares` has the previous ones.
    unsigned: BTreeMap<String, Share>,
    /// The order in which those nodes are signed for. It can also have nodes that no longer wait.
    signing_order: WorkQueue<String>,
    /// Whether the last compilation has changed the rules in force or the namespace's settings.
    pub(super) has_new_rules: bool,
    pub(super) counts: Counts,
}

/// A namespace's part of the controller's gauges.
#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) pods: u64,
    pub(super) rejected_pods: u64,
    pub(super) held_policies: u64,
    pub(super) invalid_policies: u64,
    pub(super) degraded_policies: u64,
    pub(super) is_in_audit_mode: bool,
}

#[derive(Default)]
struct CompiledRules {
    /// The policy data for each node that runs a pod of the namespace.
    fragments: BTreeMap<String, Arc<Fragment>>,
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
            compiler: Compiled::default(),
            compiled: Memo::default(),
            warnings: Memo::default(),
            profiles: ProfileReviews::default(),
            snapshot: Arc::default(),
            dependencies: BTreeSet::new(),
            shares: Shares::new(),
            unsigned: BTreeMap::new(),
            signing_order: WorkQueue::new(1),
            has_new_rules: false,
            counts: Counts::default(),
        }
    }

    /// Translates the pods, and adds them to `context` for the next steps.
    pub(super) fn translate_pods(&mut self, context: &mut Context) {
        let Context { cluster, settings, .. } = &*context;
        let pods = || in_namespace(&cluster.pods, &self.name);
        let services = || in_namespace(&cluster.services, &self.name);
        let policies = || in_namespace(&cluster.endpoint_policies, &self.name);

        let callers = policies::caller_namespaces(in_namespace(&cluster.policies, &self.name));
        let callers = reuse(&self.pods.value.callers, callers);
        let tenant = tenant_settings(by_name(&cluster.namespaces, &self.name), &cluster.ceilings);
        let tenant = reuse(&self.pods.value.settings, tenant);
        self.has_new_rules = !Arc::ptr_eq(&tenant, &self.pods.value.settings);

        let inputs = pods().map(input).chain(services().map(input)).chain(policies().map(input));
        let inputs = inputs.chain([input(&callers), input(&tenant)]).collect();
        self.pods.update(inputs, |last| {
            let services: Vec<_> = services().map(Arc::as_ref).collect();
            let sockets = SocketPolicies::new(policies().map(Arc::as_ref), &services);
            let translated = NamespacePods::new(pods(), &services, sockets, &settings.trust_domain, last);
            Arc::new(NamespacePods { callers, settings: tenant, ..translated })
        });
        self.export_pods(context);
    }

    /// Lets other namespaces use the translated pods. Returns whether they have changed.
    pub(super) fn export_pods(&self, context: &mut Context) -> bool {
        set_result(&mut context.workloads, &self.name, &self.pods.value)
    }

    /// Lets other namespaces use the rules in force. Returns whether they have changed.
    pub(super) fn export_review(&self, context: &mut Context) -> bool {
        set_result(&mut context.reviews, &self.name, &self.reviewed.value)
    }

    pub(super) fn review(&mut self, context: &Context) {
        let Context { cluster, workloads, credentials, settings, keys, .. } = context;
        let policies: Vec<_> = in_namespace(&cluster.policies, &self.name).collect();
        let mut services = policies::service_namespaces(&policies, &self.name);
        services.extend(service::aliased_namespaces(&self.name, workloads));
        self.dependencies = services.iter().copied().map(str::to_owned).collect();
        let services = services.into_iter().filter_map(|name| workloads.get(name)).map(input);
        let (bound, mut definitions): (Vec<_>, Vec<_>) = credentials.declarations(&self.name).unzip();

        let inputs = policies.iter().copied().map(input).chain(services).chain(bound.into_iter().map(input)).collect();
        let sources = self.sources.update(inputs, |last| {
            definitions.push(("externalCAs".to_owned(), settings.external_cas.clone()));
            let servers = credentials.required_servers(&self.name);
            let expand = |rule| {
                // The review withholds such a rule. Omitting it here would count as its removal.
                let mismatch = servers.check(&rule).err();

                let mut expansion = service::expand(rule, &self.name, workloads)?;
                expansion.warning = mismatch.or(expansion.warning);
                Ok(expansion)
            };
            reuse(last, Sources::new(&policies, definitions, servers.clone(), &expand))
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
        let reviewed = self.reviewed.update(inputs, |last| {
            self.has_new_rules = true;
            Arc::new(self.gate.review(sources, approvers, last))
        });

        self.peers.update(vec![input(reviewed)], |_| {
            let peers = reviewed.rules.rules.iter().filter_map(|rule| policies::peer_namespace(rule));
            Arc::new(peers.map(str::to_owned).collect())
        });
        self.dependencies.extend(self.peers.value.iter().cloned());
        self.dependencies.remove(&self.name);

        self.snapshot = Arc::clone(cluster);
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
    pub(super) fn compile(&mut self, context: &Context) {
        let Context { workloads, settings, .. } = context;
        let pods = &self.pods.value;
        let rules = &self.reviewed.value.rules;

        let peers = || self.peers.value.iter().filter_map(|name| workloads.get(name)).map(|pods| &pods.variants);
        let inputs = peers().map(input).chain([input(pods), input(&self.reviewed.value)]).collect();
        self.compiled.update(inputs, |last| {
            let resolved = rules.rules.iter().flat_map(|rule| Selector(workloads).resolve_ports(rule)).map(Arc::new);
            let rules = RuleSet {
                rules: resolved.collect(),
                inactive: rules.inactive.clone(),
                credentials: rules.credentials.clone(),
                ..RuleSet::default()
            };

            let own = pods.members.iter().map(Member::row);
            let rows = own.chain(peers().flat_map(|variants| variants.iter()).map(|variant| variant.row.clone()));
            let tenants = [(self.name.clone(), pods.settings.as_ref().clone())].into();
            let table = Table { tenants, lists_every_pod: true, ..Table::new(&settings.trust_domain, rows.collect()) };

            let affected = self.compiler.update(&rules, Some(&table));
            Arc::new(CompiledRules::new(&self.compiler, &affected, last))
        });
    }

    /// Divides the compiled namespace among its nodes. Shares with dedicated pods wait for [`Self::sign_next`].
    pub(super) fn divide(&mut self, context: &Context) {
        let pods = Arc::clone(&self.pods.value);
        let mut shares: BTreeMap<&str, Share> = BTreeMap::new();
        for member in &pods.members {
            shares.entry(&member.pod.node).or_default().add_member(member);
        }
        for (pod, reason) in &pods.rejected {
            shares.entry(&pod.node).or_default().rejected.insert(pod.uid.clone(), reason.clone());
        }
        self.shares.retain(|node, _| shares.contains_key(node.as_str()));

        // The shares that are still waiting are older than these, and must never be published after them.
        let superseded = std::mem::take(&mut self.unsigned);
        let mut changed = Vec::new();
        let mut unchanged = Vec::new();

        let credential_terms = Arc::new(context.credentials.terms(&self.name));
        for (node, mut share) in shares {
            share.fragment = self.compiled.value.fragments.get(node).cloned();
            share.credential_terms = Arc::clone(&credential_terms);
            if !share.lacks_bundles() {
                self.set_share(node.to_owned(), share);
                continue;
            }

            let last = superseded.get(node).or(self.shares.get(node).map(Arc::as_ref));
            if !last.is_some_and(|last| is_same(last.fragment.as_ref(), share.fragment.as_ref())) {
                changed.push(node.to_owned());
            } else if !superseded.contains_key(node) {
                unchanged.push(node.to_owned());
            }
            self.unsigned.insert(node.to_owned(), share);
        }

        self.signing_order.submit(&self.name, changed);
        self.signing_order.submit(NO_TENANT, unchanged);
    }

    pub(super) fn has_unsigned_shares(&self) -> bool {
        !self.unsigned.is_empty()
    }

    /// Signs dedicated bundles until the share of one node has changed, so that this node need not wait for the rest.
    pub(super) fn sign_next(&mut self, context: &Context, now_ms: u64) {
        while let Some(turn) = self.signing_order.pop(|_| true) {
            let waiting = self.unsigned.remove_entry(&turn.item);
            self.signing_order.finish(turn);
            let Some((node, mut share)) = waiting else { continue };

            let last = self.shares.get(&node).map(Arc::as_ref);
            let live = by_name(&context.cluster.node_configs, &node).map(|live| &live.spec);
            if let Err(error) = share.sign(&BundleSigner::new(context, &node, now_ms), last, live) {
                tracing::error!(node, "failed to build a dedicated bundle: {}", format_error_chain(&error));
                context.metrics.errors.fetch_add(1, Ordering::Relaxed);
            }

            if self.set_share(node, share) {
                return;
            }
        }
    }

    /// Releases the waiting shares. Their nodes keep the dedicated bundles that they have.
    pub(super) fn skip_signing(&mut self) {
        while let Some((node, share)) = self.unsigned.pop_first() {
            self.set_share(node, share);
        }
    }

    /// Sets the share of a node, and returns whether it has changed.
    fn set_share(&mut self, node: String, mut share: Share) -> bool {
        if share.lacks_bundles() {
            share.credential_terms = Arc::default();
        }
        if self.shares.get(&node).is_some_and(|last| **last == share) {
            return false;
        }

        self.shares.insert(node, Arc::new(share));
        true
    }

    /// Reviews the SyscallProfiles, and returns all status updates. `findings` are those of the namespace's nodes.
    pub(super) fn report(&mut self, context: &Context, findings: &[NodeFindings], now_ms: u64) -> Vec<Write> {
        let Context { workloads, reviews, settings, keys, .. } = context;
        let cluster = std::mem::take(&mut self.snapshot);
        let unconfined = findings.iter().flat_map(|node| node.unconfined.clone()).collect();

        let mut outages: Vec<_> = findings.iter().filter_map(|node| node.outage.clone()).collect();
        let unsigned = self.shares.iter().filter(|(_, share)| share.lacks_bundles());
        outages.extend(unsigned.map(|(node, _)| update_failure(node)));

        let mut writes = Vec::new();
        let approvals: Vec<_> = in_namespace(&cluster.approvals, &self.name).collect();
        let reviewer = Reviewer {
            keys,
            approvers: settings.approvers.as_ref(),
            security_approvers: &settings.security_approvers,
            approvals: &approvals,
            now_ms,
        };
        let verdicts = self.profiles.update(&cluster.profiles, &self.name, &reviewer, &unconfined, &mut writes);
        writes.extend(context.credentials.status_updates(&self.name));

        let reviewed = &self.reviewed.value;
        let compiled = &self.compiled.value;

        let peers = || self.peers.value.iter().filter_map(|name| reviews.get(name));
        let inputs: Vec<Input> = peers().map(input).chain([input(compiled)]).collect();
        let warnings = self.warnings.update(inputs, |_| {
            let halves = peers().flat_map(|peer| &peer.rules.rules);
            let halves = halves.filter(|rule| policies::peer_namespace(rule) == Some(&self.name));
            Arc::new(Warnings::new(
                reviewed,
                &self.pods.value.settings,
                &compiled.problems,
                halves,
                &Selector(workloads),
            ))
        });

        for approval in &approvals {
            writes.extend(policies::approval_update(approval, reviewed, &verdicts));
        }

        let endpoint_policies = in_namespace(&cluster.endpoint_policies, &self.name);
        writes.extend(endpoint_policies.filter_map(|policy| self.pods.value.sockets.status_update(policy)));

        let NamespacePods { members, rejected, .. } = &*self.pods.value;
        self.counts = Counts { pods: members.len() as u64, rejected_pods: rejected.len() as u64, ..Counts::default() };
        self.counts.is_in_audit_mode = self.pods.value.settings.audit;
        for policy in in_namespace(&cluster.policies, &self.name) {
            let (state, write) = policies::policy_update(policy, reviewed, warnings, &outages);
            writes.extend(write);
            self.counts.held_policies += u64::from(state == "Held");
            self.counts.invalid_policies += u64::from(state == "Invalid");
            self.counts.degraded_policies += u64::from(state == "Degraded");
        }
        writes
    }
}

impl CompiledRules {
    fn new(compiled: &Compiled, affected: &AffectedNodes, last: &Self) -> Self {
        let mut problems: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (rule, problem) in compiled.problems() {
            problems.entry(rule.entry.id.clone()).or_default().push(policies::describe_mismatch(rule, problem));
        }
        for messages in problems.values_mut() {
            messages.dedup();
        }

        // The rows of peers are on the node without a name.
        let mut fragments = BTreeMap::new();
        for node in compiled.nodes().filter(|node| !node.is_empty()) {
            let fragment = if affected.contains(node) {
                Fragment::new(&compiled.node_data(node)).map(Arc::new)
            } else {
                last.fragments.get(node).cloned()
            };
            if let Some(fragment) = fragment {
                fragments.insert(node.to_owned(), fragment);
            }
        }
        Self { fragments, problems }
    }
}
