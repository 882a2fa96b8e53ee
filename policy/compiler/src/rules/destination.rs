//! Parses the `to` side of a rule.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use nova_daemon::report::DiagnosticCode;
use nova_model::host::{HOST_SERVICE_SUFFIX, Host};
use nova_model::is_plain_name;
use nova_model::yaml::{Map, Node, Reader};
use nova_proto::ids::{PortName, SpiffeId};

use super::names::{parse_alias, parse_host_pattern, read_ca_name, read_name};
use super::source::{is_any, read_selector, read_workload_id};
use super::{Destination, HostPattern, MAX_ALIASES, MAX_PORT_NUMBERS, PortPattern};

/// Valid keys of `to`.
pub(super) const KEYS: [&str; 14] = [
    "workload",
    "labels",
    "tenant",
    "external",
    "host_service",
    "cidr",
    "protocol",
    "port",
    "port_numbers",
    "aliases",
    "ca",
    "spiffe_id",
    "addresses",
    "via",
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Tcp,
    Udp,
    Icmp,
}

/// The keys that `to` shares with a token endpoint.
pub(super) struct DialSettings {
    pub(super) ca: Option<String>,
    pub(super) addresses: Vec<IpNet>,
    pub(super) via: Option<String>,
}

pub(super) fn read(reader: &mut Reader<'_>, node: &Node) -> Option<Destination> {
    let map = reader.map(node, "to", &KEYS)?;
    for key in ["ca", "spiffe_id", "addresses", "via"] {
        if let Some(node) = map.get(key)
            && map.get("external").is_none()
        {
            reader.fail(node.position, format!("{key} only applies to an external host"), "remove it");
        }
    }

    let is_workload = map.get("workload").or(map.get("labels")).is_some();
    if let Some(node) = map.get("protocol")
        && is_workload
    {
        let remedy = "remove it: workloads are reached over TCP, and each port declares its own protocol";
        reader.fail(node.position, "protocol only applies to an external host or a cidr", remedy);
    }

    match ["workload", "labels", "external", "host_service", "cidr"].map(|key| map.get(key)) {
        [Some(node), None, None, None, None] if is_any(node) => {
            let port = match read_port_pattern(reader, &map)? {
                PortPattern::Name(name) => PortPattern::IfDeclared(name),
                other => other,
            };
            Some(Destination::Labels { labels: BTreeMap::new(), port })
        }
        [Some(node), None, None, None, None] => {
            let workload = read_workload_id(reader, node);
            let port = read_port_pattern(reader, &map);
            Some(Destination::Workload { workload: workload?, port: port? })
        }
        [None, Some(node), None, None, None] => {
            let labels = read_selector(reader, node);
            let port = read_port_pattern(reader, &map);
            Some(Destination::Labels { labels: labels?, port: port? })
        }
        [None, None, Some(node), None, None] => {
            let host = read_host_pattern(reader, &map, node);
            read_external(reader, &map, host)
        }
        [None, None, None, Some(node), None] => {
            let remedy = "use the name that the node's operator has given it";
            let host = reader.parse_with(node, "host_service", remedy, parse_host_service);
            read_external(reader, &map, host)
        }
        [None, None, None, None, Some(node)] => read_cidr(reader, &map, node),
        _ => {
            let remedy = "specify one of workload, labels, external, host_service, cidr";
            reader.fail_with(DiagnosticCode::PeerKind, map.position, "to must have exactly one kind", remedy);
            None
        }
    }
}

/// Reads the optional `port_numbers` of `node`, from which `to` was read.
pub(super) fn read_port_numbers(reader: &mut Reader<'_>, node: &Node, to: &Destination) -> Option<BTreeSet<u16>> {
    let list = reader.any_map(node, "to")?.get("port_numbers")?;
    if !matches!(to, Destination::Workload { .. } | Destination::Labels { .. }) {
        reader.fail(list.position, "port_numbers only applies to a workload", "remove it");
    } else if to.workload_port() == Some(&PortPattern::Any) {
        reader.fail(list.position, "port_numbers only applies to a named port", "remove it, or name the port");
    }

    let items = reader.list(list, "port_numbers", MAX_PORT_NUMBERS);
    Some(items.iter().filter_map(|item| reader.port(item, "port_numbers")).collect())
}

/// Reads the optional `aliases` of `node`, from which `to` was read.
pub(super) fn read_aliases(reader: &mut Reader<'_>, node: &Node, to: &Destination) -> Option<BTreeSet<String>> {
    let list = reader.any_map(node, "to")?.get("aliases")?;
    if !matches!(to, Destination::Workload { .. }) {
        reader.fail(list.position, "aliases only applies to `workload`", "remove it");
    }

    let items = reader.list(list, "aliases", MAX_ALIASES);
    Some(items.iter().filter_map(|item| reader.parse_with(item, "aliases", "use another name", parse_alias)).collect())
}

