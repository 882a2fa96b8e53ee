//! Compiles each tenant alone, so that the cost of a change does not depend on the size of the fleet.
//!
//! A tenant's rules are resolved against its own pods and the *variants* of the other tenants' workloads that they name.
//! A variant is one distinct form of a workload's replicas, so moving a pod changes none. A node's data is the union of
//! its tenants' parts, and equals that of one [`Compiled`] for the whole fleet.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use nova_daemon::report::Diagnostic;
use nova_engine::data::NodeData;
use nova_model::{Table, TenantSettings, Workload};
use nova_proto::ids::{WorkloadId, WorkloadKey};

use super::fleet::{Fleet, Replica};
use super::{AffectedNodes, Compiled, emit};
use crate::rules::{Destination, PeerTenant, Rule, RuleSet, Source};

/// The node of another tenant's variants. No real node has this name.
const NO_NODE: &str = "";

/// A workload table, divided by tenant. Another allocation of a tenant counts as a change.
#[derive(Clone, Default)]
pub(crate) struct TenantTables {
    pub(crate) trust_domain: String,
    pub(crate) tenants: BTreeMap<String, Arc<TenantTable>>,
}

/// The part of a workload table that concerns one tenant.
#[derive(Default, PartialEq)]
pub(crate) struct TenantTable {
    /// The settings as they are written. Those in force come from the change gate.
    pub(crate) settings: Option<TenantSettings>,
    replicas: Vec<Replica>,
    /// The first replica of each variant, in the order of the workloads' names.
    variants: Vec<Replica>,
    /// The nodes of the replicas. `None` stands for every node.
    nodes: BTreeSet<Option<String>>,
    /// The workloads that have a dedicated supervisor, each with its node.
    pub(crate) dedicated: BTreeSet<(WorkloadKey, Option<String>)>,
}

/// The compiled rules of all tenants.
#[derive(Default)]
pub(crate) struct CompiledTenants {
    table: TenantTables,
    tenants: BTreeMap<String, CompiledTenant>,
    /// The tenants that have pods on each node.
    by_node: BTreeMap<Option<String>, BTreeSet<String>>,
}

/// The compiled tenants of one node. Later updates do not change them.
pub(crate) struct NodeParts(Vec<Arc<Compiled>>);

#[derive(Default)]
struct CompiledTenant {
    compiled: Arc<Compiled>,
    /// The tenant's rules, and the credentials that they name.
    rules: RuleSet,
    settings: Option<TenantSettings>,
    /// The use that the rules make of each other tenant.
    peers: BTreeMap<String, PeerUse>,
    /// The variants of other tenants that it was compiled with.
    peer_variants: Vec<Replica>,
    /// Whether the rules or the settings have changed since it was compiled.
    has_new_rules: bool,
}

/// The workloads of another tenant that a tenant's rules depend on.
#[derive(Default)]
struct PeerUse {
    names: BTreeSet<WorkloadId>,
    has_selector: bool,
    /// A caller's `"*"` needs one workload at most, because it is reported if it matches none.
    has_any_caller: bool,
}

