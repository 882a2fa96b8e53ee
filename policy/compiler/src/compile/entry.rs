//! Conversion of rules and workloads to data entries, and canonical ordering of the entry lists.

use nova_engine::data::{NodeData, PortEntry, RuleEntry, WorkloadEntry};
use nova_model::{Port, Workload};

use crate::rules::{Destination, Rule};

/// Supervisor feature required by rules that use a parent proxy.
const FEATURE_VIA: &str = "via";

pub(super) fn rule_entry(rule: &Rule, rank: u32) -> RuleEntry {
    let mut entry = RuleEntry { rank, ..rule.entry.clone() };
    if let Destination::External { via: Some(_), .. } = &rule.to {
        entry.needs.push(FEATURE_VIA.to_owned());
    }
    entry
}

pub(super) fn workload_entry(workload: &Workload) -> WorkloadEntry {
    let port = |port: &Port| PortEntry { port: port.port, mode: port.mode, protocol: port.protocol };
    WorkloadEntry {
        tenant: workload.tenant.to_string(),
        spiffe_id: workload.spiffe_id.clone(),
        labels: workload.labels.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
        ports: workload.ports.iter().map(|spec| (spec.name.to_string(), port(spec))).collect(),
    }
}

/// Sorts each list by key and merges entries with equal keys. Rules under one key stay in rank order.
pub(super) fn sort(data: &mut NodeData) {
    for egress in data.egress.values_mut() {
        merge(&mut egress.suffix, |entry| (entry.suffix.clone(), entry.port), |entry| &mut entry.rules);
        merge(&mut egress.cidr, |entry| (entry.cidr, entry.port), |entry| &mut entry.rules);
        merge(&mut egress.icmp, |entry| entry.cidr, |entry| &mut entry.rules);
    }
    for port in data.ingress.values_mut().flat_map(|ports| ports.values_mut()) {
        merge(&mut port.cidr, |entry| entry.cidr, |entry| &mut entry.rules);
        for peers in port.external.values_mut() {
            merge(&mut peers.prefix, |entry| entry.prefix.clone(), |entry| &mut entry.rules);
            merge(&mut peers.dns_suffix, |entry| entry.suffix.clone(), |entry| &mut entry.rules);
        }
    }
}

fn merge<T, K: Ord>(list: &mut Vec<T>, key: impl Fn(&T) -> K, rules: impl Fn(&mut T) -> &mut Vec<RuleEntry>) {
    list.sort_by_cached_key(&key);
    list.dedup_by(|later, first| {
        if key(later) != key(first) {
            return false;
        }
        rules(first).append(rules(later));
        true
    });
}
