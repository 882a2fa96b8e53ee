//! Decision vectors that travel in the bundle: for every rule a call it allows and one it does not. A node runs them on
//! its own engine before it activates the bundle.

use std::collections::BTreeMap;

use nova_engine::condition::ELSEWHERE;
use nova_engine::data::{Egress, IngressPort, NodeData, RuleEntry, Words};
use nova_engine::engine::{MAX_VECTORS, Vector};
use nova_engine::input::{Input, Peer};
use nova_engine::path::CanonicalPath;
use nova_engine::{condition, reference};
use nova_model::host::Host;
use nova_proto::ids::SpiffeId;

/// What is asked.
#[derive(Default)]
struct Inputs {
    all: Vec<Input>,
    /// What takes engines longest, and how long: a node that decides it in time decides everything.
    longest: Option<(usize, Input)>,
}

/// The vectors of a node's data.
#[must_use]
pub fn samples(data: &NodeData) -> Vec<Vector> {
    let mut inputs = Inputs::default();
    for (source, egress) in &data.egress {
        egress_inputs(source, egress, &mut inputs);
    }
    for (target, ports) in &data.ingress {
        for (name, port) in ports {
            ingress_inputs(target, name, port, data, &mut inputs);
        }
    }
    // With more inputs than room, take them evenly from the whole table.
    let step = inputs.all.len().div_ceil(MAX_VECTORS - 1).max(1);
    let chosen = inputs.all.into_iter().step_by(step);
    let longest = inputs.longest.map(|(_, input)| input);
    longest
        .into_iter()
        .chain(chosen)
        .map(|input| {
            let want = reference::verdict(&reference::candidates(data, &input), &input);
            Vector { input, want }
        })
        .collect()
}

fn egress_inputs(source: &str, egress: &Egress, inputs: &mut Inputs) {
    for (key, rules) in &egress.exact {
        let Some((host, port)) = key.rsplit_once(':') else { continue };
        let (Ok(host), Ok(port)) = (Host::parse(host), port.parse()) else { continue };
        variants(&Input::egress_connect(source, &host, port), rules, inputs);
    }
    for entry in &egress.suffix {
        if let Ok(host) = Host::parse(&format!("sample{}", entry.suffix)) {
            variants(&Input::egress_connect(source, &host, entry.port), &entry.rules, inputs);
        }
        // The bare domain is not covered by its own wildcard.
        if let Ok(host) = Host::parse(&entry.suffix[1..]) {
            inputs.all.push(Input::egress_connect(source, &host, entry.port));
        }
    }
    for entry in &egress.cidr {
        let host = Host::from(entry.cidr.addr());
        variants(&Input::egress_connect(source, &host, entry.port), &entry.rules, inputs);
    }
    for entry in &egress.icmp {
        let ping = Input::egress_icmp(source, entry.cidr.addr(), "echo");
        inputs.all.extend([ping.connect(), Input::egress_icmp(source, entry.cidr.addr(), "timestamp"), ping]);
        // Leave to ping is no leave to connect.
        inputs.all.push(Input::egress_opaque(source, &Host::from(entry.cidr.addr()), 443));
    }
    if let Ok(host) = Host::parse("no-rule-names-this.invalid") {
        inputs.all.push(Input::egress_connect(source, &host, 443));
    }
}