impl TenantTables {
    /// Divides `table`, and shares each tenant that is the same in `previous`.
    pub(crate) fn new(table: &Table, previous: &Self) -> Self {
        let mut tenants = BTreeMap::<&str, TenantTable>::new();
        for (name, settings) in &table.tenants {
            tenants.entry(name).or_default().settings = Some(settings.clone());
        }

        // Comparing a row only with the last one that has its labels can repeat a variant, but takes linear time.
        let mut last_variants = HashMap::<_, Arc<Workload>>::new();
        for row in &table.endpoints {
            let workload = &row.endpoint.workload;
            let tenant = tenants.entry(workload.tenant.as_str()).or_default();

            let key = (&workload.tenant, &workload.id, &workload.labels);
            let variant = last_variants.get(&key).filter(|variant| ***variant == *workload).cloned();
            let is_new_variant = variant.is_none();

            let workload = variant.unwrap_or_else(|| Arc::new(workload.clone()));
            let replica = Replica { workload, pod_uid: row.endpoint.pod_uid.clone(), node: row.node.clone() };
            if is_new_variant {
                last_variants.insert(key, Arc::clone(&replica.workload));
                tenant.variants.push(Replica { node: Some(NO_NODE.to_owned()), ..replica.clone() });
            }
            if row.dedicated {
                tenant.dedicated.insert((replica.workload.key(), row.node.clone()));
            }

            tenant.nodes.insert(row.node.clone());
            tenant.replicas.push(replica);
        }

        let mut divided = Self { trust_domain: table.trust_domain.clone(), tenants: BTreeMap::new() };
        for (name, mut tenant) in tenants {
            tenant.variants.sort_by(|left, right| left.workload.id.cmp(&right.workload.id));
            let unchanged = previous.tenants.get(name).filter(|previous| ***previous == tenant);
            divided.tenants.insert(name.to_owned(), unchanged.cloned().unwrap_or_else(|| Arc::new(tenant)));
        }

        divided
    }

    /// Returns the variants of all workloads.
    pub(crate) fn variants(&self) -> impl Iterator<Item = &Workload> {
        self.tenants.values().flat_map(|tenant| &tenant.variants).map(|variant| &*variant.workload)
    }

    /// Returns the settings of the tenants that have any.
    pub(crate) fn settings(&self) -> BTreeMap<String, TenantSettings> {
        self.tenants.iter().filter_map(|(name, tenant)| Some((name.clone(), tenant.settings.clone()?))).collect()
    }

    /// Returns the tenants that have other variants or settings in `next`.
    pub(crate) fn changed_variants<'a>(&'a self, next: &'a Self) -> BTreeSet<&'a str> {
        let mut changed = self.changed_tenants(next);
        changed.retain(|name| match (self.tenants.get(*name), next.tenants.get(*name)) {
            (Some(old), Some(new)) => old.settings != new.settings || !is_same_variants(&old.variants, &new.variants),
            _ => true,
        });
        changed
    }

    fn changed_tenants<'a>(&'a self, next: &'a Self) -> BTreeSet<&'a str> {
        let mut changed = BTreeSet::new();
        for (name, old) in &self.tenants {
            if next.tenants.get(name).is_none_or(|new| !Arc::ptr_eq(old, new)) {
                changed.insert(name.as_str());
            }
        }

        changed.extend(next.tenants.keys().filter(|name| !self.tenants.contains_key(*name)).map(String::as_str));
        changed
    }
}

impl CompiledTenants {
    /// Replaces the rules and the tenant settings in force. They take effect in the next [`Self::update`].
    pub(crate) fn set_rules(&mut self, rules: &RuleSet, settings: &BTreeMap<String, TenantSettings>) {
        let mut by_tenant = divide_rules(rules);
        for name in by_tenant.keys().copied().chain(settings.keys().map(String::as_str)) {
            if !self.tenants.contains_key(name) {
                self.tenants.insert(name.to_owned(), CompiledTenant::default());
            }
        }

        for (name, tenant) in &mut self.tenants {
            tenant.set_rules(by_tenant.remove(name.as_str()).unwrap_or_default(), settings.get(name));
        }
    }

