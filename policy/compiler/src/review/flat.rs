//! Flattens compiled data into rules by pair, dial targets, and all remaining values by path.

use std::collections::{BTreeMap, BTreeSet};

use nova_bundle::canonical::Json;

use super::grant::{Grant, GrantTarget};
use super::matcher::{Matcher, UDP_SUFFIX};

/// Target fields that identify the destination. Aliases are compared as separate pairs.
pub(super) const DESTINATION_FIELDS: [&str; 6] = ["kind", "host", "cidr", "port", "udp", "aliases"];

/// A key path into the data document.
pub(super) type DataPath = Vec<String>;

/// A bundle's data in a form that can be compared.
#[derive(Default)]
pub(super) struct FlatData {
    pub(super) node: String,
    /// Pairs by scope, such as `egress/x` or `ingress/service-a/https`.
    pub(super) scopes: BTreeMap<DataPath, BTreeMap<PairKey, Pair>>,
    /// Dial targets by source and destination.
    pub(super) targets: BTreeMap<(String, String), MergedTarget>,
    /// Dial targets by source and rule ID, then by destination.
    rule_targets: BTreeMap<(String, String), BTreeMap<String, GrantTarget>>,
    /// All other values.
    pub(super) leaves: BTreeMap<DataPath, Json>,
    pub(super) names: DisplayNames,
}

/// Identifies a pair within its scope by its list and its entry in that list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PairKey {
    pub(super) list: DataPath,
    pub(super) entry: String,
}

/// Returns the destination of `matcher` in the format used by `targets`.
fn target_key(matcher: &Matcher) -> Option<String> {
    match matcher {
        Matcher::Destination { host, port } => Some(format!("{host}:{port}")),
        Matcher::Suffix { suffix, port } => Some(format!("*{suffix}:{port}")),
        Matcher::Range { range, port: Some(port) } => Some(format!("{range}:{port}")),
        _ => None,
    }
}

pub(super) struct Pair {
    pub(super) matcher: Matcher,
    pub(super) rules: Vec<Grant>,
}

/// The dial targets of all rules for one source and destination, with every value that each field takes.
#[derive(Default)]
pub(super) struct MergedTarget {
    pub(super) fields: BTreeMap<String, BTreeSet<String>>,
    /// Address ranges that the name may resolve to.
    pub(super) addresses: Vec<ipnet::IpNet>,
}

/// Human-readable names for the addresses and identities in the data.
#[derive(Default, Clone)]
pub(super) struct DisplayNames {
    /// `host:port` to `workload:port name`.
    destinations: BTreeMap<String, String>,
    /// SPIFFE ID to workload.
    identities: BTreeMap<String, String>,
    /// Whether requests are inspected, by `workload:port name`.
    http: BTreeMap<String, bool>,
}

impl DisplayNames {
    pub(super) fn destination(&self, host_port: &str) -> String {
        self.destinations.get(host_port).cloned().unwrap_or_else(|| host_port.to_owned())
    }

    pub(super) fn identity(&self, id: &str) -> String {
        self.identities.get(id).cloned().unwrap_or_else(|| id.to_owned())
    }

    /// Returns whether requests on this port are inspected, or `None` if the port is unknown.
    pub(super) fn is_http(&self, port: &str) -> Option<bool> {
        self.http.get(port).copied()
    }

    /// Merges both tables, with `other` taking precedence.
    pub(super) fn merged(&self, other: &Self) -> Self {
        let mut merged = self.clone();
        merged.destinations.extend(other.destinations.clone());
        merged.identities.extend(other.identities.clone());
        merged.http.extend(other.http.clone());
        merged
    }
}

/// Flattens the data document of a bundle.
pub(super) fn flatten(data: &Json) -> FlatData {
    let mut flat = FlatData::default();
    walk(&mut Vec::new(), data, &mut flat);
    if let Some(Json::String(node)) = flat.leaves.remove(&data_path(&["nova", "node"])) {
        flat.node = node;
    }
    flat.collect_names();
    flat.attach_targets();
    flat
}

pub(super) fn data_path(parts: &[&str]) -> DataPath {
    parts.iter().map(|part| (*part).to_owned()).collect()
}

fn walk(path: &mut DataPath, value: &Json, flat: &mut FlatData) {
    match value {
        Json::Object(fields) => {
            for (name, value) in fields {
                path.push(name.clone());
                walk(path, value, flat);
                path.pop();
            }
            // An empty rule table grants nothing, but an empty object elsewhere may be significant.
            let is_rule_table = matches!(path.get(1).map(String::as_str), Some("egress" | "ingress" | "targets"));
            if fields.is_empty() && !is_rule_table && path.len() > 2 {
                flat.leaves.insert(path.clone(), value.clone());
            }
        }
        Json::Array(items) if split_scope(path).is_some() => flatten_list(path, items, flat),
        Json::Array(items) if path.len() == 4 && path[..2] == data_path(&["nova", "targets"]) => {
            for item in items {
                flatten_target(item, flat, path);
            }
        }
        _ => {
            flat.leaves.insert(path.clone(), value.clone());
        }
    }
}

/// Splits a path into its scope (`nova/egress/<source>` or `nova/ingress/<target>/<port>`) and the remainder.
fn split_scope(path: &[String]) -> Option<(&[String], &[String])> {
    let length = match path {
        [root, table, ..] if root == "nova" && table == "egress" => 3,
        [root, table, ..] if root == "nova" && table == "ingress" => 4,
        _ => return None,
    };
    path.split_at_checked(length)
}