fn ingress_inputs(target: &str, name: &str, port: &IngressPort, data: &NodeData, inputs: &mut Inputs) {
    let connect = |peer: &Peer| Input::ingress_connect(target, name, peer, ELSEWHERE);
    let mut ask = |peer: &Peer, rules: &[RuleEntry]| variants(&connect(peer), rules, inputs);
    let outside = |ca: &str, id: SpiffeId| Peer::External { ca: ca.into(), id };
    for (id, rules) in &port.peer {
        let Ok(id) = SpiffeId::new(id) else { continue };
        ask(&Peer::Own(id.clone()), rules);
        // The same identity out of every other CA must count for nothing.
        for ca in data.external_cas.keys() {
            ask(&outside(ca, id.clone()), &[]);
        }
    }
    for (ca, peers) in &port.external {
        for (id, rules) in &peers.exact {
            let Ok(id) = SpiffeId::new(id) else { continue };
            ask(&outside(ca, id), rules);
        }
        for entry in &peers.prefix {
            let Ok(id) = SpiffeId::new(format!("{}sample", entry.prefix)) else { continue };
            ask(&outside(ca, id.clone()), &entry.rules);
            ask(&Peer::Own(id), &[]);
        }
        let named = |dns: Option<Host>, cn: Option<&str>| {
            let (dns, cn) = (dns.into_iter().collect(), cn.map(Into::into));
            Peer::Named { ca: ca.as_str().into(), id: None, dns, cn }
        };
        for (host, rules) in &peers.dns {
            ask(&named(Host::parse(host).ok(), None), rules);
            // A DNS name is no common name.
            ask(&named(None, Some(host)), &[]);
        }
        for entry in &peers.dns_suffix {
            ask(&named(Host::parse(&format!("sample{}", entry.suffix)).ok(), None), &entry.rules);
            ask(&named(Host::parse(&entry.suffix[1..]).ok(), None), &[]);
        }
        for (cn, rules) in &peers.cn {
            ask(&named(None, Some(cn)), rules);
        }
    }
    for entry in &port.cidr {
        let input = Input::ingress_connect(target, name, &Peer::Anonymous, entry.cidr.addr());
        variants(&input, &entry.rules, inputs);
    }
    for rules in port.jwt.values() {
        variants(&connect(&Peer::Anonymous), rules, inputs);
    }
    inputs.all.push(connect(&Peer::Anonymous));
}

/// All three phases of a pair, and for every rule a request that it allows and one outside of each of its conditions.
fn variants(connect: &Input, rules: &[RuleEntry], inputs: &mut Inputs) {
    let Ok(elsewhere) = CanonicalPath::parse(b"/no/rule/names/this;x") else { return };
    let inside = |rule: &RuleEntry| {
        let request = connect.request("GET", &elsewhere);
        condition::ALL.iter().fold(request, |input, condition| condition.inside(rule, input))
    };
    let first = inputs.all.len();
    let mut asked = vec![connect.clone(), connect.opaque(), connect.request("NOVA-SAMPLE", &elsewhere)];
    for rule in rules.iter().take(8) {
        let inside = inside(rule);
        asked.extend([inside.connect(), inside.opaque(), inside.bare()]);
        asked.extend(condition::ALL.iter().flat_map(|condition| condition.outside(rule, &inside)));
        asked.push(inside);
    }
    for input in asked {
        // Rules of one pair have much in common.
        if !inputs.all[first..].contains(&input) {
            inputs.all.push(input);
        }
    }
    if let Some((effort, rule, segments)) = longest(rules)
        && inputs.longest.as_ref().is_none_or(|(most, _)| effort > *most)
        && let Ok(path) = CanonicalPath::parse("/a".repeat(segments).as_bytes())
    {
        inputs.longest = Some((effort, inside(rule).with_path(&path)));
    }
}

/// The request of a pair for which engines have most to compare: how much, a rule that has its method, and how many segments its path
/// has. Counted in segments, a pattern takes them two more than it has, and a rule ten.
fn longest(rules: &[RuleEntry]) -> Option<(usize, &RuleEntry, usize)> {
    let mut efforts: BTreeMap<(&Words, usize), (usize, &RuleEntry)> = BTreeMap::new();
    for rule in rules {
        for segments in rule.compared_lengths().chain([1]) {
            efforts.entry((&rule.methods, segments)).or_insert((0, rule)).0 += segments + 2;
        }
    }
    let longest = efforts.into_iter().max_by_key(|(_, (effort, _))| *effort);
    longest.map(|((_, segments), (effort, rule))| (effort + 10 * rules.len(), rule, segments))
}