    /// Replaces the table, and compiles the tenants whose inputs have changed. Returns the nodes that each may affect.
    pub(crate) fn update(&mut self, table: &TenantTables) -> BTreeMap<String, AffectedNodes> {
        let previous = std::mem::replace(&mut self.table, table.clone());
        let changed = previous.changed_tenants(table);
        let changed_variants = previous.changed_variants(table);
        let has_new_domain = previous.trust_domain != table.trust_domain;

        for name in &changed {
            self.tenants.entry((*name).to_owned()).or_default();
            self.move_tenant(name, previous.tenants.get(*name), table.tenants.get(*name));
        }

        let mut affected = BTreeMap::new();
        for (name, tenant) in &mut self.tenants {
            let has_changed_peer = changed_variants.iter().any(|peer| tenant.peers.contains_key(*peer));
            let has_new_peers = (tenant.has_new_rules || has_changed_peer) && tenant.select_peers(table);
            if !(tenant.has_new_rules || has_new_peers || has_new_domain || changed.contains(name.as_str())) {
                continue;
            }

            let mut nodes = tenant.compile(name, table);
            if nodes.is_all {
                nodes = AffectedNodes::default();
                let versions = previous.tenants.get(name).into_iter().chain(table.tenants.get(name));
                nodes.add_nodes(versions.flat_map(|version| &version.nodes).map(Option::as_deref));
            }
            affected.insert(name.clone(), nodes);
        }

        self.tenants.retain(|name, tenant| !tenant.is_empty() || table.tenants.contains_key(name));
        affected
    }

    /// Returns the table of the last update.
    pub(crate) fn table(&self) -> &TenantTables {
        &self.table
    }

    /// Returns the problems of each rule.
    pub(crate) fn problems(&self) -> impl Iterator<Item = &(Arc<Rule>, Diagnostic)> {
        self.tenants.values().flat_map(|tenant| tenant.compiled.problems())
    }

    /// Returns the nodes that the table names, in sorted order.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &str> {
        self.by_node.keys().filter_map(Option::as_deref)
    }

    /// Returns the tenants that have pods on `node`, or only the tenant `only`.
    pub(crate) fn parts(&self, node: &str, only: Option<&str>) -> NodeParts {
        let everywhere = self.by_node.get(&None).into_iter().flatten();
        let placed = self.by_node.get(&Some(node.to_owned())).into_iter().flatten();

        let mut names: BTreeSet<_> = everywhere.chain(placed).collect();
        names.retain(|name| only.is_none_or(|only| only == *name));

        let tenants = names.into_iter().filter_map(|name| self.tenants.get(name));
        NodeParts(tenants.map(|tenant| Arc::clone(&tenant.compiled)).collect())
    }

    fn move_tenant(&mut self, name: &str, old: Option<&Arc<TenantTable>>, new: Option<&Arc<TenantTable>>) {
        let none = BTreeSet::new();
        let old = old.map_or(&none, |table| &table.nodes);
        let new = new.map_or(&none, |table| &table.nodes);

        for node in old.difference(new) {
            let Some(tenants) = self.by_node.get_mut(node) else { continue };
            tenants.remove(name);
            if tenants.is_empty() {
                self.by_node.remove(node);
            }
        }

        for node in new.difference(old) {
            self.by_node.entry(node.clone()).or_default().insert(name.to_owned());
        }
    }
}

impl NodeParts {
    /// Returns the data of `node`. `common` is the result of [`common_data`].
    pub(crate) fn node_data(&self, node: &str, common: &NodeData) -> NodeData {
        let mut data = NodeData { node: node.to_owned(), ..common.clone() };
        for part in &self.0 {
            data.merge(part.node_data(node));
        }
        data
    }
}

impl CompiledTenant {
    fn set_rules(&mut self, rules: RuleSet, settings: Option<&TenantSettings>) {
        let is_same = is_same_rules(&self.rules.rules, &rules.rules)
            && is_same_rules(&self.rules.inactive, &rules.inactive)
            && self.rules.credentials == rules.credentials
            && self.settings.as_ref() == settings;
        if is_same {
            return;
        }

        self.peers.clear();
        for rule in &rules.rules {
            if let Some(PeerTenant::Caller(peer) | PeerTenant::Callee(peer)) = &rule.peer_tenant {
                self.peers.entry(peer.to_string()).or_default().add(rule);
            }
        }

        self.rules = rules;
        self.settings = settings.cloned();
        self.has_new_rules = true;
    }

