//! Generates the test vectors shipped in a bundle: an allowed and a denied input for every rule.
//!
//! A node runs them on its own engine before activating the bundle.

use std::collections::BTreeMap;

use nova_engine::condition::UNMATCHED_ADDR;
use nova_engine::data::{Egress, IngressPort, NodeData, RuleEntry, SuffixEntry};
use nova_engine::engine::{MAX_VECTORS, TestVector};
use nova_engine::input::{Input, Peer};
use nova_engine::path::CanonicalPath;
use nova_engine::{condition, reference};
use nova_model::host::Host;
use nova_proto::ids::SpiffeId;

use super::budget::{MAX_COST, RULE_COST, RequestCosts};

/// Maximum cost of one vector. Overlapping rules can exceed the engine's limit, which denies their pair but must not
/// fail the whole bundle.
const MAX_VECTOR_COST: usize = MAX_COST / 2;
/// Maximum cost of all vectors, which bounds the duration of a self-test. [`MAX_VECTORS`] ordinary vectors fit.
const MAX_TOTAL_COST: usize = 30 * MAX_VECTOR_COST;

#[derive(Default)]
struct SampleInputs {
    all: Vec<Input>,
    /// The most expensive input and its cost.
    costliest: Option<(usize, Input)>,
}

/// Generates the test vectors for a node's data.
pub fn test_vectors(data: &NodeData) -> Vec<TestVector> {
    let mut inputs = SampleInputs::default();
    let members = Members::new(data);
    for (subject, egress) in &data.egress {
        let (source, tenant) = members.local(subject);
        add_egress_inputs(source, egress, &mut inputs);
        for (group, rules) in &egress.groups {
            let Some((host, port)) = members.callees.get(&(tenant, group)) else { continue };
            add_variants(&Input::egress_connect(source, host, *port), rules, &mut inputs);
        }
    }

    for (subject, ports) in &data.ingress {
        let (target, tenant) = members.local(subject);
        for (name, port) in ports {
            let selected =
                port.groups.iter().filter_map(|(id, rules)| Some((*members.callers.get(&(tenant, id))?, rules)));
            let callers = port.peer.iter().chain(selected);
            add_ingress_inputs(target, name, port, callers, data, &mut inputs);
        }
    }

    // If there are too many inputs, sample them evenly.
    let step = inputs.all.len().div_ceil(MAX_VECTORS - 1).max(1);
    let chosen = inputs.all.into_iter().step_by(step);
    let costliest = inputs.costliest.map(|(_, input)| input);
    affordable_vectors(data, costliest, chosen)
}

/// Returns the vectors that fit [`MAX_TOTAL_COST`], in their original order.
///
/// After `first`, the inputs with the cheapest scans have priority, so expensive workloads cannot displace others.
fn affordable_vectors(data: &NodeData, first: Option<Input>, rest: impl Iterator<Item = Input>) -> Vec<TestVector> {
    let rest_start = usize::from(first.is_some());
    let inputs = first.into_iter().chain(rest).enumerate();
    let mut inputs: Vec<_> = inputs.map(|(index, input)| (index, scan_cost(data, &input), input)).collect();

    // The reference evaluator scans the same tables, so inputs are dropped before it runs.
    inputs.retain(|(_, scan, _)| *scan <= MAX_VECTOR_COST);
    inputs.sort_by_key(|(index, scan, _)| (*index >= rest_start, *scan));

    let mut vectors = BTreeMap::new();
    let mut remaining = MAX_TOTAL_COST;
    for (index, scan, input) in inputs {
        let Some(after_scan) = remaining.checked_sub(scan) else { break };
        remaining = after_scan;

        let candidates = reference::candidates(data, &input);
        let matching = match_cost(&input, &candidates);
        if scan + matching <= MAX_VECTOR_COST && matching <= remaining {
            remaining -= matching;
            vectors.insert(index, TestVector { want: reference::decide(&candidates, &input), input });
        }
    }

    vectors.into_values().collect()
}

/// Estimates the cost of comparing `input` with its candidates.
fn match_cost(input: &Input, candidates: &[&RuleEntry]) -> usize {
    let segments = input.path().map_or(0, |path| path.matches('/').count());
    let patterns = candidates.iter().flat_map(|rule| rule.compared_lengths());
    let patterns: usize = patterns.map(|length| if length <= segments { length + 2 } else { 2 }).sum();
    let prefixes: usize = candidates.iter().map(|rule| rule.prefix.len()).sum();
    RULE_COST * candidates.len() + (patterns + prefixes) * (1 + input.alternate_paths().count())
}

/// Estimates the cost of finding the candidates. The Rego looks up every group of the peer in every table.
fn scan_cost(data: &NodeData, input: &Input) -> usize {
    let groups = count_peer_groups(data, input).unwrap_or_default();
    let egress = data.egress_tables(input.workload()).flat_map(Egress::tables).map(|(table, _)| {
        let scanned_names = if input.is_lookup() { table.exact.len() } else { 0 };
        table.suffix.len() + table.cidr.len() + table.icmp.len() + scanned_names
    });

    let ingress = reference::port_tables(data, input).map(|port| {
        let external: usize = port.external.values().map(|peers| peers.prefix.len() + peers.dns_suffix.len()).sum();
        port.cidr.len() + port.jwt.values().flatten().count() + external
    });

    let table_cost = |entries| 2 * (RULE_COST + entries) + groups;
    if input.port().is_some() { ingress.map(table_cost).sum() } else { egress.map(table_cost).sum() }
}

