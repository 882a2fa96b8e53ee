//! Lists the lookup paths to each rule of a workload, with the checks that an input must pass along each one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use nova_audit::Direction;

use super::format_destination;
use crate::condition::{self, Check, ConditionScope};
use crate::data::{Egress, ExternalPeers, NodeData, RuleEntry, caller_prefix};
use crate::input::{Input, LOCAL_CA, is_local_ca};
use crate::reference;

/// A rule and its lookup paths: one list of checks for each table entry that contains it.
pub(super) struct RuleLookups<'d> {
    pub(super) rule: &'d RuleEntry,
    pub(super) paths: Vec<Vec<Check>>,
}

/// Rule lookups by rank.
type Lookups<'d> = BTreeMap<u32, RuleLookups<'d>>;

/// Returns the lookups for all rules of the input's workload.
pub(super) fn collect<'d>(data: &'d NodeData, input: &Input) -> Lookups<'d> {
    let mut lookups = BTreeMap::new();
    match input.direction() {
        Direction::Egress => {
            for table in data.egress_tables(input.subject()) {
                add_egress_lookups(data, table, input, &mut lookups);
            }
        }
        Direction::Ingress => add_ingress_lookups(data, input, &mut lookups),
    }

    lookups
}

fn add_lookup<'d>(lookups: &mut Lookups<'d>, rules: &'d [RuleEntry], input: &Input, path: Vec<Check>) {
    for rule in rules {
        let path = path.iter().cloned().chain(condition::checks(ConditionScope::Pair, rule, input)).collect();
        lookups.entry(rule.rank).or_insert_with(|| RuleLookups { rule, paths: Vec::new() }).paths.push(path);
    }
}

fn add_egress_lookups<'d>(data: &NodeData, egress: &'d Egress, input: &Input, lookups: &mut Lookups<'d>) {
    let actual = format_destination(input);
    let check = |expected: String, ok| vec![Check::new("destination", expected, Some(&actual), ok)];
    let host = input.dest_host().unwrap_or_default();
    let port = input.dest_port();

    let address: Option<IpAddr> = host.parse().ok();
    let in_range = |range: &IpNet| address.is_some_and(|address| range.contains(&address));
    for (table, is_udp) in egress.tables() {
        let protocol = if is_udp { "/udp" } else { "" };
        let is_same_port = |granted: Option<u16>| granted == port && is_udp == input.is_udp();
        for (key, rules) in &table.exact {
            let Some((name, granted)) = key.rsplit_once(':') else { continue };
            let ok = name == host && (input.is_lookup() || is_same_port(granted.parse().ok()));
            add_lookup(lookups, rules, input, check(format!("{key}{protocol}"), ok));
        }

        for entry in &table.suffix {
            let ok = host.ends_with(&entry.suffix) && (input.is_lookup() || is_same_port(Some(entry.port)));
            add_lookup(lookups, &entry.rules, input, check(format!("*{}:{}{protocol}", entry.suffix, entry.port), ok));
        }

        for (granted, rules) in &table.public {
            let expected = format!("any public host, port {granted}{protocol}");
            let ok = rules.first().is_some_and(|rule| reference::candidates(data, input).contains(&rule));
            add_lookup(lookups, rules, input, check(expected, ok));
        }

        for entry in &table.cidr {
            let expected = format!("an address in {}, port {}{protocol}", entry.cidr, entry.port);
            let ok = in_range(&entry.cidr) && is_same_port(Some(entry.port));
            add_lookup(lookups, &entry.rules, input, check(expected, ok));
        }
    }

    for (group, rules) in &egress.groups {
        let ok = reference::callee_ports(data, input).any(|port| port.groups.contains(group));
        // The rest of the ID only says which port modes the group admits.
        let selector = group.split_once('(').map_or(group.as_str(), |(selector, _)| selector);
        add_lookup(lookups, rules, input, check(selector.to_owned(), ok));
    }

    for entry in &egress.icmp {
        add_lookup(lookups, &entry.rules, input, check(format!("an address in {}", entry.cidr), in_range(&entry.cidr)));
    }
}

