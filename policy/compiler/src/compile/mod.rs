//! Compiles rules and workloads into per-node policy data.
//!
//! Each rule produces both the caller's egress entry and the callee's ingress entry, so the two sides of a call cannot
//! drift apart. A rule that names another tenant produces only its own tenant's half.
//!
//! ```text
//! Table --> Fleet --+
//! RuleSet ----------+--> groups, prepared rules --> conflicts, budget --> Compiled --node_data--> NodeData
//! ```
//!
//! Groups and prepared rules survive an update. Conflicts and budgets depend on other rules, so each update checks them
//! for all rules, in one pass over integers.

mod affected;
mod any_port;
mod budget;
mod by_tenant;
mod ceiling;
mod conflicts;
mod emit;
mod fleet;
mod groups;
mod interner;
mod mismatches;
mod prepare;
mod resolve;
mod samples;

pub use affected::AffectedNodes;
pub(crate) use by_tenant::{CompiledTenants, NodeParts, TenantTables, common_data};
pub use ceiling::{Excess, ceiling_warnings, excess, forbidden_tokens};
pub use samples::{sample_vectors, test_vectors};

pub use crate::rules::SourceText;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nova_daemon::report::{Diagnostic, Report};
use nova_engine::data::NodeData;
use nova_model::Table;

use self::affected::affected_groups;
use self::fleet::Fleet;
use self::groups::Groups;
use self::prepare::PreparedRules;
use self::resolve::Resolution;
use crate::rules::{self, PemLoader, Rule, RuleSet};

/// Compiler options.
#[derive(Debug, Clone, Default)]
pub struct CompileOptions {
    /// Target node ID. Only its workloads get entries; endpoints without a node belong to every node.
    pub node: String,
    /// Lab mode, which allows loopback destinations.
    pub lab: bool,
}

/// Rules resolved against a workload table, from which the data of any node can be emitted.
///
/// A rule that does not fit the workloads is reported, and grants nothing where it does not fit.
#[derive(Clone, Default)]
pub struct Compiled {
    /// The objects other than rules.
    definitions: RuleSet,
    fleet: Fleet,
    groups: Groups,
    rules: PreparedRules,
    resolution: Resolution,
    /// The resolved rules that each group has on its members' nodes.
    rules_by_group: Vec<Vec<usize>>,
}

impl Compiled {
    /// Resolves `rules` against `table`.
    pub fn new(rules: &RuleSet, table: &Table) -> Self {
        Self::with_fleet(rules, Fleet::new(table))
    }

    /// Returns the data of all workloads as if one node ran them, and the mismatches between rules and workloads.
    pub(crate) fn for_all_nodes(rules: &RuleSet, mut table: Table) -> (NodeData, Report) {
        for row in &mut table.endpoints {
            row.node = None;
        }

        let compiled = Self::new(rules, &table);
        (compiled.node_data(""), compiled.report())
    }

    /// Replaces the rules, and the table if one is given. The result is the same as that of [`Self::new`].
    pub fn update(&mut self, rules: &RuleSet, table: Option<&Table>) -> AffectedNodes {
        self.update_fleet(rules, table.map(Fleet::new))
    }

    /// Returns the problems of each rule, in rule order.
    pub fn problems(&self) -> &[(Arc<Rule>, Diagnostic)] {
        &self.resolution.problems
    }

    /// Returns as many of the problems as a report holds.
    pub fn report(&self) -> Report {
        let mut report = Report::default();
        for (_, diagnostic) in self.problems() {
            report.push(diagnostic.clone());
        }

        report.sort();
        report
    }

    /// Returns the nodes that the table names, in sorted order.
    pub fn nodes(&self) -> impl Iterator<Item = &str> {
        self.fleet.nodes()
    }

    /// Returns the data of `node`. It depends only on the node's workloads, their rules and the peers in those rules,
    /// apart from the external CAs and revoked profiles, which every node gets.
    pub fn node_data(&self, node: &str) -> NodeData {
        let local = self.local(node);
        emit::node_data(&self.definitions, &self.fleet, &self.groups.all, &self.rules.all, &self.resolution, local)
    }

    fn update_fleet(&mut self, rules: &RuleSet, fleet: Option<Fleet>) -> AffectedNodes {
        let mut affected = AffectedNodes::default();
        let mut changed_groups = BTreeMap::new();
        let previous_fleet = fleet.map(|fleet| std::mem::replace(&mut self.fleet, fleet));
        if let Some(previous) = &previous_fleet {
            affected.is_all = previous.trust_domain != self.fleet.trust_domain;
            affected.add_nodes(previous.changed_nodes(&self.fleet));

            for tenant in previous.tenants.keys().chain(self.fleet.tenants.keys()) {
                if previous.tenant_entry(tenant) != self.fleet.tenant_entry(tenant) {
                    affected.add_workloads(&self.fleet, &Vec::from_iter(self.fleet.in_tenant(tenant)));
                }
            }

            changed_groups = self.groups.refill(previous, &self.fleet);
            for members in changed_groups.values() {
                affected.add_workloads(previous, members);
            }
        }

        affected.is_all |= !has_same_definitions(&self.definitions, rules);
        let previous = self.resolve(rules);

        let is_changed = |group| changed_groups.contains_key(&group);
        for group in affected_groups(&previous.rules, &self.resolution.rules, is_changed) {
            affected.add_workloads(&self.fleet, &self.groups.all[group].members);
        }

        let warned = self.resolution.mismatches.changed_workloads(&previous.mismatches, &self.groups, &self.fleet);
        affected.add_workloads(&self.fleet, &warned);

        if self.rules.is_mostly_stale() {
            *self = Self::with_fleet(rules, std::mem::take(&mut self.fleet));
        }
        affected
    }