/// Flattens a list within a scope, which holds either the rules of one pair or entries with their own rules. Anything
/// else becomes a leaf.
fn flatten_list(path: &DataPath, items: &[Json], flat: &mut FlatData) {
    let Some((scope, list)) = split_scope(path) else { return };
    for item in items {
        let Json::Object(fields) = item else {
            flat.leaves.insert(path.clone(), Json::Array(items.to_vec()));
            return;
        };
        let (key, matcher, rules) = match fields.get("rules") {
            Some(Json::Array(rules)) => {
                let mut entry = fields.clone();
                entry.remove("rules");
                let matcher = Matcher::from_entry(scope, list, &entry);
                let key = PairKey { list: list.to_vec(), entry: Json::Object(entry).to_canonical() };
                (key, matcher, rules.as_slice())
            }
            _ => {
                let (entry, list) = list.split_last().map_or(("", list), |(entry, list)| (entry.as_str(), list));
                let key = PairKey { list: list.to_vec(), entry: entry.to_owned() };
                (key, Matcher::from_key(scope, list, entry), std::slice::from_ref(item))
            }
        };
        let pairs = flat.scopes.entry(scope.to_vec()).or_default();
        let pair = pairs.entry(key).or_insert_with(|| Pair { matcher, rules: Vec::new() });
        pair.rules.extend(rules.iter().map(|rule| match rule {
            Json::Object(fields) => Grant::from_json(fields),
            other => {
                Grant { other_fields: BTreeMap::from([("?".to_owned(), other.to_canonical())]), ..Grant::default() }
            }
        }));
    }
}

/// Flattens one item of `nova/targets/<source>/<rule>`.
fn flatten_target(item: &Json, flat: &mut FlatData, path: &DataPath) {
    let (Json::Object(fields), [_, _, source, rule]) = (item, path.as_slice()) else {
        flat.leaves.insert(path.clone(), item.clone());
        return;
    };
    let text = |name: &str| fields.get(name).map(Json::to_plain).unwrap_or_default();
    let protocol = if fields.get("udp") == Some(&Json::Bool(true)) { UDP_SUFFIX } else { "" };
    let destination = match text("kind").as_str() {
        "workload" | "external" => format!("{}:{}{protocol}", text("host"), text("port")),
        "cidr" => format!("{}:{}{protocol}", text("cidr"), text("port")),
        _ => item.to_canonical(),
    };
    let mut destinations = vec![destination.clone()];
    if text("kind") == "workload" {
        let port = format!("{}:{}", text("workload"), text("port_name"));
        if let Some(Json::Array(aliases)) = fields.get("aliases") {
            destinations.extend(aliases.iter().map(|alias| format!("{}:{}", alias.to_plain(), text("port"))));
        }
        for name in &destinations {
            flat.names.destinations.insert(name.clone(), port.clone());
        }
        flat.names.identities.insert(text("spiffe_id"), text("workload"));
        flat.names.http.insert(port, is_inspected(&text("mode"), &text("protocol")));
    }
    let mut grant_target = GrantTarget::default();
    for (name, value) in fields {
        if let ("addresses", Json::Array(ranges)) = (name.as_str(), value)
            && let Some(ranges) = ranges.iter().map(|range| range.to_plain().parse().ok()).collect::<Option<_>>()
        {
            grant_target.addresses = ranges;
        } else {
            grant_target.fields.insert(name.clone(), value.to_plain());
        }
    }
    let target = flat.targets.entry((source.clone(), destination)).or_default();
    target.addresses.extend(&grant_target.addresses);
    for (name, value) in &grant_target.fields {
        target.fields.entry(name.clone()).or_default().insert(value.clone());
    }
    grant_target.fields.retain(|name, _| !DESTINATION_FIELDS.contains(&name.as_str()));
    grant_target.addresses.sort();
    let rule = flat.rule_targets.entry((source.clone(), rule.clone())).or_default();
    rule.extend(destinations.into_iter().map(|destination| (destination, grant_target.clone())));
}

impl FlatData {
    /// Attaches its dial target to each egress rule.
    fn attach_targets(&mut self) {
        for (scope, pairs) in &mut self.scopes {
            let [_, _, source] = scope.as_slice() else { continue };
            for pair in pairs.values_mut() {
                let Some(destination) = target_key(&pair.matcher) else { continue };
                for rule in &mut pair.rules {
                    let known = self.rule_targets.get(&(source.clone(), rule.id.clone()));
                    rule.target = known.and_then(|targets| targets.get(&destination)).cloned().unwrap_or_default();
                }
            }
        }
    }

    /// Collects the identities and ports of the node's workloads.
    fn collect_names(&mut self) {
        let mut ports: BTreeMap<(String, String), [String; 2]> = BTreeMap::new();
        for (path, value) in &self.leaves {
            let path: Vec<&str> = path.iter().map(String::as_str).collect();
            match path.as_slice() {
                ["nova", "workloads", workload, "spiffe_id"] => {
                    self.names.identities.insert(value.to_plain(), (*workload).to_owned());
                }
                ["nova", "workloads", workload, "ports", port, field @ ("mode" | "protocol")] => {
                    let entry = ports.entry(((*workload).to_owned(), (*port).to_owned())).or_default();
                    entry[usize::from(*field == "protocol")] = value.to_plain();
                }
                _ => {}
            }
        }
        for ((workload, port), [mode, protocol]) in ports {
            self.names.http.insert(format!("{workload}:{port}"), is_inspected(&mode, &protocol));
        }
    }
}

fn is_inspected(mode: &str, protocol: &str) -> bool {
    mode != "tcp" && matches!(protocol, "http" | "grpc")
}
