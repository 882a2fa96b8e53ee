//! Compiles rules and workloads into per-node policy data.
//!
//! Each rule produces both the caller's egress entry and the callee's ingress entry, so the two sides of a call cannot
//! drift apart.

mod emit;
mod pairs;
mod resolve;
mod samples;

pub use samples::test_vectors;

use std::collections::{BTreeMap, BTreeSet};

use nova_daemon::report::Report;
use nova_engine::data::NodeData;
use nova_model::Table;

use crate::rules::{self, PemLoader, RuleSet};

/// Compiler options.
#[derive(Debug, Clone, Default)]
pub struct CompileOptions {
    /// Target node ID. Only its workloads get entries; endpoints without a node belong to every node.
    pub node: String,
    /// Lab mode, which allows loopback destinations.
    pub lab: bool,
}

/// An input file held in memory.
#[derive(Debug, Clone, Copy)]
pub struct SourceText<'a> {
    /// File name shown in diagnostics.
    pub file: &'a str,
    /// YAML source.
    pub text: &'a str,
}

/// Compiles parsed rules and workloads for the node in `options`.
pub fn compile(rules: &RuleSet, table: &Table, options: &CompileOptions) -> Result<NodeData, Report> {
    let resolved = resolve_and_check(rules, table)?;
    let mut nodes = emit::build_node_data(rules, &resolved, table, &[&options.node]);
    Ok(nodes.remove(&options.node).unwrap_or_default())
}

/// Compiles for every node in the table in a single pass.
pub fn compile_all(rules: &RuleSet, table: &Table) -> Result<BTreeMap<String, NodeData>, Report> {
    let resolved = resolve_and_check(rules, table)?;
    let nodes: BTreeSet<&str> = table.endpoints.iter().filter_map(|endpoint| endpoint.node.as_deref()).collect();
    Ok(emit::build_node_data(rules, &resolved, table, &nodes.into_iter().collect::<Vec<_>>()))
}

fn resolve_and_check<'a>(rules: &'a RuleSet, table: &'a Table) -> Result<Vec<resolve::Resolved<'a>>, Report> {
    let mut report = Report::default();
    let resolved = resolve::resolve_rules(rules, table, &mut report);
    pairs::check(&rules.file, &resolved, &mut report);
    report.sort();
    report.into_result().map(|()| resolved)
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
mod tests;
