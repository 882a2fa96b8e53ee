//! Compares all data other than rules: workload identities, labels and ports, CAs, credential definitions and the
//! schema version.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_bundle::canonical::Json;
use nova_engine::risk::{RiskKind, RiskSet, hash};

use super::flat::{FlatData, data_path};
use super::grant::join;

pub(super) fn compare(live: &FlatData, next: &FlatData, risks: &mut RiskSet) {
    let paths: BTreeSet<_> = live.leaves.keys().chain(next.leaves.keys()).collect();
    for path in paths {
        let (before, after) = (live.leaves.get(path), next.leaves.get(path));
        if before == after {
            continue;
        }
        let parts: Vec<&str> = path.iter().map(String::as_str).collect();
        match parts.as_slice() {
            ["nova", "external_cas", name] => compare_ca(name, before, after, risks),
            ["nova", "workloads", name, field @ ..] => {
                compare_workload_field(live, next, name, field, (before, after), risks)
            }
            ["nova", "credentials", name, ..] => {
                // An unused definition grants nothing, and a rule that uses a new one is reported separately.
                let in_both = [live, next].iter().all(|side| has_prefix(side, &["nova", "credentials", name]));
                if in_both {
                    report_change(RiskKind::CredentialDefinition, &parts[2..], before, after, risks);
                }
            }
            // Revoking a profile grants nothing, but undoing a revocation does.
            ["nova", "revoked_profiles"] if string_set(before).is_subset(&string_set(after)) => {}
            ["nova", "schema"] => report_change(RiskKind::SchemaChanged, &parts, before, after, risks),
            ["nova", "trust_domain"] => report_change(RiskKind::IdentityChanged, &parts, before, after, risks),
            _ => report_change(RiskKind::UnknownDifference, &parts, before, after, risks),
        }
    }
    check_identities(live, next, risks);
}

fn string_set(list: Option<&Json>) -> BTreeSet<String> {
    if let Some(Json::Array(items)) = list { items.iter().map(Json::to_plain).collect() } else { BTreeSet::new() }
}

fn report_change(kind: RiskKind, path: &[&str], before: Option<&Json>, after: Option<&Json>, risks: &mut RiskSet) {
    risks.add_if_changed(kind, &path.join("/"), before.map(Json::to_plain), after.map(Json::to_plain));
}

fn compare_workload_field(
    live: &FlatData,
    next: &FlatData,
    name: &str,
    field: &[&str],
    (before, after): (Option<&Json>, Option<&Json>),
    risks: &mut RiskSet,
) {
    let in_both = |prefix: &[&str]| has_prefix(live, prefix) && has_prefix(next, prefix);
    let kind = match field {
        // Added and removed workloads are reviewed through their pairs.
        ["tenant" | "spiffe_id"] | ["labels" | "ports", ..] if !in_both(&["nova", "workloads", name]) => return,
        ["tenant" | "spiffe_id"] => RiskKind::IdentityChanged,
        ["labels", ..] => RiskKind::LabelsChanged,
        // An added or removed port only matters if a pair refers to it.
        ["ports", port, ..] if !in_both(&["nova", "workloads", name, "ports", port]) => return,
        ["ports", ..] => RiskKind::PortChanged,
        _ => RiskKind::UnknownDifference,
    };
    let path: Vec<&str> = std::iter::once(name).chain(field.iter().copied()).collect();
    report_change(kind, &path, before, after, risks);
}

fn has_prefix(side: &FlatData, prefix: &[&str]) -> bool {
    let prefix = data_path(prefix);
    side.leaves.range(prefix.clone()..).next().is_some_and(|(path, _)| path.starts_with(&prefix))
}

/// Reports certificates added to a CA. Removing certificates or the whole CA only reduces trust.
fn compare_ca(name: &str, before: Option<&Json>, after: Option<&Json>, risks: &mut RiskSet) {
    let (old, new) = (fingerprints(before), fingerprints(after));
    if !new.is_subset(&old) {
        let old = if old.is_empty() { "(none)".to_owned() } else { join(old) };
        risks.add(RiskKind::CaChanged, format!("CA {name}"), "", old, join(new));
    }
}

fn fingerprints(side: Option<&Json>) -> BTreeSet<String> {
    let items = match side {
        Some(Json::Array(items)) => items.as_slice(),
        Some(other) => std::slice::from_ref(other),
        None => &[],
    };
    let fingerprint = |text: String| STANDARD.decode(&text).map_or(text, |der| hash(&der));
    items.iter().map(Json::to_plain).map(fingerprint).collect()
}

/// Reports new workloads whose SPIFFE ID does not follow from tenant and name, and IDs that become shared.
fn check_identities(live: &FlatData, next: &FlatData, risks: &mut RiskSet) {
    let domain = next.leaves.get(&data_path(&["nova", "trust_domain"])).map(Json::to_plain).unwrap_or_default();
    let identities = workload_identities(next);
    let mut owners: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
    for (name, (tenant, id)) in &identities {
        owners.entry(id).or_default().push(name);
        let expected = format!("spiffe://{domain}/t/{tenant}/w/{name}");
        if *id != expected && !has_prefix(live, &["nova", "workloads", name]) {
            risks.add(RiskKind::IdentityChanged, name.clone(), "", format!("usually {expected}"), id.clone());
        }
    }
    let before = workload_identities(live);
    for (id, owners) in owners.into_iter().filter(|(_, owners)| owners.len() > 1) {
        if owners.iter().any(|name| before.get(*name).is_none_or(|(_, old)| old != id)) {
            risks.add(RiskKind::IdentityChanged, join(owners), "", "one identity each", id.clone());
        }
    }
}

fn workload_identities(side: &FlatData) -> BTreeMap<String, (String, String)> {
    let mut identities: BTreeMap<String, (String, String)> = BTreeMap::new();
    for (path, value) in &side.leaves {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        match path.as_slice() {
            ["nova", "workloads", name, "tenant"] => {
                identities.entry((*name).to_owned()).or_default().0 = value.to_plain()
            }
            ["nova", "workloads", name, "spiffe_id"] => {
                identities.entry((*name).to_owned()).or_default().1 = value.to_plain()
            }
            _ => {}
        }
    }
    identities
}