    fn with_fleet(rules: &RuleSet, fleet: Fleet) -> Self {
        let mut compiled = Self { fleet, ..Self::default() };
        compiled.resolve(rules);
        compiled
    }

    /// Replaces the rules, and returns the previous resolution.
    fn resolve(&mut self, set: &RuleSet) -> Resolution {
        let RuleSet { rules, inactive, external_cas, credentials, revoked_profiles } = set;
        self.definitions.external_cas.clone_from(external_cas);
        self.definitions.credentials.clone_from(credentials);
        self.definitions.revoked_profiles.clone_from(revoked_profiles);

        let mut all = any_port::expand(rules, &self.fleet);
        if !inactive.is_empty() {
            all.to_mut().extend_from_slice(inactive);
        }

        self.rules.update(&all, &mut self.groups, &self.fleet);
        let resolution = Resolution::new(&self.rules, inactive.len(), &self.groups, &self.fleet);

        self.rules_by_group.resize_with(self.groups.all.len(), Vec::new);
        for rules in &mut self.rules_by_group {
            rules.clear();
        }
        for (index, resolved) in resolution.rules.iter().enumerate() {
            let rule = &self.rules.all[resolved.rule];
            let callers = resolved.callers.filter(|_| rule.grants_egress);
            let callees = resolved.callees.filter(|_| rule.grants_ingress);
            for group in callers.into_iter().chain(callees) {
                self.rules_by_group[group].push(index);
            }
        }

        std::mem::replace(&mut self.resolution, resolution)
    }

    /// Returns the workloads of `node` with their groups, and the rules of those groups.
    fn local<'n>(&self, node: &'n str) -> emit::Local<'_, 'n> {
        let mut local = emit::Local { node, workloads: Vec::new(), rules: BTreeSet::new() };
        let mut used = BTreeSet::new();
        for (index, replicas) in self.fleet.on_node(node) {
            // The replicas on a node share their rules, so a rule must be valid for the port of each.
            let is_valid = |group: &usize| {
                let Some(filter) = &self.groups.all[*group].port else { return true };
                replicas
                    .iter()
                    .filter_map(|replica| replica.workload.port(filter.name.as_str()))
                    .all(|port| filter.accepts(port))
            };

            let mut groups = self.groups.containing(index).to_vec();
            groups.retain(|group| !self.rules_by_group[*group].is_empty() && is_valid(group));
            groups.retain(|group| replicas.iter().any(|replica| self.groups.all[*group].selects(&replica.workload)));
            used.extend(groups.iter().copied());

            let mismatches = self.resolution.mismatches.for_workload(index, &replicas, &self.groups);
            local.workloads.push(emit::LocalWorkload { replicas, groups, mismatches });
        }

        for group in used {
            local.rules.extend(self.rules_by_group[group].iter().map(|rule| (*rule, group)));
        }

        local
    }
}

/// Compiles parsed rules and workloads for the node in `options`. Fails if any rule has a problem.
pub fn compile(rules: &RuleSet, table: &Table, options: &CompileOptions) -> Result<NodeData, Report> {
    let compiled = Compiled::new(rules, table);
    compiled.report().into_result().map(|()| compiled.node_data(&options.node))
}

/// Parses and compiles the rules and workload files. On failure, returns the diagnostics of both in one report.
pub fn compile_texts(
    rules: SourceText<'_>,
    workloads: SourceText<'_>,
    options: &CompileOptions,
    load: PemLoader<'_>,
) -> Result<NodeData, Report> {
    let (table, mut report) = nova_model::parse_all(workloads.file, workloads.text, nova_model::DEV_TRUST_DOMAIN);
    let table_is_valid = report.is_empty();
    let (rules, rule_report) = rules::parse_all(rules.file, rules.text, options.lab, load);
    report.append(rule_report);

    // If the table failed to parse, "unknown workload" diagnostics would only be noise.
    let compiled = if table_is_valid { compile(&rules, &table, options) } else { Err(Report::default()) };
    match compiled {
        Ok(data) => report.into_result().map(|()| data),
        Err(compile_report) => {
            report.append(compile_report);
            Err(report)
        }
    }
}

fn has_same_definitions(old: &RuleSet, new: &RuleSet) -> bool {
    let RuleSet { rules: _, inactive: _, external_cas, credentials, revoked_profiles } = new;
    old.external_cas == *external_cas && old.credentials == *credentials && old.revoked_profiles == *revoked_profiles
}

#[cfg(test)]
mod audit_tests;
#[cfg(test)]
mod fleet_tests;
#[cfg(test)]
mod tests;
