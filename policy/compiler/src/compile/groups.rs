//! Resolves the workload names and label selectors in rules to groups. Each distinct one is resolved once.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use nova_daemon::report::DiagnosticCode;
use nova_model::{Port, Workload};
use nova_proto::ids::{PortName, TenantId, WorkloadId, WorkloadKey};

use super::any_port::MAX_COPIES;
use super::fleet::{Fleet, has_labels};
use crate::rules::{Destination, Incompatibility, PortPattern, Rule, Source, caller_kind, incompatibility};

/// Maximum number of mismatches reported for one side of a rule.
const MAX_MISMATCHES: usize = 8;

/// The workloads that one side of a rule selects.
#[derive(Clone)]
pub(super) struct Group {
    /// The key in the node data: `tenant/name` for a named workload, and the selector otherwise.
    pub(super) id: String,
    pub(super) is_selector: bool,
    /// Indices into the [`Fleet`], in ascending order.
    pub(super) members: Vec<usize>,
    /// The selected port, if the members are callees.
    pub(super) port: Option<PortFilter>,
    /// The first few problems with the selected workloads.
    pub(super) mismatches: Vec<Mismatch>,
    tenant: TenantId,
    selector: Selector,
}

/// A workload or port that is missing or incompatible.
#[derive(Clone)]
pub(super) struct Mismatch {
    pub(super) code: Option<DiagnosticCode>,
    pub(super) message: String,
    pub(super) remedy: String,
    /// The callee that it concerns, if it concerns one.
    pub(super) callee: Option<WorkloadKey>,
}

/// Selects the ports to which a rule applies.
#[derive(Clone)]
pub(super) struct PortFilter {
    pub(super) name: PortPattern,
    rule: Arc<Rule>,
}

/// All groups, identified by index.
#[derive(Clone, Default)]
pub(super) struct Groups {
    pub(super) all: Vec<Group>,
    /// Groups by definition and excluded ports, which can differ between two versions of a rule.
    by_definition: HashMap<(String, BTreeSet<(WorkloadKey, PortName)>), usize>,
    by_member: HashMap<usize, Vec<usize>>,
}

#[derive(Clone)]
enum Selector {
    Name(WorkloadId),
    Labels(BTreeMap<String, String>),
}

impl Groups {
    /// Returns the group of a rule's callers, or `None` if they are not workloads.
    pub(super) fn callers(&mut self, fleet: &Fleet, rule: &Rule) -> Option<usize> {
        let selector = match &rule.from {
            Source::Workload(name) => Selector::Name(name.clone()),
            Source::Labels(labels) => Selector::Labels(labels.clone()),
            Source::External { .. } | Source::OrdinaryPods(_) | Source::Range(_) | Source::Token(_) => return None,
        };
        Some(self.resolve(fleet, rule.caller_tenant(), selector, None))
    }

    /// Returns the group of a rule's callees, or `None` if they are not workloads.
    pub(super) fn callees(&mut self, fleet: &Fleet, rule: &Arc<Rule>) -> Option<usize> {
        let (selector, name) = match &rule.to {
            Destination::Workload { workload, port } => (Selector::Name(workload.clone()), port),
            Destination::Labels { labels, port } => (Selector::Labels(labels.clone()), port),
            Destination::External { .. } | Destination::Cidr { .. } | Destination::Icmp { .. } => return None,
        };

        let filter = PortFilter { name: name.clone(), rule: Arc::clone(rule) };
        Some(self.resolve(fleet, rule.callee_tenant(), selector, Some(filter)))
    }

    /// Returns the groups that contain a workload.
    pub(super) fn containing(&self, workload: usize) -> &[usize] {
        self.by_member.get(&workload).map_or(&[], Vec::as_slice)
    }

    /// Resolves all groups against `next`. Returns those whose members differ from `previous`, with the old members.
    ///
    /// It omits a caller's `"*"`, whose members matter only on their own nodes.
    pub(super) fn refill(&mut self, previous: &Fleet, next: &Fleet) -> BTreeMap<usize, Vec<usize>> {
        let unchanged = previous.unchanged_workloads(next);
        self.by_member.clear();

        let mut changed = BTreeMap::new();
        for index in 0..self.all.len() {
            let before = std::mem::take(&mut self.all[index].members);
            self.fill(next, index);

            let after = self.all[index].members.iter().copied().map(Some);
            if !self.all[index].is_any_caller() && before.iter().map(|member| unchanged[*member]).ne(after) {
                changed.insert(index, before);
            }
        }

        changed
    }