fn add_ingress_lookups<'d>(data: &'d NodeData, input: &Input, lookups: &mut Lookups<'d>) {
    let peer = input.peer().unwrap_or_default();
    let ca = input.peer_ca();
    let address = input.src_ip().and_then(|text| text.parse::<IpAddr>().ok());
    for (name, port) in data.ingress_tables(input.subject()) {
        let same_port = Check::new("port", name.as_str(), input.port(), Some(name.as_str()) == input.port());
        let own_ca = Check::new("peer_ca", LOCAL_CA, ca, ca.is_some_and(is_local_ca));
        for (id, rules) in &port.peer {
            let check = Check::new("peer", id.as_str(), input.peer(), id == peer);
            add_lookup(lookups, rules, input, vec![same_port.clone(), own_ca.clone(), check]);
        }

        for (group, rules) in &port.groups {
            let ok = data.caller_groups(input.subject(), peer).contains(group);
            let check = Check::new("peer", group.as_str(), input.peer(), ok);
            add_lookup(lookups, rules, input, vec![same_port.clone(), own_ca.clone(), check]);
        }

        for (prefix, rules) in &port.tenants {
            let check = Check::new("peer", format!("{prefix}*"), input.peer(), caller_prefix(peer) == Some(prefix));
            add_lookup(lookups, rules, input, vec![same_port.clone(), own_ca.clone(), check]);
        }

        for (name, peers) in &port.external {
            let same_ca = Check::new("peer_ca", name.as_str(), ca, Some(name.as_str()) == ca);
            for (check, rules) in peer_name_checks(peers, input) {
                add_lookup(lookups, rules, input, vec![same_port.clone(), same_ca.clone(), check]);
            }
        }

        let certificate = (!reference::is_anonymous(input)).then(|| Check::new("peer_ca", "(none)", ca, false));
        let anonymous = || [same_port.clone()].into_iter().chain(certificate.clone());
        for entry in &port.cidr {
            let in_range = address.is_some_and(|address| entry.cidr.contains(&address));
            let check = Check::new("source_address", entry.cidr.to_string(), input.src_ip(), in_range);
            add_lookup(lookups, &entry.rules, input, anonymous().chain([check]).collect());
        }

        for entry in &port.pods {
            let actual = input.peer_pod().map(ToString::to_string);
            let ok = input.peer_pod().is_some_and(|pod| entry.selector.selects(pod));
            let check = Check::new("peer_pod", entry.selector.to_string(), actual.as_deref(), ok);
            add_lookup(lookups, &entry.rules, input, anonymous().chain([check]).collect());
        }

        for rules in port.jwt.values() {
            add_lookup(lookups, rules, input, anonymous().collect());
        }
    }
}

/// Returns the rule lists of an external CA, each with its peer name check.
fn peer_name_checks<'d>(peers: &'d ExternalPeers, input: &Input) -> Vec<(Check, &'d [RuleEntry])> {
    let peer = input.peer();
    let cn = input.peer_cn();
    let actual = Some(input.peer_dns().join(", ")).filter(|actual| !actual.is_empty());
    let dns = |expected: String, ok: &dyn Fn(&str) -> bool| {
        Check::new("peer_dns", expected, actual.as_deref(), input.peer_dns().iter().any(|name| ok(name)))
    };

    let mut checks: Vec<(Check, &[RuleEntry])> = Vec::new();
    for (id, rules) in &peers.exact {
        checks.push((Check::new("peer", id.as_str(), peer, Some(id.as_str()) == peer), rules));
    }

    for entry in &peers.prefix {
        let ok = peer.is_some_and(|peer| peer.starts_with(&entry.prefix));
        checks.push((Check::new("peer", format!("{}*", entry.prefix), peer, ok), &entry.rules));
    }

    for (name, rules) in &peers.dns {
        checks.push((dns(name.clone(), &|actual| actual == name), rules));
    }

    for entry in &peers.dns_suffix {
        checks.push((dns(format!("*{}", entry.suffix), &|actual| actual.ends_with(&entry.suffix)), &entry.rules));
    }

    for (name, rules) in &peers.cn {
        checks.push((Check::new("peer_cn", name.as_str(), cn, Some(name.as_str()) == cn), rules));
    }

    checks
}
