//! Resolves the workload names and label selectors in rules to groups. Each distinct one is resolved once.

use std::collections::{BTreeMap, BTreeSet};

use nova_daemon::report::DiagnosticCode;
use nova_model::{Port, Protocol, Workload};
use nova_proto::ids::{PortName, TenantId, WorkloadId};

use super::fleet::Fleet;
use crate::rules::{Destination, Incompatibility, Rule, Source, caller_kind, incompatibility};

/// Maximum number of mismatches reported for one side of a rule.
const MAX_MISMATCHES: usize = 8;

/// The workloads that one side of a rule selects.
pub(super) struct Group<'a> {
    /// The key in the node data: `tenant/name` for a named workload, and the selector otherwise.
    pub(super) id: String,
    pub(super) is_selector: bool,
    /// Indices into the [`Fleet`], in ascending order.
    pub(super) members: Vec<usize>,
    /// The selected port, if the members are callees.
    pub(super) port: Option<PortFilter<'a>>,
    /// The first few problems with the selected workloads.
    pub(super) mismatches: Vec<Mismatch>,
}

/// A workload or port that is missing or incompatible.
#[derive(Clone)]
pub(super) struct Mismatch {
    pub(super) code: Option<DiagnosticCode>,
    pub(super) message: String,
    pub(super) remedy: String,
}

/// Selects the ports to which a rule applies.
#[derive(Clone, Copy)]
pub(super) struct PortFilter<'a> {
    pub(super) name: &'a PortName,
    rule: &'a Rule,
    /// Whether the rule only keeps its pairs out of audit mode. A `grpc` rule then also selects `http` ports, and
    /// `port_numbers` does not apply.
    is_audit_guard: bool,
}

/// All groups, identified by index.
#[derive(Default)]
pub(super) struct Groups<'a> {
    pub(super) all: Vec<Group<'a>>,
    by_definition: BTreeMap<String, usize>,
}

#[derive(Clone, Copy)]
enum Selector<'a> {
    Name(&'a WorkloadId),
    Labels(&'a BTreeMap<String, String>),
}

impl<'a> Groups<'a> {
    /// Returns the group of a rule's callers, or `None` if they are not workloads.
    pub(super) fn callers(&mut self, fleet: &Fleet<'a>, rule: &'a Rule) -> Option<usize> {
        let selector = match &rule.from {
            Source::Workload(name) => Selector::Name(name),
            Source::Labels(labels) => Selector::Labels(labels),
            Source::External { .. } | Source::Range(_) | Source::Token(_) => return None,
        };
        Some(self.resolve(fleet, rule.caller_tenant(), selector, None))
    }

    /// Returns the group of a rule's callees, or `None` if they are not workloads. See [`PortFilter`] for
    /// `is_audit_guard`.
    pub(super) fn callees(&mut self, fleet: &Fleet<'a>, rule: &'a Rule, is_audit_guard: bool) -> Option<usize> {
        let (selector, name) = match &rule.to {
            Destination::Workload { workload, port } => (Selector::Name(workload), port),
            Destination::Labels { labels, port } => (Selector::Labels(labels), port),
            Destination::External { .. } | Destination::Cidr { .. } | Destination::Icmp { .. } => return None,
        };
        Some(self.resolve(fleet, rule.callee_tenant(), selector, Some(PortFilter { name, rule, is_audit_guard })))
    }

    fn resolve(
        &mut self,
        fleet: &Fleet<'a>,
        tenant: &'a TenantId,
        selector: Selector<'a>,
        port: Option<PortFilter<'a>>,
    ) -> usize {
        let name = selector.name(tenant);
        let definition = port.map_or_else(|| name.clone(), |port| format!("{name}:{}", port.definition()));
        *self.by_definition.entry(definition).or_insert_with_key(|definition| {
            let is_selector = matches!(selector, Selector::Labels(_));
            let id = if is_selector { definition.clone() } else { name };
            let mut group = Group { id, is_selector, members: Vec::new(), port, mismatches: Vec::new() };
            group.fill(fleet, tenant.as_str(), selector);
            self.all.push(group);
            self.all.len() - 1
        })
    }
}

impl<'a> Group<'a> {
    fn fill(&mut self, fleet: &Fleet<'a>, tenant: &'a str, selector: Selector<'a>) {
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
            self.mismatches.push(Mismatch { code, message: format!("{side}: {message}"), remedy });
        }

        let Some(filter) = self.port else { return self.members = found };
        for index in found.into_iter().filter(|index| !filter.excludes(fleet.workload(*index))) {
            let is_compatible = fleet.ports(index, filter.name.as_str()).any(|port| filter.accepts(port));
            if is_compatible && filter.unlisted_number(fleet, index).is_none() {
                self.members.push(index);
            }
            if self.mismatches.len() < MAX_MISMATCHES {
                self.mismatches.extend(filter.mismatch(fleet, index));
            }
        }
    }
}

