//! Builds per-node policy data from resolved rules.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_engine::data::{
    CalleePort, DnsSuffix, Egress, EgressCidr, EgressTarget, ExternalPeers, IcmpRange, InactiveTlsRule, IngressCidr,
    IngressPods, IngressPort, NodeData, OTHER_PODS, Peers, PortEntry, PrefixEntry, RuleEntry, RuleMismatch, SCHEMA,
    SuffixEntry, WorkloadEntry, pod_subject,
};
use nova_engine::input::FilteredContent;
use nova_model::host::Host;
use nova_model::{Port, Workload, spiffe_id_prefix};
use nova_proto::ids::TenantId;

use super::fleet::{Fleet, Replica};
use super::groups::Group;
use super::prepare::PreparedRule;
use super::resolve::Resolution;
use crate::rules::{Destination, HostPattern, PeerPattern, Rule, RuleSet, Source, UriPattern};

/// The part of a [`Resolution`] that concerns one node.
pub(super) struct Local<'a, 'n> {
    pub(super) node: &'n str,
    pub(super) workloads: Vec<LocalWorkload<'a>>,
    /// Each rule with the group of local workloads that is one of its sides.
    pub(super) rules: BTreeSet<(usize, usize)>,
}

/// A workload that runs on the node.
pub(super) struct LocalWorkload<'a> {
    pub(super) replicas: Vec<&'a Replica>,
    pub(super) groups: Vec<usize>,
    pub(super) mismatches: Vec<RuleMismatch>,
}

pub(super) fn node_data(
    definitions: &RuleSet,
    fleet: &Fleet,
    groups: &[Group],
    rules: &[PreparedRule],
    resolution: &Resolution,
    local: Local<'_, '_>,
) -> NodeData {
    let mut data = base_node_data(definitions, &fleet.trust_domain, local.node);
    for LocalWorkload { replicas, groups: own, mismatches } in local.workloads {
        let selectors: Vec<_> = own.iter().map(|index| &groups[*index]).filter(|group| group.is_selector).collect();
        add_workload(&mut data, &replicas, &selectors, mismatches, fleet.lists_every_pod);
    }

    let tenants: BTreeSet<_> = data.workloads.values().map(|entry| &entry.tenant).collect();
    data.tenants = tenants.into_iter().filter_map(|name| Some((name.clone(), fleet.tenant_entry(name)?))).collect();

    let mut ordered = Vec::from_iter(local.rules);
    ordered.sort_by_cached_key(|(index, _)| rules[resolution.rules[*index].rule].rule.preference());

    // Ranks count only the tenant's rules on this node, so that no other rule shifts them.
    let mut ranks: BTreeMap<&TenantId, BTreeMap<usize, u32>> = BTreeMap::new();
    let mut peer_groups = BTreeMap::new();
    for (index, subject) in ordered {
        let resolved = &resolution.rules[index];
        let subject = &groups[subject];
        let rule = &*rules[resolved.rule].rule;
        if resolved.is_inactive {
            data.egress.entry(subject.id.clone()).or_default().inactive_tls.extend(inactive_tls_rule(rule));
            continue;
        }

        let tenant = &rule.tenant;
        let ranks = ranks.entry(tenant).or_default();
        let next = u32::try_from(ranks.len()).unwrap_or(u32::MAX);
        let entry = RuleEntry { rank: *ranks.entry(index).or_insert(next), ..rule.entry.clone() };
        let peers =
            if subject.port.is_some() { resolved.callers } else { resolved.callees }.map(|peers| &groups[peers]);
        let listed = peers.filter(|group| group.is_selector && !group.is_any_caller());
        peer_groups.extend(listed.map(|group| ((tenant, &group.id), group)));

        if let Some(port) = &subject.port {
            let ingress =
                data.ingress.entry(subject.id.clone()).or_default().entry(port.name.as_str().to_owned()).or_default();
            add_ingress(ingress, rule, peers, fleet, &entry);
            continue;
        }

        let targets = add_egress(data.egress.entry(subject.id.clone()).or_default(), rule, peers, fleet, &entry);
        if !targets.is_empty() {
            data.targets.entry(subject.id.clone()).or_default().entry(entry.id.clone()).or_default().extend(targets);
        }
        for name in rule.credentials() {
            if let Some(declared) = definitions.credentials.get(name) {
                data.credentials.entry(name.clone()).or_insert_with(|| declared.clone());
            }
        }
    }

    for ((tenant, _), group) in peer_groups {
        add_members(data.peers.entry(tenant.to_string()).or_default(), group, fleet);
    }

    sort(&mut data);
    data
}

pub(super) fn base_node_data(rules: &RuleSet, trust_domain: &str, node: &str) -> NodeData {
    let encode = |der: &Vec<u8>| STANDARD.encode(der);
    let cas = rules.external_cas.iter();
    NodeData {
        schema: SCHEMA,
        node: node.to_owned(),
        trust_domain: trust_domain.to_owned(),
        external_cas: cas.map(|ca| (ca.name.clone(), ca.certificates.iter().map(encode).collect())).collect(),
        revoked_profiles: rules.revoked_profiles.clone(),
        ..NodeData::default()
    }
}

