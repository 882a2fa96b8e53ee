//! Finds the tables that apply to a workload.
//!
//! Every function takes the workload as `tenant/name`. A bare name, as written by a person, works if only one workload
//! of the node has it. A [`pod_subject`] also finds the rules that select only some of the workload's pods.

use std::collections::BTreeSet;

use nova_model::host::Host;

use super::{
    CalleePort, Egress, EgressTarget, InactiveTlsRule, IngressPort, NodeData, Peers, RuleEntry, WorkloadEntry,
};

/// Stands for the UID of each pod that [`NodeData::pods`] does not list.
pub const OTHER_PODS: &str = "*";

impl NodeData {
    /// Returns a workload of this node, and its key in the data.
    pub fn find(&self, workload: &str) -> Option<(&str, &WorkloadEntry)> {
        if let Some((name, pod)) = workload.split_once('@') {
            return self.find_pod(name, pod).or_else(|| self.find(name));
        }

        let found = if workload.contains('/') {
            self.workloads.get_key_value(workload)?
        } else {
            let mut namesakes = self.namesakes(workload);
            let only = namesakes.next()?;
            if namesakes.next().is_some() {
                return None;
            }
            only
        };
        Some((found.0, found.1))
    }

    /// Returns the entry and the key of a pod of `tenant/name`, unless it has the same rules as any other.
    pub fn find_pod(&self, workload: &str, pod_uid: &str) -> Option<(&str, &WorkloadEntry)> {
        if self.pods.is_empty() {
            return None;
        }

        let get = |uid| self.pods.get_key_value(&pod_subject(workload, uid));
        let (key, entry) = get(pod_uid).or_else(|| get(OTHER_PODS))?;
        Some((key, entry))
    }

    /// Returns `tenant/name` for a workload of this node.
    pub fn full_name(&self, workload: &str) -> Option<String> {
        self.find(workload).map(|(key, _)| key.to_owned())
    }

    /// Returns the workloads of all tenants that are called `name`.
    pub(crate) fn namesakes(&self, name: &str) -> impl Iterator<Item = (&String, &WorkloadEntry)> {
        self.workloads.iter().filter(move |(key, _)| bare_name(key) == name)
    }

    /// Returns the egress tables of `source`: its own and those of its groups.
    pub fn egress_tables(&self, source: &str) -> impl Iterator<Item = &Egress> {
        self.subjects(source).filter_map(|subject| self.egress.get(subject))
    }

    /// Returns the rules of `source` that would add TLS for `host` on some port, if they were in force.
    pub fn inactive_tls_rules(&self, source: &str, host: &Host) -> impl Iterator<Item = &InactiveTlsRule> {
        let rules = self.egress_tables(source).flat_map(|table| &table.inactive_tls);
        rules.filter(|rule| rule.covers_host(host))
    }

    /// Returns the ingress tables of `target` with their port names. A port can have several.
    pub fn ingress_tables(&self, target: &str) -> impl Iterator<Item = (&String, &IngressPort)> {
        self.subjects(target).filter_map(|subject| self.ingress.get(subject)).flatten()
    }

    /// Returns the ingress tables of one port of `target`.
    pub fn port_tables(&self, target: &str, port: &str) -> impl Iterator<Item = &IngressPort> {
        self.subjects(target).filter_map(move |subject| self.ingress.get(subject)?.get(port))
    }

    /// Returns the dial target of a rule of `source` for `host` and `port`.
    pub fn target(&self, source: &str, rule_id: &str, host: &Host, port: u16) -> Option<&EgressTarget> {
        let named = self.subjects(source).filter_map(|subject| self.targets.get(subject)?.get(rule_id));
        named.flatten().find(|target| target.is_any_host() || target.covers(host, port)).or_else(|| {
            let mut selected = self.group_targets(source, host.as_str());
            selected.find(|(rule, target)| *rule == rule_id && target.covers(host, port)).map(|(_, target)| target)
        })
    }

    /// Returns the dial targets of `source` for `host` on any port, each with its rule ID.
    pub fn targets_for(&self, source: &str, host: &Host) -> impl Iterator<Item = (&str, &EgressTarget)> {
        let named = self.named_targets(source).filter(|(_, target)| target.covers_host(host));
        named.chain(self.group_targets(source, host.as_str()))
    }

    /// Returns all dial targets of `source`, including callees selected by labels, each with its rule ID.
    pub fn all_targets(&self, source: &str) -> Vec<(&str, &EgressTarget)> {
        let mut targets: Vec<_> = self.named_targets(source).collect();
        let Some((_, peers)) = self.peers_of(source) else { return targets };

        for (tenant, callees) in &peers.callees {
            for name in callees.keys() {
                targets.extend(self.group_targets(source, &format!("{name}.{tenant}.nova")));
            }
        }

        targets
    }

    /// Returns the names and `*.suffix` patterns for which the rules of `source` intercept TLS.
    pub fn intercepted_names(&self, source: &str) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for (_, target) in self.named_targets(source).filter(|(_, target)| target.intercepts()) {
            match target {
                EgressTarget::Workload { host, aliases, .. } => names.extend(aliases.iter().chain([host]).cloned()),
                EgressTarget::External { host, .. } => names.extend([host.clone()]),
                EgressTarget::Cidr { .. } => {}
            }
        }

