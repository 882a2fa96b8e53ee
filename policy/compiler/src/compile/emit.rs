//! Builds per-node policy data from resolved rules.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_engine::data::{
    DnsSuffix, Egress, EgressCidr, EgressTarget, ExternalPeers, IcmpRange, IngressCidr, IngressPort, NodeData,
    PortEntry, PrefixEntry, RuleEntry, SCHEMA, SuffixEntry, WorkloadEntry,
};
use nova_model::{Port, Table, Workload};

use super::resolve::Resolved;
use crate::rules::{Destination, HostPattern, PeerPattern, Rule, RuleSet, Source, UriPattern};

/// Supervisor feature required by rules that use a parent proxy.
const FEATURE_VIA: &str = "via";

/// Builds the data for each of `nodes`, visiting every rule only once.
pub(super) fn build_node_data(
    rules: &RuleSet,
    resolved: &[Resolved<'_>],
    table: &Table,
    nodes: &[&str],
) -> BTreeMap<String, NodeData> {
    let mut node_data: Vec<NodeData> = nodes.iter().map(|node| base_node_data(rules, table, node)).collect();
    let placements = place_workloads(table, nodes, &mut node_data);
    let nodes_of = |workload: &Workload| placements.get(workload.id.as_str()).map(Vec::as_slice).unwrap_or_default();
    for resolved in resolved {
        let entry = rule_entry(resolved.rule, resolved.rank);
        for source in &resolved.sources {
            for node in nodes_of(source) {
                let Some(data) = node_data.get_mut(*node) else { continue };
                add_egress(data, resolved, source, &entry);
                add_credential(data, rules, resolved.rule);
            }
        }
        for (target, port) in &resolved.targets {
            for node in nodes_of(target) {
                let Some(data) = node_data.get_mut(*node) else { continue };
                add_ingress(data, resolved, target, port, &entry);
            }
        }
    }
    node_data.iter_mut().for_each(sort);
    node_data.into_iter().map(|data| (data.node.clone(), data)).collect()
}

fn base_node_data(rules: &RuleSet, table: &Table, node: &str) -> NodeData {
    let encode = |der: &Vec<u8>| STANDARD.encode(der);
    let cas = rules.external_cas.iter();
    NodeData {
        schema: SCHEMA,
        node: node.to_owned(),
        trust_domain: table.trust_domain.clone(),
        external_cas: cas.map(|ca| (ca.name.clone(), ca.certificates.iter().map(encode).collect())).collect(),
        revoked_profiles: rules.revoked_profiles.clone(),
        ..NodeData::default()
    }
}

/// Adds each workload to the data of its nodes, and returns the node indices by workload ID.
fn place_workloads<'a>(table: &'a Table, nodes: &[&str], node_data: &mut [NodeData]) -> BTreeMap<&'a str, Vec<usize>> {
    let node_indices: BTreeMap<&str, usize> = nodes.iter().enumerate().map(|(index, node)| (*node, index)).collect();
    let mut placements: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for row in &table.endpoints {
        let indices: Vec<usize> = match row.node.as_deref() {
            Some(node) => node_indices.get(node).copied().into_iter().collect(),
            // An endpoint without a node belongs to every requested node.
            None => (0..nodes.len()).collect(),
        };
        let workload = &row.endpoint.workload;
        for node in indices {
            let Some(data) = node_data.get_mut(node) else { continue };
            if data.workloads.insert(workload.id.to_string(), workload_entry(workload)).is_none() {
                placements.entry(workload.id.as_str()).or_default().push(node);
            }
        }
    }
    placements
}

fn add_credential(data: &mut NodeData, rules: &RuleSet, rule: &Rule) {
    let declared = rules.credentials.get_key_value(&rule.entry.credential);
    if let Some((name, entry)) = declared.filter(|(name, _)| !data.credentials.contains_key(*name)) {
        data.credentials.insert(name.clone(), entry.clone());
    }
}

fn add_egress(data: &mut NodeData, resolved: &Resolved<'_>, source: &Workload, entry: &RuleEntry) {
    let source = source.id.as_str();
    let egress = data.egress.entry(source.to_owned()).or_default();
    let egress = if resolved.rule.to.is_udp() { &mut **egress.udp.get_or_insert_default() } else { egress };
    let mut targets = Vec::new();
    let rules = vec![entry.clone()];
    let mut add_exact = |host: &str, port: u16| {
        add_rule(egress.exact.entry(format!("{host}:{port}")).or_default(), entry);
    };
    match &resolved.rule.to {
        Destination::Workload { .. } | Destination::Labels { .. } => {
            for (target, port) in &resolved.targets {
                for name in target.names() {
                    add_exact(&name, port.port);
                }
                targets.push(workload_target(resolved.rule, target, port));
            }
        }
        Destination::External { host, port, .. } => {
            match host {
                HostPattern::Exact(host) => add_exact(host.as_str(), *port),
                HostPattern::Suffix(suffix) => {
                    egress.suffix.push(SuffixEntry { suffix: suffix.clone(), port: *port, rules });
                }
            }
            targets.extend(external_target(resolved.rule));
        }
        Destination::Cidr { cidr, port, udp } => {
            egress.cidr.push(EgressCidr { cidr: *cidr, port: *port, rules });
            targets.push(EgressTarget::Cidr { cidr: *cidr, port: *port, udp: *udp });
        }
        // An ICMP rule has no dialable target.
        Destination::Icmp { cidr } => egress.icmp.push(IcmpRange { cidr: *cidr, rules }),
    }
    let rules = data.targets.entry(source.to_owned()).or_default();
    rules.insert(entry.id.clone(), targets);
}