fn add_members(peers: &mut Peers, group: &Group, fleet: &Fleet) {
    let Some(filter) = &group.port else {
        for &member in &group.members {
            peers.callers.entry(fleet.workload(member).spiffe_id.to_string()).or_default().push(group.id.clone());
        }
        return;
    };
    for (workload, port) in callee_ports(group, fleet) {
        let callees = peers.callees.entry(workload.tenant.to_string()).or_default();
        let ports = callees.entry(workload.id.to_string()).or_default();
        let key = (port.port, port.name.as_str(), port.protocol, filter.intercepts());
        match ports.iter_mut().find(|own| (own.port, own.name.as_str(), own.protocol, own.intercept) == key) {
            Some(own) => own.groups.push(group.id.clone()),
            None => ports.push(CalleePort::new(key.0, key.1.to_owned(), key.2, key.3, group.id.clone())),
        }
    }
}

/// Returns the members of a group of callees, once for each port number under which a replica is reachable.
fn callee_ports<'a>(group: &Group, fleet: &'a Fleet) -> impl Iterator<Item = (&'a Workload, &'a Port)> {
    let members = group.port.iter().flat_map(|filter| group.members.iter().map(move |member| (filter, *member)));
    members.flat_map(move |(filter, member)| {
        let mut ports: Vec<_> = fleet.ports(member, filter.name.as_str()).filter(|port| filter.accepts(port)).collect();
        ports.sort_by_key(|port| (port.port, port.protocol));
        ports.dedup_by_key(|port| port.port);
        ports.into_iter().map(move |port| (fleet.workload(member), port))
    })
}

/// Adds an egress entry, and returns its dial targets unless they are members of a group.
fn add_egress(
    egress: &mut Egress,
    rule: &Rule,
    callees: Option<&Group>,
    fleet: &Fleet,
    entry: &RuleEntry,
) -> Vec<EgressTarget> {
    let egress = if rule.to.is_udp() { &mut **egress.udp.get_or_insert_default() } else { egress };
    let mut targets = Vec::new();

    let rules = || vec![entry.clone()];
    let mut add_exact = |host: &str, port: u16| {
        add_rule(egress.exact.entry(format!("{host}:{port}")).or_default(), entry);
    };
    match (&rule.to, callees) {
        (_, Some(group)) if group.is_selector => add_rule(egress.groups.entry(group.id.clone()).or_default(), entry),
        (Destination::Workload { .. } | Destination::Labels { .. }, group) => {
            for (target, port) in group.into_iter().flat_map(|group| callee_ports(group, fleet)) {
                let [host, _] = target.names();
                let mut aliases: Vec<_> = rule.callee_aliases().into_iter().map(str::to_owned).collect();
                // A node compares the dialed name with the ceilings, and an alias hides the callee's tenant.
                if exceeds_ceiling(fleet, &rule.tenant, &host, port.port) {
                    aliases.clear();
                }

                for name in aliases.iter().chain([&host]) {
                    add_exact(name, port.port);
                }

                targets.push(EgressTarget::Workload {
                    workload: target.id.to_string(),
                    host,
                    aliases,
                    spiffe_id: target.spiffe_id.clone(),
                    port: port.port,
                    port_name: port.name.to_string(),
                    mode: port.mode,
                    protocol: port.protocol,
                    intercept: rule.intercept,
                });
            }
        }
        (Destination::External { host, port, .. }, _) => {
            match host {
                HostPattern::Exact(host) => add_exact(host.as_str(), *port),
                host if host.is_any() => add_rule(egress.public.entry(*port).or_default(), entry),
                HostPattern::Suffix(suffix) => {
                    egress.suffix.push(SuffixEntry { suffix: suffix.clone(), port: *port, rules: rules() });
                }
            }
            targets.extend(external_target(rule));
        }
        (Destination::Cidr { cidr, port, udp }, _) => {
            egress.cidr.push(EgressCidr { cidr: *cidr, port: *port, rules: rules() });
            targets.push(EgressTarget::Cidr { cidr: *cidr, port: *port, udp: *udp });
        }
        // An ICMP rule has no dialable target.
        (Destination::Icmp { cidr }, _) => egress.icmp.push(IcmpRange { cidr: *cidr, rules: rules() }),
    }

    targets
}

fn exceeds_ceiling(fleet: &Fleet, caller: &TenantId, host: &str, port: u16) -> bool {
    let Some(settings) = fleet.tenants.get(caller.as_str()) else { return false };
    let Ok(host) = Host::parse(host) else { return true };
    !settings.ceilings.iter().all(|ceiling| ceiling.permits(caller.as_str(), &host, Some(port)))
}