/// Counts the groups that contain the caller of an ingress input, or the callee of an egress input.
fn count_peer_groups(data: &NodeData, input: &Input) -> Option<usize> {
    let own_tenant = data.workloads.get(input.workload())?.tenant.as_str();
    let peers = data.peers.get(own_tenant)?;
    let Some(host) = input.dest_host() else { return peers.callers.get(input.peer()?).map(Vec::len) };
    let (name, tenant) = host.strip_suffix(".nova").and_then(|rest| rest.split_once('.')).unwrap_or((host, own_tenant));
    let ports = peers.callees.get(tenant)?.get(name)?.iter();
    let ports = ports.filter(|port| input.is_lookup() || Some(port.port) == input.dest_port());
    Some(ports.map(|port| port.groups.len()).sum())
}

/// One member of each group, which stands for all of them.
#[derive(Default)]
struct Members<'d> {
    /// A local workload and its tenant, by subject.
    local: BTreeMap<&'d String, (&'d str, &'d str)>,
    /// A SPIFFE ID, by tenant and group.
    callers: BTreeMap<(&'d str, &'d String), &'d String>,
    /// A host and port, by tenant and group.
    callees: BTreeMap<(&'d str, &'d String), (Host, u16)>,
}

impl<'d> Members<'d> {
    fn new(data: &'d NodeData) -> Self {
        let mut members = Self::default();
        for (key, entry) in &data.workloads {
            members.local.extend(entry.groups.iter().chain([key]).map(|subject| (subject, (&**key, &*entry.tenant))));
        }

        for (owner, peers) in &data.peers {
            for (id, groups) in &peers.callers {
                members.callers.extend(groups.iter().map(|group| ((&**owner, group), id)));
            }

            let callees = peers.callees.iter().flat_map(|(tenant, all)| all.iter().map(move |callee| (tenant, callee)));
            for (tenant, (name, ports)) in callees {
                let Ok(host) = Host::parse(&format!("{name}.{tenant}.nova")) else { continue };
                for port in ports {
                    members
                        .callees
                        .extend(port.groups.iter().map(|group| ((&**owner, group), (host.clone(), port.port))));
                }
            }
        }

        members
    }

    fn local(&self, subject: &'d String) -> (&'d str, &'d str) {
        self.local.get(subject).copied().unwrap_or((subject, ""))
    }
}

fn add_egress_inputs(source: &str, egress: &Egress, inputs: &mut SampleInputs) {
    for (key, rules) in &egress.exact {
        let Some((host, port)) = key.rsplit_once(':') else { continue };
        let Ok(host) = Host::parse(host) else { continue };
        let Ok(port) = port.parse() else { continue };
        add_variants(&Input::egress_connect(source, &host, port), rules, inputs);
    }

    for entry in &egress.suffix {
        if let Ok(host) = Host::parse(&format!("sample{}", entry.suffix)) {
            add_variants(&Input::egress_connect(source, &host, entry.port), &entry.rules, inputs);
        }
        // The bare domain is not covered by its own wildcard.
        if let Ok(host) = Host::parse(&entry.suffix[1..]) {
            inputs.all.push(Input::egress_connect(source, &host, entry.port));
        }
    }

    for entry in &egress.cidr {
        let host = Host::from(entry.cidr.addr());
        add_variants(&Input::egress_connect(source, &host, entry.port), &entry.rules, inputs);
    }

    for entry in &egress.icmp {
        let ping = Input::egress_icmp(source, entry.cidr.addr(), "echo");
        inputs.all.extend([ping.connect(), Input::egress_icmp(source, entry.cidr.addr(), "timestamp"), ping]);
        // Permission to ping does not imply permission to connect.
        inputs.all.push(Input::egress_opaque(source, &Host::from(entry.cidr.addr()), 443));
    }

    if let Some(udp) = &egress.udp {
        add_udp_inputs(source, egress, udp, inputs);
    }
    if let Ok(host) = Host::parse("no-rule-names-this.invalid") {
        inputs.all.push(Input::egress_connect(source, &host, 443));
    }
}

/// Adds a UDP flow and a TCP stream for each destination of either protocol, and a DNS lookup.
///
/// Bundles without UDP rules have no such inputs, which releases without UDP could not parse.
fn add_udp_inputs(source: &str, tcp: &Egress, udp: &Egress, inputs: &mut SampleInputs) {
    for (index, (host, port)) in destinations(udp).chain(destinations(tcp)).enumerate() {
        inputs.all.extend([Input::egress_udp(source, &host, port), Input::egress_opaque(source, &host, port)]);
        // A lookup scans the tables, so one is enough.
        if index == 0 {
            inputs.all.push(Input::egress_lookup(source, &host));
        }
    }
}