fn workload_target(rule: &Rule, target: &Workload, port: &Port) -> EgressTarget {
    let [host, aliases @ ..] = target.names();
    EgressTarget::Workload {
        workload: target.id.to_string(),
        host,
        aliases: aliases.into(),
        spiffe_id: target.spiffe_id.clone(),
        port: port.port,
        port_name: port.name.to_string(),
        mode: port.mode,
        protocol: port.protocol,
        intercept: rule.intercept,
    }
}

fn external_target(rule: &Rule) -> Option<EgressTarget> {
    let Destination::External { host, port, udp, ca, addresses, via } = &rule.to else { return None };
    Some(EgressTarget::External {
        host: match host {
            HostPattern::Exact(host) => host.to_string(),
            HostPattern::Suffix(suffix) => format!("*{suffix}"),
        },
        port: *port,
        tls: rule.tls,
        ca: ca.clone(),
        addresses: addresses.clone(),
        intercept: rule.intercept,
        sni_optional: rule.sni_optional,
        grpc: rule.grpc,
        via: via.clone(),
        udp: *udp,
    })
}

fn add_ingress(data: &mut NodeData, resolved: &Resolved<'_>, target: &Workload, port: &Port, entry: &RuleEntry) {
    let ports = data.ingress.entry(target.id.to_string()).or_default();
    let ingress: &mut IngressPort = ports.entry(port.name.to_string()).or_default();
    match &resolved.rule.from {
        Source::Workload(_) | Source::Labels(_) => {
            for source in &resolved.sources {
                add_rule(ingress.peer.entry(source.spiffe_id.to_string()).or_default(), entry);
            }
        }
        Source::External { ca, name } => {
            add_external_peer(ingress.external.entry(ca.clone()).or_default(), name, entry)
        }
        Source::Token(issuer) => add_rule(ingress.jwt.entry(issuer.clone()).or_default(), entry),
        Source::Range(cidr) => ingress.cidr.push(IngressCidr { cidr: *cidr, rules: vec![entry.clone()] }),
    }
}

fn add_external_peer(peers: &mut ExternalPeers, name: &PeerPattern, entry: &RuleEntry) {
    let rules = || vec![entry.clone()];
    match name {
        PeerPattern::Uri(UriPattern::Exact(id)) => add_rule(peers.exact.entry(id.to_string()).or_default(), entry),
        PeerPattern::Uri(UriPattern::Prefix(prefix)) => {
            peers.prefix.push(PrefixEntry { prefix: prefix.clone(), rules: rules() });
        }
        PeerPattern::Dns(HostPattern::Exact(host)) => add_rule(peers.dns.entry(host.to_string()).or_default(), entry),
        PeerPattern::Dns(HostPattern::Suffix(suffix)) => {
            peers.dns_suffix.push(DnsSuffix { suffix: suffix.clone(), rules: rules() });
        }
        PeerPattern::CommonName(name) => add_rule(peers.cn.entry(name.clone()).or_default(), entry),
    }
}

fn add_rule(rules: &mut Vec<RuleEntry>, entry: &RuleEntry) {
    // Two selectors of the same rule may produce the same key.
    if rules.last().is_none_or(|last| last.rank != entry.rank) {
        rules.push(entry.clone());
    }
}

fn rule_entry(rule: &Rule, rank: u32) -> RuleEntry {
    let mut entry = RuleEntry { rank, ..rule.entry.clone() };
    if let Destination::External { via: Some(_), .. } = &rule.to {
        entry.needs.push(FEATURE_VIA.to_owned());
    }
    entry
}

fn workload_entry(workload: &Workload) -> WorkloadEntry {
    let port = |port: &Port| PortEntry { port: port.port, mode: port.mode, protocol: port.protocol };
    WorkloadEntry {
        tenant: workload.tenant.to_string(),
        spiffe_id: workload.spiffe_id.clone(),
        labels: workload.labels.clone(),
        ports: workload.ports.iter().map(|spec| (spec.name.to_string(), port(spec))).collect(),
    }
}

/// Sorts each list by key and merges entries with equal keys. Rules under one key stay in rank order.
fn sort(data: &mut NodeData) {
    data.egress.values_mut().for_each(sort_egress);
    for port in data.ingress.values_mut().flat_map(|ports| ports.values_mut()) {
        merge(&mut port.cidr, |entry| entry.cidr, |entry| &mut entry.rules);
        for peers in port.external.values_mut() {
            merge(&mut peers.prefix, |entry| entry.prefix.clone(), |entry| &mut entry.rules);
            merge(&mut peers.dns_suffix, |entry| entry.suffix.clone(), |entry| &mut entry.rules);
        }
    }
}

fn sort_egress(egress: &mut Egress) {
    merge(&mut egress.suffix, |entry| (entry.suffix.clone(), entry.port), |entry| &mut entry.rules);
    merge(&mut egress.cidr, |entry| (entry.cidr, entry.port), |entry| &mut entry.rules);
    merge(&mut egress.icmp, |entry| entry.cidr, |entry| &mut entry.rules);
    if let Some(udp) = &mut egress.udp {
        sort_egress(udp);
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