/// Reports each of `keys` that `map` contains. Returns `None` if there is one.
pub(super) fn reject_for_udp(reader: &mut Reader<'_>, map: &Map<'_>, keys: &[&str]) -> Option<()> {
    let mut result = Some(());
    for (key, node) in keys.iter().filter_map(|key| Some((key, map.get(key)?))) {
        let remedy = "remove it: datagrams are sent directly and unchanged";
        reader.fail(node.position, format!("{key} does not apply to protocol udp"), remedy);
        result = None;
    }
    result
}

fn read_host_pattern(reader: &mut Reader<'_>, map: &Map<'_>, node: &Node) -> Option<HostPattern> {
    if !is_any(node) {
        let remedy = "use a DNS name, or *. followed by a name with at least two labels; use `cidr` for addresses, and \
                      \"*\" for any public host";
        return reader.parse_with(node, "external", remedy, parse_host_pattern);
    }

    for key in ["ca", "spiffe_id", "addresses"] {
        if let Some(node) = map.get(key) {
            reader.fail(node.position, format!("{key} does not apply to any public host"), "name the host");
        }
    }
    Some(HostPattern::Suffix(String::new()))
}

fn parse_host_service(name: &str) -> Result<HostPattern, &'static str> {
    match Host::parse(&format!("{name}{HOST_SERVICE_SUFFIX}")) {
        Ok(host) if is_plain_name(name) => Ok(HostPattern::Exact(host)),
        _ => Err("expected a DNS label"),
    }
}

fn read_external(reader: &mut Reader<'_>, map: &Map<'_>, host: Option<HostPattern>) -> Option<Destination> {
    let port = read_port_number(reader, map);

    let udp = match map.get("protocol") {
        Some(node) => reader.choice(node, "protocol", &[("tcp", false), ("udp", true)])?,
        None => false,
    };

    if udp {
        reject_for_udp(reader, map, &["ca", "spiffe_id", "via"])?;
    }

    let remedy = "use the server's exact ID, such as spiffe://partner.example/api";
    let spiffe_id = match map.get("spiffe_id") {
        Some(node) => Some(reader.parse_with(node, "spiffe_id", remedy, |text| SpiffeId::new(text))?),
        None => None,
    };

    let DialSettings { ca, addresses, via } = read_dial_settings(reader, map)?;
    Some(Destination::External { host: host?, port: port?, udp, ca, spiffe_id, addresses, via })
}

pub(super) fn read_dial_settings(reader: &mut Reader<'_>, map: &Map<'_>) -> Option<DialSettings> {
    let ca = match map.get("ca") {
        Some(node) => Some(read_ca_name(reader, node)?),
        None => None,
    };

    let via = match map.get("via") {
        Some(node) => Some(read_name(reader, node, "via")?),
        None => None,
    };

    let addresses = map.get("addresses").map_or(&[][..], |list| reader.list(list, "addresses", 64));
    let addresses = addresses.iter().filter_map(|node| reader.network(node)).collect();
    Some(DialSettings { ca, addresses, via })
}

fn read_cidr(reader: &mut Reader<'_>, map: &Map<'_>, node: &Node) -> Option<Destination> {
    let cidr = reader.network(node);
    let choices = [("tcp", Transport::Tcp), ("udp", Transport::Udp), ("icmp", Transport::Icmp)];
    let transport = match map.get("protocol") {
        Some(node) => reader.choice(node, "protocol", &choices)?,
        None => Transport::Tcp,
    };

    if transport != Transport::Icmp {
        let port = read_port_number(reader, map);
        return Some(Destination::Cidr { cidr: cidr?, port: port?, udp: transport == Transport::Udp });
    }

    if let Some(node) = map.get("port") {
        reader.fail(node.position, "icmp has no ports", "remove the port");
    }

    Some(Destination::Icmp { cidr: cidr? })
}

fn read_port_pattern(reader: &mut Reader<'_>, map: &Map<'_>) -> Option<PortPattern> {
    let node = reader.require(map, "port", "https")?;
    if is_any(node) {
        return Some(PortPattern::Any);
    }

    reader.parse_with(node, "port", "use the port name that the endpoint declares", |text| {
        if text.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err("workload ports are named, not numbered".to_owned());
        }
        PortName::new(text).map(PortPattern::Name).map_err(|error| error.to_string())
    })
}

fn read_port_number(reader: &mut Reader<'_>, map: &Map<'_>) -> Option<u16> {
    let node = reader.require(map, "port", "443")?;
    reader.port(node, "port")
}
