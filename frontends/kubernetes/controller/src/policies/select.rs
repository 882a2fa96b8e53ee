//! Matches rules with pods, to resolve port names and to find rules that may not do what their author intended.

use std::collections::{BTreeMap, BTreeSet};

use nova_policy::rules::{Destination, PeerTenant, PortPattern, Rule, Source};
use nova_proto::ids::{PortName, TenantId, WorkloadId, WorkloadKey};

use crate::pods::{PodPort, Variant, Workloads};

/// A view of the pods that the sides of rules select.
pub(crate) struct Selector<'a>(pub(crate) &'a Workloads);

/// One side of a rule that names pods.
#[derive(Clone, Copy)]
enum Side<'r> {
    Name(&'r WorkloadId),
    Labels(&'r BTreeMap<String, String>),
}

/// The callers, and the callees with their ports, of the rules between two namespaces in one direction.
#[derive(Default)]
pub(super) struct Half {
    callers: BTreeSet<WorkloadKey>,
    callees: BTreeSet<(WorkloadKey, String)>,
}

impl<'a> Selector<'a> {
    /// Returns a copy of `rule` for each endpoint port that its port stands for. A copy applies only to the workloads in
    /// which it does.
    pub(crate) fn resolve_ports(&self, rule: &Rule) -> Vec<Rule> {
        let ports = self.callee_ports(rule);
        let names: BTreeSet<_> = ports.iter().filter_map(|(_, name)| PortName::new(name.as_str()).ok()).collect();
        if names.is_empty() || rule.to.workload_port() == Some(&PortPattern::Any) {
            return vec![rule.clone()];
        }

        let workloads: BTreeSet<_> = self.callees(rule).map(|variant| variant.workload().key()).collect();
        let mut copies = Vec::with_capacity(names.len());
        for name in names {
            let others = workloads.iter().filter(|key| !ports.contains(&((*key).clone(), name.to_string())));
            let mut copy =
                Rule { excluded_ports: others.map(|key| (key.clone(), name.clone())).collect(), ..rule.clone() };
            if let Destination::Workload { port, .. } | Destination::Labels { port, .. } = &mut copy.to {
                *port = PortPattern::Name(name);
            }
            copies.push(copy);
        }

        copies
    }

    /// Returns a caller's ServiceAccount, if the labels of each side select only some pods of a ServiceAccount.
    ///
    /// A node tells its own pods apart, but knows a peer only by its ServiceAccount. Two such rules therefore let the
    /// callers of each reach the callees of both.
    pub(super) fn ambiguous_caller(&self, rule: &Rule) -> Option<&'a WorkloadId> {
        if rule.peer_tenant.is_some() {
            return None;
        }

        self.split_account(&rule.tenant, to(rule)?)?;
        self.split_account(&rule.tenant, from(rule)?)
    }

    fn split_account(&self, tenant: &TenantId, side: Side<'_>) -> Option<&'a WorkloadId> {
        let Side::Labels(_) = side else { return None };
        let mut accounts = self.select(tenant, Some(side)).map(|variant| &variant.workload().id);
        accounts.find(|account| self.select(tenant, Some(Side::Name(account))).any(|other| !side.matches(other)))
    }

    /// Adds the pods that `rule` selects to `half`.
    pub(super) fn add_half(&self, half: &mut Half, rule: &Rule) {
        half.callers.extend(self.select(rule.caller_tenant(), from(rule)).map(|variant| variant.workload().key()));
        half.callees.extend(self.callee_ports(rule));
    }

    /// Returns whether `half` has a caller and a callee of `rule`.
    pub(super) fn overlaps(&self, half: &Half, rule: &Rule) -> bool {
        let mut own = Half::default();
        self.add_half(&mut own, rule);
        !own.callers.is_disjoint(&half.callers) && !own.callees.is_disjoint(&half.callees)
    }

    /// Returns the selected workloads with their endpoint ports, except for those that the gate holds.
    fn callee_ports(&self, rule: &Rule) -> BTreeSet<(WorkloadKey, String)> {
        self.selected_ports(rule).into_iter().map(|(key, port)| (key, port.endpoint_name())).collect()
    }

    /// Returns the numbers of the ports that `rule` selects.
    pub(super) fn port_numbers(&self, rule: &Rule) -> Vec<u16> {
        self.selected_ports(rule).into_iter().map(|(_, port)| port.number).collect()
    }

    fn selected_ports(&self, rule: &Rule) -> Vec<(WorkloadKey, &'a PodPort)> {
        let name = rule.to.workload_port().and_then(PortPattern::name);
        let has_name = |port: &&PodPort| name.is_none_or(|name| port.aliases().any(|alias| alias == name.as_str()));

        let mut ports = Vec::new();
        for variant in self.callees(rule) {
            let key = variant.workload().key();
            if name.is_none_or(|name| !rule.excluded_ports.contains(&(key.clone(), name.clone()))) {
                ports.extend(variant.ports.iter().filter(has_name).map(|port| (key.clone(), port)));
            }
        }

        ports
    }

    fn callees(&self, rule: &Rule) -> impl Iterator<Item = &'a Variant> {
        self.select(rule.callee_tenant(), to(rule))
    }

    fn select(&self, tenant: &TenantId, side: Option<Side<'_>>) -> impl Iterator<Item = &'a Variant> {
        let all = self.0.get(tenant.as_str()).map_or(&[][..], |pods| &pods.variants);
        let candidates = match side {
            Some(Side::Name(id)) => {
                let rest = &all[all.partition_point(|variant| variant.workload().id < *id)..];
                &rest[..rest.partition_point(|variant| variant.workload().id == *id)]
            }
            Some(Side::Labels(_)) => all,
            None => &[],
        };

        candidates
            .iter()
            .map(|variant| &**variant)
            .filter(move |variant| side.is_some_and(|side| side.matches(variant)))
    }
}

impl Side<'_> {
    fn matches(self, variant: &Variant) -> bool {
        let workload = variant.workload();
        match self {
            Self::Name(id) => workload.id == *id,
            Self::Labels(labels) => labels.iter().all(|(key, value)| workload.labels.get(key) == Some(value)),
        }
    }
}

/// Returns the other namespace of a rule.
pub(crate) fn peer_namespace(rule: &Rule) -> Option<&str> {
    rule.peer_tenant.as_ref().map(|(PeerTenant::Caller(tenant) | PeerTenant::Callee(tenant))| tenant.as_str())
}

fn from(rule: &Rule) -> Option<Side<'_>> {
    match &rule.from {
        Source::Workload(id) => Some(Side::Name(id)),
        Source::Labels(labels) => Some(Side::Labels(labels)),
        Source::External { .. } | Source::OrdinaryPods(_) | Source::Range(_) | Source::Token(_) => None,
    }
}

fn to(rule: &Rule) -> Option<Side<'_>> {
    match &rule.to {
        Destination::Workload { workload, .. } => Some(Side::Name(workload)),
        Destination::Labels { labels, .. } => Some(Side::Labels(labels)),
        Destination::External { .. } | Destination::Icmp { .. } | Destination::Cidr { .. } => None,
    }
}