    /// Updates the variants of other tenants, and returns whether they have changed.
    fn select_peers(&mut self, table: &TenantTables) -> bool {
        let mut variants = Vec::new();
        for (name, used) in &self.peers {
            if let Some(peer) = table.tenants.get(name) {
                variants.extend(used.select(&peer.variants));
            }
        }

        let has_changed = !is_same_variants(&self.peer_variants, &variants);
        self.peer_variants = variants;
        has_changed
    }

    fn compile(&mut self, name: &str, table: &TenantTables) -> AffectedNodes {
        let own = table.tenants.get(name).into_iter().flat_map(|own| &own.replicas);
        let replicas = own.chain(&self.peer_variants).cloned().collect();
        let settings = self.settings.iter().map(|settings| (name.to_owned(), settings.clone())).collect();
        let fleet = Fleet::with_replicas(table.trust_domain.clone(), settings, replicas);

        self.has_new_rules = false;

        // A job that is still emitting data keeps the previous version.
        let mut affected = Arc::make_mut(&mut self.compiled).update_fleet(&self.rules, Some(fleet));
        affected.nodes.remove(NO_NODE);
        affected
    }

    fn is_empty(&self) -> bool {
        self.rules.rules.is_empty() && self.rules.inactive.is_empty() && self.settings.is_none()
    }
}

impl PeerUse {
    fn add(&mut self, rule: &Rule) {
        match (&rule.peer_tenant, &rule.from, &rule.to) {
            (Some(PeerTenant::Caller(_)), Source::Workload(name), _)
            | (Some(PeerTenant::Callee(_)), _, Destination::Workload { workload: name, .. }) => {
                self.names.insert(name.clone());
            }
            (Some(PeerTenant::Caller(_)), Source::Labels(labels), _) if labels.is_empty() => self.has_any_caller = true,
            _ => self.has_selector = true,
        }
    }

    fn select(&self, variants: &[Replica]) -> Vec<Replica> {
        // The diagnostic for an unknown name lists the known ones.
        let is_known = |name: &WorkloadId| variants.binary_search_by(|variant| variant.workload.id.cmp(name)).is_ok();
        if self.has_selector || !self.names.iter().all(is_known) {
            return variants.to_vec();
        }

        let mut selected = Vec::new();
        for (index, variant) in variants.iter().enumerate() {
            if self.names.contains(&variant.workload.id) || (index == 0 && self.has_any_caller) {
                selected.push(variant.clone());
            }
        }
        selected
    }
}

/// Returns the data that every node gets, whatever runs on it.
pub(crate) fn common_data(rules: &RuleSet, trust_domain: &str) -> NodeData {
    emit::base_node_data(rules, trust_domain, NO_NODE)
}

fn divide_rules(set: &RuleSet) -> BTreeMap<&str, RuleSet> {
    let mut by_tenant = BTreeMap::<_, RuleSet>::new();
    for rules in set.rules.chunk_by(|left, right| left.tenant == right.tenant) {
        let own = by_tenant.entry(rules[0].tenant.as_str()).or_default();
        own.rules.extend_from_slice(rules);

        for name in rules.iter().flat_map(|rule| rule.credentials()) {
            if let Some(entry) = set.credentials.get(name) {
                own.credentials.entry(name.clone()).or_insert_with(|| entry.clone());
            }
        }
    }

    for rule in &set.inactive {
        by_tenant.entry(rule.tenant.as_str()).or_default().inactive.push(Arc::clone(rule));
    }

    by_tenant
}

fn is_same_rules(old: &[Arc<Rule>], new: &[Arc<Rule>]) -> bool {
    old.iter().map(Arc::as_ptr).eq(new.iter().map(Arc::as_ptr))
}

fn is_same_variants(old: &[Replica], new: &[Replica]) -> bool {
    old.iter().map(|variant| &variant.workload).eq(new.iter().map(|variant| &variant.workload))
}
