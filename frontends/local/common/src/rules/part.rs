//! The policy data of one workload: its egress, and the ingress from its callers and the host.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap};

use nova_daemon::report::Report;
use nova_engine::data::NodeData;
use nova_local_api::Workload;
use nova_model::Table;
use nova_model::spec::{PodSpec, Validator};
use nova_policy::compile::Compiled;
use nova_policy::rules::{Approved, validate_update};
use nova_policy::spec::RulesSpec;

use super::translate::rules_of;
use crate::names::Directory;
use crate::pod::{self, NODE_ID, TRUST_DOMAIN};

/// The node on which a part's table places the workload's peers, so that the compiler emits nothing for them.
const PEER_NODE: &str = "peer";

/// The grants between workloads, indexed in both directions.
pub struct CallGraph<'a> {
    directory: Directory<'a>,
    /// The callers of each workload, by their names.
    callers: HashMap<&'a str, BTreeMap<&'a str, &'a Workload>>,
    /// The rules of each active workload. On a network, every other member's part needs them.
    rules: HashMap<&'a str, OnceCell<RulesSpec>>,
}

/// Everything that a [`Part`] is compiled from.
#[derive(PartialEq)]
pub struct PartSource {
    rules: RulesSpec,
    pod: PodSpec,
    peers: Vec<PodSpec>,
}

/// A compiled [`PartSource`].
pub struct Part {
    pub source: PartSource,
    pub data: NodeData,
    /// The errors of the pods and rules that `data` leaves out, each with its remedy.
    pub problems: Vec<String>,
}

impl<'a> CallGraph<'a> {
    /// Indexes the grants of `active` workloads to any of `all`.
    pub fn new(active: &[&'a Workload], all: &[&'a Workload]) -> Self {
        let rules: HashMap<_, _> = active.iter().map(|workload| (workload.name.as_str(), OnceCell::new())).collect();

        // A stopped workload must not keep an alias from a running one.
        let mut by_priority = all.to_vec();
        by_priority.sort_by_key(|workload| !rules.contains_key(workload.name.as_str()));
        let directory = Directory::new(by_priority);

        let mut callers: HashMap<_, BTreeMap<_, _>> = HashMap::new();
        for &caller in active {
            for callee in directory.callees(caller).into_keys().filter(|callee| *callee != caller.name) {
                callers.entry(callee).or_default().insert(caller.name.as_str(), caller);
            }
        }

        Self { directory, callers, rules }
    }

    /// Collects the rules that have `workload` on either side, and the pods that they name.
    pub fn source(&self, workload: &Workload) -> PartSource {
        let name = workload.name.as_str();
        let mut rules = rules_of(workload, &self.directory);
        let mut peers = self.directory.callees(workload);
        peers.remove(name);

        for (caller_name, caller) in self.callers.get(name).into_iter().flatten() {
            let granted = self.rules[caller_name].get_or_init(|| rules_of(caller, &self.directory)).rules.iter();
            rules.rules.extend(granted.filter(|rule| rule.to.workload.as_deref() == Some(name)).cloned());
            peers.insert(caller_name, caller);
        }

        PartSource { rules, pod: table_row(workload), peers: peers.into_values().map(table_row).collect() }
    }
}

impl PartSource {
    /// Compiles the valid pods and rules, and reports the others in [`Part::problems`].
    pub fn compile(self) -> Part {
        let mut problems = Vec::new();
        let mut table = Table::new(TRUST_DOMAIN, Vec::new());
        let peers = self.peers.iter().map(|peer| PodSpec { node: Some(PEER_NODE.to_owned()), ..peer.clone() });
        for pod in peers.chain([self.pod.clone()]) {
            // Rules do not depend on addresses, so the pods are not compared with each other.
            match Validator::new(TRUST_DOMAIN).validate(pod) {
                Ok(row) => table.endpoints.push(row),
                Err(error) => problems.push(error.to_string()),
            }
        }

        let proposal = validate_update(&[("", &self.rules)].into(), Report::default(), &Approved::new());
        let compiled = Compiled::new(&proposal.rules, &table);
        problems.extend(describe(&proposal.report));
        problems.extend(describe(&compiled.report()));

        Part { data: compiled.node_data(NODE_ID), source: self, problems }
    }
}

/// Formats diagnostics without their locations, which are in no file.
pub fn describe(report: &Report) -> Vec<String> {
    report.problems.iter().map(|problem| format!("{}: {}", problem.message, problem.remedy)).collect()
}

/// Returns the fields of a workload's pod that the compiler needs.
fn table_row(workload: &Workload) -> PodSpec {
    let PodSpec { workload_id, tenant, pod_uid, workload_ip, ports, .. } = pod::spec(workload);
    PodSpec { workload_id, tenant, pod_uid, workload_ip, ports, ..PodSpec::default() }
}