    fn resolve(&mut self, fleet: &Fleet, tenant: &TenantId, selector: Selector, port: Option<PortFilter>) -> usize {
        let name = selector.name(tenant);
        let definition = port.as_ref().map_or_else(|| name.clone(), |port| format!("{name}:{}", port.definition()));
        let excluded = port.as_ref().map(|port| port.rule.excluded_ports.clone()).unwrap_or_default();
        let index = *self.by_definition.entry((definition.clone(), excluded)).or_insert(self.all.len());
        if index < self.all.len() {
            return index;
        }

        let is_selector = matches!(selector, Selector::Labels(_));
        let id = if is_selector { definition } else { name };
        let tenant = tenant.clone();
        self.all.push(Group { id, is_selector, members: Vec::new(), port, mismatches: Vec::new(), tenant, selector });
        self.fill(fleet, index);
        index
    }

    fn fill(&mut self, fleet: &Fleet, index: usize) {
        self.all[index].fill(fleet);
        for member in &self.all[index].members {
            self.by_member.entry(*member).or_default().push(index);
        }
    }
}

impl Group {
    /// Returns whether the labels of a member's pod decide if the group applies to it.
    pub(super) fn has_labels(&self) -> bool {
        matches!(&self.selector, Selector::Labels(labels) if !labels.is_empty())
    }

    /// Returns whether the group is a caller's `"*"`. A callee matches it by the tenant in the caller's SPIFFE ID, so
    /// the callee's data does not depend on the members.
    pub(super) fn is_any_caller(&self) -> bool {
        self.is_selector && self.port.is_none() && !self.has_labels()
    }

    /// Returns whether the group applies to this replica of a member.
    pub(super) fn selects(&self, replica: &Workload) -> bool {
        match &self.selector {
            Selector::Name(_) => true,
            Selector::Labels(labels) => has_labels(replica, labels),
        }
    }

    fn fill(&mut self, fleet: &Fleet) {
        self.mismatches.clear();

        let tenant = self.tenant.as_str();
        let selector = &self.selector;
        let found = match selector {
            Selector::Name(name) => fleet.find(tenant, name.as_str()).into_iter().collect(),
            Selector::Labels(labels) => fleet.select(tenant, labels),
        };

        if found.is_empty() {
            let (message, remedy) = selector.no_match(fleet, tenant);
            let side = if self.port.is_some() { "to" } else { "from" };
            let code = match selector {
                Selector::Name(_) if self.port.is_some() => Some(DiagnosticCode::UnknownCallee),
                Selector::Name(_) => Some(DiagnosticCode::UnknownCaller),
                Selector::Labels(_) => None,
            };
            let callee = match selector {
                Selector::Name(name) if self.port.is_some() => {
                    Some(WorkloadKey { tenant: self.tenant.clone(), name: name.clone() })
                }
                _ => None,
            };
            self.mismatches.push(Mismatch { code, message: format!("{side}: {message}"), remedy, callee });
        }

        let Some(filter) = &self.port else { return self.members = found };
        for index in found.into_iter().filter(|index| !filter.excludes(fleet.workload(*index))) {
            let is_compatible = fleet.ports(index, filter.name.as_str()).any(|port| filter.accepts(port));
            if is_compatible && filter.unlisted_number(fleet, index).is_none() {
                self.members.push(index);
            }
            if self.mismatches.len() < MAX_MISMATCHES {
                self.mismatches.extend(filter.mismatch(fleet, index));
            }
        }

        if filter.is_optional() && !self.members.is_empty() {
            self.mismatches.clear();
        }
    }
}

impl PortFilter {
    /// Returns whether the rule is valid for the mode and protocol of `port`.
    pub(super) fn accepts(&self, port: &Port) -> bool {
        self.incompatibility(port).is_none()
    }

    /// Returns whether the callers' TLS is terminated.
    pub(super) fn intercepts(&self) -> bool {
        self.rule.intercept
    }

    /// Returns whether a selected workload may lack the port.
    fn is_optional(&self) -> bool {
        matches!(self.name, PortPattern::IfDeclared(_))
    }

    fn incompatibility(&self, port: &Port) -> Option<Incompatibility> {
        incompatibility(&self.rule, port.mode, port.protocol)
    }

    fn numbers(&self) -> Option<&BTreeSet<u16>> {
        self.rule.port_numbers.as_ref()
    }

