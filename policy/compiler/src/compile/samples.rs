//! Generates the test vectors shipped in a bundle: an allowed and a denied input for every rule.
//!
//! A node runs them on its own engine before activating the bundle.

use std::collections::BTreeMap;

use nova_engine::condition::UNMATCHED_ADDR;
use nova_engine::data::{Egress, IngressPort, NodeData, RuleEntry, StringSet, SuffixEntry};
use nova_engine::engine::{MAX_VECTORS, TestVector};
use nova_engine::input::{Input, Peer};
use nova_engine::path::CanonicalPath;
use nova_engine::{condition, reference};
use nova_model::host::Host;
use nova_proto::ids::SpiffeId;

#[derive(Default)]
struct SampleInputs {
    all: Vec<Input>,
    /// The most expensive input and its cost. A node that evaluates it in time can evaluate any input in time.
    costliest: Option<(usize, Input)>,
}

/// Generates the test vectors for a node's data.
pub fn test_vectors(data: &NodeData) -> Vec<TestVector> {
    let mut inputs = SampleInputs::default();
    for (source, egress) in &data.egress {
        add_egress_inputs(source, egress, &mut inputs);
    }
    for (target, ports) in &data.ingress {
        for (name, port) in ports {
            add_ingress_inputs(target, name, port, data, &mut inputs);
        }
    }
    // If there are too many inputs, sample them evenly.
    let step = inputs.all.len().div_ceil(MAX_VECTORS - 1).max(1);
    let chosen = inputs.all.into_iter().step_by(step);
    let costliest = inputs.costliest.map(|(_, input)| input);
    let to_vector = |input| TestVector { want: reference::decide(&reference::candidates(data, &input), &input), input };
    costliest.into_iter().chain(chosen).map(to_vector).collect()
}

fn add_egress_inputs(source: &str, egress: &Egress, inputs: &mut SampleInputs) {
    for (key, rules) in &egress.exact {
        let Some((host, port)) = key.rsplit_once(':') else { continue };
        let (Ok(host), Ok(port)) = (Host::parse(host), port.parse()) else { continue };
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

fn add_ingress_inputs(target: &str, name: &str, port: &IngressPort, data: &NodeData, inputs: &mut SampleInputs) {
    let connect = |peer: &Peer| Input::ingress_connect(target, name, peer, UNMATCHED_ADDR);
    let mut add_peer = |peer: &Peer, rules: &[RuleEntry]| add_variants(&connect(peer), rules, inputs);
    let external_peer = |ca: &str, id: SpiffeId| Peer::External { ca: ca.into(), id };
    for (id, rules) in &port.peer {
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
            let (dns, cn) = (dns.into_iter().collect(), cn.map(Into::into));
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
    if let Some((cost, rule, segments)) = costliest_request(rules)
        && inputs.costliest.as_ref().is_none_or(|(max_cost, _)| cost > *max_cost)
        && let Ok(path) = CanonicalPath::parse("/a".repeat(segments).as_bytes())
    {
        inputs.costliest = Some((cost, matching_input(rule).with_path(&path)));
    }
}

/// Finds the request that is most expensive to evaluate for a pair.
///
/// Returns its cost, a rule that has its method, and the number of segments in its path. Cost is measured in segment
/// comparisons, plus 2 per pattern and 10 per rule.
fn costliest_request(rules: &[RuleEntry]) -> Option<(usize, &RuleEntry, usize)> {
    let mut costs: BTreeMap<(&StringSet, usize), (usize, &RuleEntry)> = BTreeMap::new();
    for rule in rules {
        for segments in rule.compared_lengths().chain([1]) {
            costs.entry((&rule.methods, segments)).or_insert((0, rule)).0 += segments + 2;
        }
    }
    let costliest = costs.into_iter().max_by_key(|(_, (cost, _))| *cost);
    costliest.map(|((_, segments), (cost, rule))| (cost + 10 * rules.len(), rule, segments))
}