        let Some((own_tenant, peers)) = self.peers_of(source) else { return names };
        let is_intercepted = |port: &CalleePort| port.intercept && self.port_rules(source, port).next().is_some();
        for (tenant, callees) in &peers.callees {
            for (name, _) in callees.iter().filter(|(_, ports)| ports.iter().any(is_intercepted)) {
                names.insert(format!("{name}.{tenant}.nova"));
                if tenant == own_tenant {
                    names.insert(name.clone());
                }
            }
        }

        names
    }

    /// Returns the groups of the caller with this SPIFFE ID, as the rules of `target`'s tenant define them.
    pub(crate) fn caller_groups(&self, target: &str, id: &str) -> &[String] {
        self.peers_of(target).and_then(|(_, peers)| peers.callers.get(id)).map_or(&[], Vec::as_slice)
    }

    /// Returns the selected ports of the workload that `host` means to `source`, with that workload's tenant and name.
    pub(crate) fn callee_ports(&self, source: &str, host: &str) -> Option<((&str, &str), &[CalleePort])> {
        let (own_tenant, peers) = self.peers_of(source)?;
        let qualified = host.strip_suffix(".nova").and_then(|rest| rest.split_once('.'));
        let (name, tenant) = qualified.unwrap_or((host, own_tenant));
        let (tenant, callees) = peers.callees.get_key_value(tenant)?;
        let (name, ports) = callees.get_key_value(name)?;
        Some(((tenant, name), ports))
    }

    /// Returns the rules of `source` for the groups that contain `port`.
    pub(crate) fn port_rules<'d>(&'d self, source: &str, port: &'d CalleePort) -> impl Iterator<Item = &'d RuleEntry> {
        let tables = self.egress_tables(source);
        tables.flat_map(|table| port.groups.iter().filter_map(|group| table.groups.get(group))).flatten()
    }

    /// Returns the tenant of `workload` and the peers that its rules select.
    pub(crate) fn peers_of(&self, workload: &str) -> Option<(&str, &Peers)> {
        let tenant = &self.find(workload)?.1.tenant;
        Some((tenant, self.peers.get(tenant)?))
    }

    /// Returns the names and numbers of the ports of a workload on this node, or of those that rules name on another.
    pub(crate) fn known_ports(&self, to: &str) -> Vec<(String, u16)> {
        let mut ports: Vec<(String, u16)> = match self.find(to) {
            Some((_, entry)) => entry.ports.iter().map(|(name, port)| (name.clone(), port.port)).collect(),
            None => self.workloads.keys().flat_map(|source| self.granted_ports(source, to)).collect(),
        };

        ports.sort();
        ports.dedup();
        ports
    }

    /// Returns the ports of `to` that rules of `source` target.
    pub(crate) fn granted_ports(&self, source: &str, to: &str) -> Vec<(String, u16)> {
        let mut ports = Vec::new();
        let host = to.split_once('/').and_then(|(tenant, name)| Host::parse(&format!("{name}.{tenant}.nova")).ok());
        for (_, target) in host.iter().flat_map(|host| self.targets_for(source, host)) {
            if let EgressTarget::Workload { port, port_name, .. } = target {
                ports.push((port_name.clone(), *port));
            }
        }

        ports.sort();
        ports.dedup();
        ports
    }

    /// Returns the keys under which the rules of `workload` are stored: its own, and the IDs of its groups.
    pub(crate) fn subjects(&self, workload: &str) -> impl Iterator<Item = &str> {
        let found = self.find(workload).into_iter();
        found.flat_map(|(key, entry)| std::iter::once(key).chain(entry.groups.iter().map(String::as_str)))
    }

    fn named_targets(&self, source: &str) -> impl Iterator<Item = (&str, &EgressTarget)> {
        let rules = self.subjects(source).filter_map(|subject| self.targets.get(subject)).flatten();
        rules.flat_map(|(rule, targets)| targets.iter().map(|target| (rule.as_str(), target)))
    }

    fn group_targets(&self, source: &str, host: &str) -> impl Iterator<Item = (&str, &EgressTarget)> {
        let found = self.peers_of(source).zip(self.callee_ports(source, host)).into_iter();
        let ports = found.flat_map(move |((own_tenant, _), (callee, ports))| {
            let (tenant, name) = callee;
            ports
                .iter()
                .filter_map(move |port| Some((port, port.target(&self.trust_domain, own_tenant, tenant, name)?)))
        });
        ports.flat_map(move |(port, target)| self.port_rules(source, port).map(move |rule| (rule.id.as_str(), target)))
    }
}

/// Returns the name in `tenant/name`, or a bare name unchanged.
pub(crate) fn bare_name(workload: &str) -> &str {
    workload.split_once('/').map_or(workload, |(_, name)| name)
}

/// Returns `tenant/name@POD_UID`, which names one pod of the workload `tenant/name`.
pub fn pod_subject(workload: &str, pod_uid: &str) -> String {
    [workload, "@", pod_uid].concat()
}