fn external_target(rule: &Rule) -> Option<EgressTarget> {
    let Destination::External { host, port, udp, ca, spiffe_id, addresses, via } = &rule.to else { return None };
    Some(EgressTarget::External {
        host: host.to_string(),
        port: *port,
        tls: rule.tls,
        ca: ca.clone(),
        spiffe_id: spiffe_id.clone(),
        addresses: addresses.clone(),
        intercept: rule.intercept,
        sni_optional: rule.sni_optional,
        grpc: rule.grpc,
        via: via.clone(),
        app_credentials: rule.app_credentials,
        additional_credentials: rule.additional_credentials.clone(),
        deny_get_body: rule.entry.refuses(FilteredContent::GetBody),
        udp: *udp,
    })
}

fn add_ingress(ingress: &mut IngressPort, rule: &Rule, callers: Option<&Group>, fleet: &Fleet, entry: &RuleEntry) {
    match &rule.from {
        Source::Workload(_) => {
            for &member in callers.iter().flat_map(|group| &group.members) {
                add_rule(ingress.peer.entry(fleet.workload(member).spiffe_id.to_string()).or_default(), entry);
            }
        }
        Source::Labels(labels) if labels.is_empty() => {
            let prefix = spiffe_id_prefix(&fleet.trust_domain, rule.caller_tenant());
            add_rule(ingress.tenants.entry(prefix).or_default(), entry);
        }
        Source::Labels(_) => {
            if let Some(group) = callers {
                add_rule(ingress.groups.entry(group.id.clone()).or_default(), entry);
            }
        }
        Source::External { ca, name } => {
            add_external_peer(ingress.external.entry(ca.clone()).or_default(), name, entry)
        }
        Source::OrdinaryPods(selector) => {
            ingress.pods.push(IngressPods { selector: selector.clone(), rules: vec![entry.clone()] });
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
    rules.push(entry.clone());
}

fn inactive_tls_rule(rule: &Rule) -> Option<InactiveTlsRule> {
    let Destination::External { host, port, .. } = &rule.to else { return None };
    Some(InactiveTlsRule { id: rule.entry.id.clone(), host: host.to_string(), port: *port })
}

/// Adds a workload with the `selectors` that match all of its local `replicas`, and its pods if their labels matter.
fn add_workload(
    data: &mut NodeData,
    replicas: &[&Replica],
    selectors: &[&Group],
    mismatches: Vec<RuleMismatch>,
    lists_every_pod: bool,
) {
    let Some(Replica { workload, .. }) = replicas.first() else { return };
    let key = workload.key().to_string();
    let selects_all = |group: &Group| replicas.iter().all(|replica| group.selects(&replica.workload));

    if selectors.iter().any(|group| group.has_labels() && (lists_every_pod || !selects_all(group))) {
        let mut add_pod = |uid: &str, mut entry: WorkloadEntry| {
            entry.groups.push(key.clone());
            data.pods.insert(pod_subject(&key, uid), entry);
        };

        for Replica { workload, pod_uid, .. } in replicas {
            add_pod(pod_uid.as_str(), workload_entry(workload, selectors, |group| group.selects(workload)));
        }
        if lists_every_pod {
            add_pod(OTHER_PODS, workload_entry(workload, selectors, |group| !group.has_labels()));
        }
    }

    // Sorted, so that the order of the rows does not decide between replicas that differ.
    let ports = replicas.iter().flat_map(|replica| &replica.workload.ports);
    let ports: BTreeSet<_> = ports.map(|port| (port.name.to_string(), port.port, port.mode, port.protocol)).collect();
    let ports = ports.into_iter().map(|(name, port, mode, protocol)| (name, PortEntry { port, mode, protocol }));

    let entry =
        WorkloadEntry { ports: ports.collect(), mismatches, ..workload_entry(workload, selectors, selects_all) };
    data.workloads.insert(key, entry);
}

fn workload_entry(workload: &Workload, selectors: &[&Group], applies: impl Fn(&Group) -> bool) -> WorkloadEntry {
    let groups: BTreeSet<_> = selectors.iter().filter(|group| applies(group)).map(|group| group.id.clone()).collect();
    WorkloadEntry {
        tenant: workload.tenant.to_string(),
        spiffe_id: workload.spiffe_id.clone(),
        groups: groups.into_iter().collect(),
        ports: BTreeMap::new(),
        mismatches: Vec::new(),
    }
}

/// Sorts each list by key and merges entries with equal keys. Rules under one key stay in rank order.
fn sort(data: &mut NodeData) {
    for egress in data.egress.values_mut() {
        sort_egress(egress);
    }
    for port in data.ingress.values_mut().flat_map(|ports| ports.values_mut()) {
        merge(&mut port.cidr, |entry| entry.cidr, |entry| &mut entry.rules);
        merge(&mut port.pods, |entry| entry.selector.clone(), |entry| &mut entry.rules);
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