/// Returns one host and port for each entry of `table`.
fn destinations(table: &Egress) -> impl Iterator<Item = (Host, u16)> {
    let exact = table.exact.keys().filter_map(|key| {
        let (host, port) = key.rsplit_once(':')?;
        Host::parse(host).ok().zip(port.parse().ok())
    });
    let sample = |entry: &SuffixEntry| Some((Host::parse(&format!("sample{}", entry.suffix)).ok()?, entry.port));
    let ranges = table.cidr.iter().map(|entry| (Host::from(entry.cidr.addr()), entry.port));
    exact.chain(table.suffix.iter().filter_map(sample)).chain(ranges)
}

fn add_ingress_inputs<'d>(
    target: &str,
    name: &str,
    port: &IngressPort,
    callers: impl Iterator<Item = (&'d String, &'d Vec<RuleEntry>)>,
    data: &NodeData,
    inputs: &mut SampleInputs,
) {
    let connect = |peer: &Peer| Input::ingress_connect(target, name, peer, UNMATCHED_ADDR);
    let mut add_peer = |peer: &Peer, rules: &[RuleEntry]| add_variants(&connect(peer), rules, inputs);
    let external_peer = |ca: &str, id: SpiffeId| Peer::External { ca: ca.into(), id };
    for (id, rules) in callers {
        let Ok(id) = SpiffeId::new(id) else { continue };
        add_peer(&Peer::Local(id.clone()), rules);
        // The same identity issued by an external CA must not match.
        for ca in data.external_cas.keys() {
            add_peer(&external_peer(ca, id.clone()), &[]);
        }
    }

    for (ca, peers) in &port.external {
        for (id, rules) in &peers.exact {
            let Ok(id) = SpiffeId::new(id) else { continue };
            add_peer(&external_peer(ca, id), rules);
        }

        for entry in &peers.prefix {
            let Ok(id) = SpiffeId::new(format!("{}sample", entry.prefix)) else { continue };
            add_peer(&external_peer(ca, id.clone()), &entry.rules);
            add_peer(&Peer::Local(id), &[]);
        }

        let named_peer = |dns: Option<Host>, cn: Option<&str>| {
            let dns = dns.into_iter().collect();
            let cn = cn.map(Into::into);
            Peer::Named { ca: ca.as_str().into(), id: None, dns, cn }
        };

        for (host, rules) in &peers.dns {
            add_peer(&named_peer(Host::parse(host).ok(), None), rules);
            // A DNS name must not match as a common name.
            add_peer(&named_peer(None, Some(host)), &[]);
        }

        for entry in &peers.dns_suffix {
            add_peer(&named_peer(Host::parse(&format!("sample{}", entry.suffix)).ok(), None), &entry.rules);
            add_peer(&named_peer(Host::parse(&entry.suffix[1..]).ok(), None), &[]);
        }

        for (cn, rules) in &peers.cn {
            add_peer(&named_peer(None, Some(cn)), rules);
        }
    }

    for entry in &port.cidr {
        let input = Input::ingress_connect(target, name, &Peer::Anonymous, entry.cidr.addr());
        add_variants(&input, &entry.rules, inputs);
    }

    for rules in port.jwt.values() {
        add_variants(&connect(&Peer::Anonymous), rules, inputs);
    }

    inputs.all.push(connect(&Peer::Anonymous));
}

/// Adds inputs for all three phases of a pair and, per rule, one matching request and one that violates each condition.
fn add_variants(connect: &Input, rules: &[RuleEntry], inputs: &mut SampleInputs) {
    let Ok(unmatched_path) = CanonicalPath::parse(b"/no/rule/names/this;x") else { return };
    let matching_input = |rule: &RuleEntry| {
        let request = connect.request("GET", &unmatched_path);
        condition::ALL.iter().fold(request, |input, condition| condition.satisfy(rule, input))
    };

    let first = inputs.all.len();
    let mut candidates = vec![connect.clone(), connect.opaque(), connect.request("NOVA-SAMPLE", &unmatched_path)];
    for rule in rules.iter().take(8) {
        let matching = matching_input(rule);
        candidates.extend([matching.connect(), matching.opaque(), matching.without_extras()]);
        candidates.extend(condition::ALL.iter().flat_map(|condition| condition.variations(rule, &matching)));
        candidates.push(matching);
    }

    for input in candidates {
        // Rules of the same pair often yield identical inputs.
        if !inputs.all[first..].contains(&input) {
            inputs.all.push(input);
        }
    }

    let mut costs = RequestCosts::default();
    for rule in rules {
        costs.add(rule);
    }

    if let Some((cost, rule, segments)) = costs.costliest()
        && inputs.costliest.as_ref().is_none_or(|(max_cost, _)| cost > *max_cost)
        && let Ok(path) = CanonicalPath::parse("/a".repeat(segments).as_bytes())
    {
        inputs.costliest = Some((cost, matching_input(rule).with_path(&path)));
    }
}