impl PortFilter<'_> {
    /// Returns whether the rule is valid for the mode and protocol of `port`.
    pub(super) fn accepts(&self, port: &Port) -> bool {
        self.incompatibility(port).is_none()
    }

    /// Returns whether the callers' TLS is terminated.
    pub(super) fn intercepts(&self) -> bool {
        self.rule.intercept && !self.is_audit_guard
    }

    fn incompatibility(&self, port: &Port) -> Option<Incompatibility> {
        let as_grpc = self.is_audit_guard && port.protocol == Protocol::Http;
        incompatibility(self.rule, port.mode, if as_grpc { Protocol::Grpc } else { port.protocol })
    }

    fn numbers(&self) -> Option<&BTreeSet<u16>> {
        if self.is_audit_guard { None } else { self.rule.port_numbers.as_ref() }
    }

    /// Returns a number of the workload's port that the rule does not list. One replica with such a number excludes
    /// the workload, because ingress is decided by port name.
    fn unlisted_number(&self, fleet: &Fleet<'_>, index: usize) -> Option<u16> {
        let listed = self.numbers()?;
        fleet.ports(index, self.name.as_str()).map(|port| port.port).find(|number| !listed.contains(number))
    }

    fn excludes(&self, workload: &Workload) -> bool {
        let excluded = &self.rule.excluded_ports;
        !excluded.is_empty() && excluded.contains(&(workload.key(), self.name.clone()))
    }

    /// Describes everything that the filter depends on, so that rules with equal definitions can share a group.
    fn definition(&self) -> String {
        let rule = self.rule;
        let block = match (rule.entry.l4, rule.grpc && !self.is_audit_guard) {
            (true, _) => "any",
            (false, true) => "grpc",
            (false, false) => "http",
        };

        let intercept = if self.intercepts() { ",intercept" } else { "" };
        let own = if rule.excluded_ports.is_empty() { String::new() } else { format!(",{}", rule.object_id()) };
        let numbers = self.numbers().map(|numbers| format!(",{numbers:?}")).unwrap_or_default();
        format!("{}({:?},{block}{intercept}{numbers}{own})", self.name, caller_kind(rule))
    }

    /// Returns a mismatch if the workload lacks the port, or if the rule is invalid for one replica's port.
    fn mismatch(&self, fleet: &Fleet<'_>, index: usize) -> Option<Mismatch> {
        let id = &fleet.workload(index).id;
        let name = self.name.as_str();
        if let Some(number) = self.unlisted_number(fleet, index) {
            let message = format!("port {name} of {id} has the number {number}, which is not in port_numbers");
            let remedy = "add the number, or approve the held change that adds it".to_owned();
            return Some(Mismatch { code: None, message, remedy });
        }

        if fleet.ports(index, name).next().is_some() {
            let cause = fleet.ports(index, name).find_map(|port| self.incompatibility(port))?;
            let message = format!("port {name} of {id} {}", cause.message);
            return Some(Mismatch { code: Some(cause.code), message, remedy: cause.remedy.to_owned() });
        }

        let mut seen = BTreeSet::new();
        let names = fleet.replicas(index).flat_map(|replica| &replica.ports).map(|port| port.name.as_str());
        let remedy = match names.filter(|name| seen.insert(*name)).collect::<Vec<_>>().join(", ") {
            names if names.is_empty() => format!("add a port to the endpoint of {id}"),
            names => format!("ports of {id}: {names}"),
        };
        let message = format!("to: workload {id} has no port {name:?}");
        Some(Mismatch { code: Some(DiagnosticCode::UnknownPort), message, remedy })
    }
}

impl<'a> Selector<'a> {
    /// Returns `tenant/name` or `tenant{label=value,...}`. Names and labels contain none of the separators.
    fn name(self, tenant: &TenantId) -> String {
        match self {
            Self::Name(name) => format!("{tenant}/{name}"),
            Self::Labels(labels) => {
                let labels: Vec<String> = labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
                format!("{tenant}{{{}}}", labels.join(","))
            }
        }
    }

    fn no_match(self, fleet: &Fleet<'a>, tenant: &'a str) -> (String, String) {
        let (message, remedy) = match self {
            Self::Labels(labels) if labels.is_empty() => {
                ("an empty selector covers the whole tenant", "name at least one label")
            }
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
