//! What granted rules lead to: TLS, CA, route, identity and port of a destination, and private ranges behind a name.

use std::collections::{BTreeMap, BTreeSet};

use nova_engine::risk::{RiskSet, Kind, or_none};

use super::flat::{FlatData, DESTINATION_FIELDS, MergedTarget};
use super::grant::join;
use super::matcher::Matcher;

type Targets = BTreeMap<(String, String), MergedTarget>;

/// A destination that was there, under its own name or under a wildcard, must lead to what it led to.
pub(super) fn compare(live: &FlatData, next: &FlatData, risks: &mut RiskSet) {
    let names = live.names.merged(&next.names);
    for (key, target) in &next.targets {
        let label = format!("{} -> {}", key.0, names.destination(&key.1));
        let wider = if live.targets.contains_key(key) { None } else { covering_target(&live.targets, key) };
        let before = live.targets.get(key).or(wider.as_ref());
        compare_addresses(&label, before, target, risks);
        match before {
            Some(before) => compare_fields(&label, before, target, risks),
            None => report_unknown_fields(&label, target, risks),
        }
    }
}

/// What the wider destinations of the same source lead to, without what names them.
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

/// A destination as targets name it.
fn parse_destination(destination: &str) -> Matcher {
    let (name, port) = destination.rsplit_once(':').unwrap_or((destination, ""));
    let (port, network) = (port.to_owned(), name.parse::<ipnet::IpNet>());
    match (name.strip_prefix('*'), network) {
        (Some(suffix), _) => Matcher::Suffix { suffix: suffix.to_owned(), port },
        (None, Ok(range)) => Matcher::Range { range, port: Some(port) },
        (None, Err(_)) => Matcher::Destination { host: name.to_owned(), port },
    }
}

fn compare_addresses(label: &str, before: Option<&MergedTarget>, after: &MergedTarget, risks: &mut RiskSet) {
    let known = before.map(|target| target.addresses.as_slice()).unwrap_or_default();
    let new: Vec<_> = after.addresses.iter().filter(|range| !known.iter().any(|own| own.contains(*range))).collect();
    if !new.is_empty() {
        risks.add(Kind::WiderRange, label, "", or_none(&join(known)), join(new));
    }
}

fn compare_fields(label: &str, before: &MergedTarget, after: &MergedTarget, risks: &mut RiskSet) {
    let empty = BTreeSet::new();
    let names: BTreeSet<&String> = before.fields.keys().chain(after.fields.keys()).collect();
    // What is covered by a wider destination has a name of its own.
    let is_new_identifier = |name: &String| DESTINATION_FIELDS.contains(&name.as_str()) && !before.fields.contains_key(name);
    for name in names.into_iter().filter(|name| !is_new_identifier(name)) {
        let (old, new) = (before.fields.get(name).unwrap_or(&empty), after.fields.get(name).unwrap_or(&empty));
        // A value that only some rules had may go; one that comes, or a member that goes altogether, is a change.
        if new.is_subset(old) && new.is_empty() == old.is_empty() {
            continue;
        }
        let text = |values: &BTreeSet<String>| format!("{name}: {}", or_none(&join(values)));
        risks.add(risk_kind(name), label, "", text(old), text(new));
    }
}

/// Nobody says what a member that this build does not know does to a destination that was not there.
fn report_unknown_fields(label: &str, target: &MergedTarget, risks: &mut RiskSet) {
    for (name, values) in target.fields.iter().filter(|(name, _)| risk_kind(name) == Kind::UnknownDifference) {
        risks.add(Kind::UnknownDifference, label, "", "(no such pair)", format!("{name}: {}", join(values)));
    }
}

/// The risk that a changed member of a target is.
pub(super) fn risk_kind(field: &str) -> Kind {
    match field {
        "tls" | "intercept" | "sni_optional" => Kind::TlsChanged,
        "via" => Kind::RouteChanged,
        "ca" => Kind::CaChanged,
        "spiffe_id" | "workload" => Kind::IdentityChanged,
        "port_name" | "mode" | "protocol" | "grpc" => Kind::PortChanged,
        // What names the destination, or the list of its other names, which are pairs of their own.
        name if DESTINATION_FIELDS.contains(&name) => Kind::PortChanged,
        _ => Kind::UnknownDifference,
    }
}
