//! Compares dial targets: a destination's TLS mode, CA, route, identity, port and allowed private addresses.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use nova_engine::risk::{RiskKind, RiskSet, or_none};

use super::flat::{DESTINATION_FIELDS, FlatData, MergedTarget};
use super::grant::join;
use super::matcher::Matcher;

type Targets = BTreeMap<(String, String), MergedTarget>;

/// Reports changes to the targets of destinations that existed before, by name or under a wildcard.
pub(super) fn compare(live: &FlatData, next: &FlatData, risks: &mut RiskSet) {
    let names = live.names.merged(&next.names);
    for (key, target) in &next.targets {
        let label = format!("{} -> {}", key.0, names.destination(&key.1));
        let wider = if live.targets.contains_key(key) { None } else { covering_target(&live.targets, key) };
        let before = live.targets.get(key).or(wider.as_ref());
        compare_addresses(&label, before.map_or(&[], |before| &before.addresses), &target.addresses, risks);
        match before {
            Some(before) => compare_fields(&label, before, target, risks),
            None => report_unknown_fields(&label, target, risks),
        }
    }
}

/// Merges the source's targets that cover `destination`, omitting the fields that identify them.
fn covering_target(targets: &Targets, (source, destination): &(String, String)) -> Option<MergedTarget> {
    let own = parse_destination(destination);
    let source_targets = targets.range((source.clone(), String::new())..).take_while(|((name, _), _)| name == source);
    let mut merged = MergedTarget::default();
    for (_, target) in source_targets.filter(|((_, wider), _)| parse_destination(wider).covers(&own)) {
        merged.addresses.extend(&target.addresses);
        for (name, values) in target.fields.iter().filter(|(name, _)| !DESTINATION_FIELDS.contains(&name.as_str())) {
            merged.fields.entry(name.clone()).or_default().extend(values.iter().cloned());
        }
    }
    (!merged.fields.is_empty()).then_some(merged)
}

/// Parses a destination in the format used by `targets`.
fn parse_destination(destination: &str) -> Matcher {
    let (name, port) = destination.rsplit_once(':').unwrap_or((destination, ""));
    let (port, network) = (port.to_owned(), name.parse::<IpNet>());
    match (name.strip_prefix('*'), network) {
        (Some(suffix), _) => Matcher::Suffix { suffix: suffix.to_owned(), port },
        (None, Ok(range)) => Matcher::Range { range, port: Some(port) },
        (None, Err(_)) => Matcher::Destination { host: name.to_owned(), port },
    }
}

pub(super) fn compare_addresses(label: &str, before: &[IpNet], after: &[IpNet], risks: &mut RiskSet) {
    let added: Vec<_> = after.iter().filter(|range| !before.iter().any(|known| known.contains(*range))).collect();
    if !added.is_empty() {
        risks.add(RiskKind::WiderRange, label, "", or_none(&join(before)), join(added));
    }
}

fn compare_fields(label: &str, before: &MergedTarget, after: &MergedTarget, risks: &mut RiskSet) {
    let empty = BTreeSet::new();
    let names: BTreeSet<&String> = before.fields.keys().chain(after.fields.keys()).collect();
    // A destination that was only covered by a wider one naturally has its own name.
    let is_new_identifier =
        |name: &String| DESTINATION_FIELDS.contains(&name.as_str()) && !before.fields.contains_key(name);
    for name in names.into_iter().filter(|name| !is_new_identifier(name)) {
        let (old, new) = (before.fields.get(name).unwrap_or(&empty), after.fields.get(name).unwrap_or(&empty));
        // Dropping one of several values is harmless. A new value, or removal of the whole field, is a change.
        if new.is_subset(old) && new.is_empty() == old.is_empty() {
            continue;
        }
        let text = |values: &BTreeSet<String>| format!("{name}: {}", or_none(&join(values)));
        risks.add(risk_kind(name), label, "", text(old), text(new));
    }
}

/// Reports unknown fields on a new destination, since their effect cannot be assessed.
fn report_unknown_fields(label: &str, target: &MergedTarget, risks: &mut RiskSet) {
    for (name, values) in target.fields.iter().filter(|(name, _)| risk_kind(name) == RiskKind::UnknownDifference) {
        risks.add(RiskKind::UnknownDifference, label, "", "(no such pair)", format!("{name}: {}", join(values)));
    }
}

/// Returns the risk of changing a target field.
pub(super) fn risk_kind(field: &str) -> RiskKind {
    match field {
        "tls" | "intercept" | "sni_optional" => RiskKind::TlsChanged,
        "via" => RiskKind::RouteChanged,
        "ca" => RiskKind::CaChanged,
        "spiffe_id" | "workload" => RiskKind::IdentityChanged,
        "port_name" | "mode" | "protocol" | "grpc" => RiskKind::PortChanged,
        // Fields that identify the destination. Aliases are compared as separate pairs.
        name if DESTINATION_FIELDS.contains(&name) => RiskKind::PortChanged,
        _ => RiskKind::UnknownDifference,
    }
}