    /// Returns a number of the workload's port that the rule does not list. One replica with such a number excludes
    /// the workload, because ingress is decided by port name.
    fn unlisted_number(&self, fleet: &Fleet, index: usize) -> Option<u16> {
        let listed = self.numbers()?;
        fleet.ports(index, self.name.as_str()).map(|port| port.port).find(|number| !listed.contains(number))
    }

    fn excludes(&self, workload: &Workload) -> bool {
        let excluded = &self.rule.excluded_ports;
        !excluded.is_empty() && self.name.name().is_some_and(|name| excluded.contains(&(workload.key(), name.clone())))
    }

    /// Describes everything that the filter depends on, so that rules with equal definitions can share a group.
    fn definition(&self) -> String {
        let rule = &self.rule;
        let block = match (rule.entry.l4, rule.grpc) {
            (true, _) => "any",
            (false, true) => "grpc",
            (false, false) => "http",
        };

        let intercept = if self.intercepts() { ",intercept" } else { "" };
        let own = if rule.excluded_ports.is_empty() { String::new() } else { format!(",{}", rule.object_id()) };
        let numbers = self.numbers().map(|numbers| format!(",{numbers:?}")).unwrap_or_default();
        let optional = if self.is_optional() { ",optional" } else { "" };
        format!("{}({:?},{block}{intercept}{numbers}{optional}{own})", self.name.as_str(), caller_kind(rule))
    }

    /// Returns a mismatch if the workload lacks the port, or if the rule is invalid for one replica's port.
    fn mismatch(&self, fleet: &Fleet, index: usize) -> Option<Mismatch> {
        let id = &fleet.workload(index).id;
        let callee = || Some(fleet.workload(index).key());
        let name = self.name.as_str();
        if self.name == PortPattern::Any {
            let message = format!("to: port \"*\" matches no port of {id}");
            let remedy =
                format!("declare a port that suits the rule, and keep such rules below {MAX_COPIES} ports in all");
            return Some(Mismatch { code: None, message, remedy, callee: callee() });
        }

        if let Some(number) = self.unlisted_number(fleet, index) {
            let message = format!("port {name} of {id} has the number {number}, which is not in port_numbers");
            let remedy = "add the number, or approve the held change that adds it".to_owned();
            return Some(Mismatch { code: None, message, remedy, callee: callee() });
        }

        if fleet.ports(index, name).next().is_some() {
            let cause = fleet.ports(index, name).find_map(|port| self.incompatibility(port))?;
            let message = format!("port {name} of {id} {}", cause.message);
            return Some(Mismatch {
                code: Some(cause.code),
                message,
                remedy: cause.remedy.to_owned(),
                callee: callee(),
            });
        }

        let mut seen = BTreeSet::new();
        let names = fleet.replicas(index).flat_map(|replica| &replica.ports).map(|port| port.name.as_str());
        let remedy = match names.filter(|name| seen.insert(*name)).collect::<Vec<_>>().join(", ") {
            names if names.is_empty() => format!("add a port to the endpoint of {id}"),
            names => format!("ports of {id}: {names}"),
        };
        let message = format!("to: workload {id} has no port {name:?}");
        Some(Mismatch { code: Some(DiagnosticCode::UnknownPort), message, remedy, callee: callee() })
    }
}

impl Selector {
    /// Returns `tenant/name` or `tenant{label=value,...}`. Names and labels contain none of the separators.
    fn name(&self, tenant: &TenantId) -> String {
        match self {
            Self::Name(name) => format!("{tenant}/{name}"),
            Self::Labels(labels) => {
                let labels: Vec<String> = labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
                format!("{tenant}{{{}}}", labels.join(","))
            }
        }
    }

    fn no_match(&self, fleet: &Fleet, tenant: &str) -> (String, String) {
        let (message, remedy) = match self {
            Self::Labels(labels) if labels.is_empty() => ("\"*\" matches no workload", "check that some are running"),
            Self::Labels(_) => ("no workload has these labels", "check the labels of the endpoints"),
            Self::Name(name) => {
                let remedy = match fleet.names(tenant).take(8).collect::<Vec<_>>().join(", ") {
                    names if names.is_empty() => format!("tenant {tenant:?} has no workloads: check the tenant name"),
                    names => format!("known workloads of the tenant: {names}"),
                };
                return (format!("unknown workload {:?} in tenant {tenant:?}", name.as_str()), remedy);
            }
        };
        (message.to_owned(), remedy.to_owned())
    }
}
