//! How each rule of a workload could be reached by the pair: every list that it stands in, with the tests that lead there.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use super::destination;
use crate::condition::{self, About, Test};
use crate::data::{ExternalPeers, NodeData, RuleEntry};
use crate::input::{Direction, Input, OWN_CA, is_own_ca};

/// The ways one rule can be reached by the pair, collected over the lists it appears in.
pub(super) struct Ways<'d> {
    pub(super) rule: &'d RuleEntry,
    pub(super) tests: Vec<Vec<Test>>,
}

/// Every rule of the workload, by rank.
pub(super) fn all<'d>(data: &'d NodeData, input: &Input) -> BTreeMap<u32, Ways<'d>> {
    let mut ways = BTreeMap::new();
    match input.direction() {
        Direction::Egress => egress_ways(data, input, &mut ways),
        Direction::Ingress => ingress_ways(data, input, &mut ways),
    }
    ways
}

fn note<'d>(ways: &mut BTreeMap<u32, Ways<'d>>, rules: &'d [RuleEntry], input: &Input, mut way: Vec<Test>) {
    for rule in rules {
        let length = way.len();
        way.extend(condition::tests(About::Pair, rule, input));
        ways.entry(rule.rank).or_insert_with(|| Ways { rule, tests: Vec::new() }).tests.push(way.clone());
        way.truncate(length);
    }
}

fn egress_ways<'d>(data: &'d NodeData, input: &Input, ways: &mut BTreeMap<u32, Ways<'d>>) {
    let Some(egress) = data.egress.get(input.workload()) else { return };
    let got = destination(input);
    let test = |wanted: String, ok| vec![Test::new("destination", wanted, Some(&got), ok)];
    let (host, port) = (input.dest_host().unwrap_or_default(), input.dest_port());
    let address: Option<IpAddr> = host.parse().ok();
    let is_in = |range: &IpNet| address.is_some_and(|address| range.contains(&address));
    for (key, rules) in &egress.exact {
        note(ways, rules, input, test(key.clone(), *key == got));
    }
    for entry in &egress.suffix {
        let ok = Some(entry.port) == port && host.ends_with(&entry.suffix);
        note(ways, &entry.rules, input, test(format!("*{}:{}", entry.suffix, entry.port), ok));
    }
    for entry in &egress.cidr {
        let wanted = format!("an address in {}, port {}", entry.cidr, entry.port);
        note(ways, &entry.rules, input, test(wanted, is_in(&entry.cidr) && Some(entry.port) == port));
    }
    for entry in &egress.icmp {
        note(ways, &entry.rules, input, test(format!("an address in {}", entry.cidr), is_in(&entry.cidr)));
    }
}

fn ingress_ways<'d>(data: &'d NodeData, input: &Input, ways: &mut BTreeMap<u32, Ways<'d>>) {
    let Some(ports) = data.ingress.get(input.workload()) else { return };
    let (peer, ca) = (input.peer().unwrap_or_default(), input.peer_ca());
    let address = input.src_ip().and_then(|text| text.parse::<IpAddr>().ok());
    for (name, port) in ports {
        let same_port = Test::new("port", name.as_str(), input.port(), Some(name.as_str()) == input.port());
        let own = Test::new("peer_ca", OWN_CA, ca, ca.is_some_and(is_own_ca));
        for (id, rules) in &port.peer {
            let test = Test::new("peer", id.as_str(), input.peer(), id == peer);
            note(ways, rules, input, vec![same_port.clone(), own.clone(), test]);
        }
        for (name, peers) in &port.external {
            let same_ca = Test::new("peer_ca", name.as_str(), ca, Some(name.as_str()) == ca);
            for (test, rules) in named(peers, input) {
                note(ways, rules, input, vec![same_port.clone(), same_ca.clone(), test]);
            }
        }
        for entry in &port.cidr {
            let inside = address.is_some_and(|address| entry.cidr.contains(&address));
            let test = Test::new("source_address", entry.cidr.to_string(), input.src_ip(), inside);
            note(ways, &entry.rules, input, vec![same_port.clone(), test]);
        }
        for rules in port.jwt.values() {
            note(ways, rules, input, vec![same_port.clone()]);
        }
    }
}

/// The lists of an external CA, each with the test of its name.
fn named<'d>(peers: &'d ExternalPeers, input: &Input) -> Vec<(Test, &'d [RuleEntry])> {
    let (peer, cn) = (input.peer(), input.peer_cn());
    let got = Some(input.peer_dns().join(", ")).filter(|got| !got.is_empty());
    let dns = |wanted: String, ok: &dyn Fn(&str) -> bool| {
        Test::new("peer_dns", wanted, got.as_deref(), input.peer_dns().iter().any(|name| ok(name)))
    };
    let mut all: Vec<(Test, &[RuleEntry])> = Vec::new();
    for (id, rules) in &peers.exact {
        all.push((Test::new("peer", id.as_str(), peer, Some(id.as_str()) == peer), rules));
    }
    for entry in &peers.prefix {
        let ok = peer.is_some_and(|peer| peer.starts_with(&entry.prefix));
        all.push((Test::new("peer", format!("{}*", entry.prefix), peer, ok), &entry.rules));
    }
    for (name, rules) in &peers.dns {
        all.push((dns(name.clone(), &|got| got == name), rules));
    }
    for entry in &peers.dns_suffix {
        all.push((dns(format!("*{}", entry.suffix), &|got| got.ends_with(&entry.suffix)), &entry.rules));
    }
    for (name, rules) in &peers.cn {
        all.push((Test::new("peer_cn", name.as_str(), cn, Some(name.as_str()) == cn), rules));
    }
    all
}
