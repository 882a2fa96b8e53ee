//! Compiles rules and workloads into per-node policy data.
//!
//! Each rule produces both the caller's egress entry and the callee's ingress entry, so the two sides of a call cannot
//! drift apart. A rule that names another tenant produces only its own tenant's half.
//!
//! ```text
//! Table --> Fleet --+
//! RuleSet ----------+--> groups, conflicts, budget --> Compiled --node_data--> NodeData
//! ```

mod budget;
mod conflicts;
mod emit;
mod fleet;
mod groups;
mod resolve;
mod samples;

pub use samples::test_vectors;

pub use crate::rules::SourceText;

use std::collections::{BTreeMap, BTreeSet};

use nova_daemon::report::{Diagnostic, Report};
use nova_engine::data::NodeData;
use nova_model::Table;

use self::fleet::Fleet;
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
pub struct Compiled<'a> {
    rules: &'a RuleSet,
    trust_domain: &'a str,
    fleet: Fleet<'a>,
    resolution: Resolution<'a>,
    /// The rules that each group has on its members' nodes.
    rules_by_group: BTreeMap<usize, Vec<usize>>,
    /// The keys of `rules_by_group` that contain each workload.
    groups_by_workload: BTreeMap<usize, Vec<usize>>,
}

impl<'a> Compiled<'a> {
    /// Resolves `rules` against `table`.
    pub fn new(rules: &'a RuleSet, table: &'a Table) -> Self {
        let fleet = Fleet::new(table);
        let resolution = Resolution::new(&rules.rules, &fleet, &table.trust_domain);
        let rules_by_group = resolution.rules_by_group();
        let mut groups_by_workload: BTreeMap<usize, Vec<usize>> = BTreeMap::new();

        for &group in rules_by_group.keys() {
            for &member in &resolution.groups.all[group].members {
                groups_by_workload.entry(member).or_default().push(group);
            }
        }

        Self { rules, trust_domain: &table.trust_domain, fleet, resolution, rules_by_group, groups_by_workload }
    }

    /// Returns the problems of each rule, in rule order.
    pub fn problems(&self) -> &[(&'a Rule, Diagnostic)] {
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
    pub fn nodes(&self) -> impl Iterator<Item = &'a str> {
        self.fleet.nodes()
    }

    /// Returns the data of `node`. It depends only on the node's workloads, their rules and the peers in those rules,
    /// apart from the external CAs and revoked profiles, which every node gets.
    pub fn node_data(&self, node: &str) -> NodeData {
        emit::node_data(self.rules, self.trust_domain, &self.fleet, &self.resolution, self.local(node))
    }

    /// Returns the workloads of `node` with their groups, and the rules of those groups.
    fn local<'n>(&self, node: &'n str) -> emit::Local<'a, 'n> {
        let mut local = emit::Local { node, workloads: Vec::new(), rules: BTreeSet::new() };
        let mut used = BTreeSet::new();
        for (index, replicas) in self.fleet.on_node(node) {
            // The replicas on a node share their rules, so a rule must be valid for the port of each.
            let is_valid = |group: &usize| {
                let Some(filter) = self.resolution.groups.all[*group].port else { return true };
                replicas
                    .iter()
                    .filter_map(|replica| replica.port(filter.name.as_str()))
                    .all(|port| filter.accepts(port))
            };

            let groups: Vec<usize> =
                self.groups_by_workload.get(&index).into_iter().flatten().copied().filter(is_valid).collect();
            used.extend(groups.iter().copied());
            local.workloads.push((replicas, groups));
        }

        for group in used {
            local.rules.extend(self.rules_by_group[&group].iter().map(|rule| (*rule, group)));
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

#[cfg(test)]
mod audit_tests;
#[cfg(test)]
mod fleet_tests;
#[cfg(test)]
mod tests;
