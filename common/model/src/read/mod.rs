//! Reads an endpoints or placements file into specs, and locates their errors in the file.

mod deserialize;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use nova_daemon::report::Report;
use nova_proto::ids::TenantId;

use self::deserialize::deserialize;
use crate::spec::{Checker, MAX_POLICIES, Segment, SpecError, Validator, check_label};
use crate::workload::{parse_trust_domain, parse_workload_id};
use crate::yaml::{Map, Node, Position, Reader, Value};
use crate::{MAX_ENDPOINTS, Table, TenantSettings};

pub(crate) fn table(reader: &mut Reader<'_>, root: &Node, table: &mut Table) {
    let Some(map) = top_level(reader, root) else { return };
    let remedy = "use a name like prod.example";
    let domain =
        map.get("trust_domain").map(|node| reader.parse_with(node, "trust_domain", remedy, parse_trust_domain));
    if let Some(Some(domain)) = &domain {
        table.trust_domain.clone_from(domain);
    }

    if let Some(node) = map.get("tenants") {
        let Some(tenants) = read_tenants(reader, node) else { return };
        table.tenants = tenants;
    }

    let mut validator = Validator::new(&table.trust_domain);
    for node in map.get("socket_policies").map_or(&[][..], |list| reader.list(list, "socket_policies", MAX_POLICIES)) {
        let (policy, malformed) = deserialize(reader, node, "the policy");
        if let Err(error) = validator.add_policy(policy) {
            report(reader, node, &malformed, error);
        }
    }

    let Some(list) = reader.require(&map, "endpoints", "[]") else { return };
    for node in reader.list(list, "endpoints", MAX_ENDPOINTS) {
        // A report of its own tells whether the row is valid even after the file's report is full.
        let mut row_report = Report::default();
        let mut row = Reader { file: reader.file, subject: subject(node), report: &mut row_report };
        let (spec, malformed) = deserialize(&mut row, node, "the endpoint");
        let mut checker = Checker::default();
        let mut conflicts = Checker::default();
        let mut placement = validator.check(&mut checker, spec, node.position);
        report(&mut row, node, &malformed, SpecError(checker.errors));
        let is_valid = row.report.is_empty() && domain != Some(None);

        if let Some(placement) = &mut placement {
            validator.register(&mut conflicts, placement);
        }
        report(&mut row, node, &malformed, SpecError(conflicts.errors));

        if is_valid {
            table.endpoints.extend(placement);
        }
        reader.report.append(row_report);
    }
}

/// Returns the top-level keys, unless they or the YAML have an error. An unknown, repeated or misplaced key may have held
/// ceilings, without which the workloads could reach more.
pub(crate) fn top_level<'n>(reader: &mut Reader<'_>, root: &'n Node) -> Option<Map<'n>> {
    let map = reader.map(root, "the file", &["trust_domain", "endpoints", "socket_policies", "tenants"])?;
    for node in map.get("endpoints").into_iter().chain(map.get("socket_policies")) {
        reject_ceilings(reader, node);
    }
    if let Some(tenants) = map.get("tenants") {
        check_nesting(reader, tenants);
    }

    reader.report.is_empty().then_some(map)
}

/// Reports the errors in `tenants` that may have taken a ceiling from another tenant than the one that has them.
fn check_nesting(reader: &mut Reader<'_>, tenants: &Node) {
    let Some(tenants) = reader.any_map(tenants, "tenants") else { return };
    for (name, _, settings) in tenants.iter().filter(|(.., settings)| !settings.is_null()) {
        let Some(settings) = reader.any_map(settings, &format!("the tenant {name:?}")) else { continue };
        for (.., value) in settings.iter() {
            reject_ceilings(reader, value);
        }
    }
}

/// Reports the ceilings below `node`, where a wrong indentation has put them.
fn reject_ceilings(reader: &mut Reader<'_>, node: &Node) {
    match &node.value {
        Value::Scalar { .. } => {}
        Value::List(items) => items.iter().for_each(|item| reject_ceilings(reader, item)),
        Value::Map(members) => {
            for (key, position, value) in members {
                if key == "ceilings" && matches!(value.value, Value::List(_)) {
                    reader.fail(*position, "misplaced ceilings", "indent them as tenants.NAME.ceilings");
                }
                reject_ceilings(reader, value);
            }
        }
    }
}

fn read_tenants(reader: &mut Reader<'_>, node: &Node) -> Option<BTreeMap<String, TenantSettings>> {
    let mut tenants = BTreeMap::new();
    for (name, position, settings) in reader.any_map(node, "tenants")?.iter() {
        if let Err(error) = TenantId::new(name) {
            reader.fail(position, error.to_string(), "use the name of a tenant");
            return None;
        }
        tenants.insert(name.to_owned(), TenantSettings::read(reader, settings));
    }

    Some(tenants)
}

fn subject(row: &Node) -> String {
    match &locate(row, &[Segment::Key("workload_id")]).1.value {
        Value::Scalar { text, .. } if parse_workload_id(text).is_ok() => format!("endpoint {text}"),
        _ => String::new(),
    }
}

/// Reports the errors of the spec at `root`, except for those about the placeholders of
/// `malformed` nodes.
fn report(reader: &mut Reader<'_>, root: &Node, malformed: &BTreeSet<Position>, errors: SpecError) {
    for error in errors.0 {
        let (position, node) = locate(root, &error.path);
        if !malformed.contains(&node.position) {
            reader.fail(position, error.message, error.remedy);
        }
    }
}

/// Returns the node at `path`, or its closest ancestor, with the position to report.
fn locate<'n>(root: &'n Node, path: &[Segment]) -> (Position, &'n Node) {
    let mut found = (root.position, root);
    for segment in path {
        let child = match (segment, &found.1.value) {
            (Segment::Index(index), Value::List(items)) => items.get(*index).map(|node| (node.position, node)),
            (Segment::Key(key), Value::Map(members)) => members
                .iter()
                .find(|(name, _, node)| name == key && !node.is_null())
                .map(|(.., node)| (node.position, node)),
            (Segment::Entry(key), Value::Map(members)) => {
                members.iter().find(|(name, ..)| name == key).map(|(_, position, node)| (*position, node))
            }
            _ => None,
        };

        let Some(child) = child else { break };
        found = child;
    }

    found
}

/// Reads a label map. Returns `None` if any label is invalid, because a selector without that label would match more
/// workloads.
pub fn read_labels(reader: &mut Reader<'_>, node: &Node) -> Option<BTreeMap<String, String>> {
    let map = reader.any_map(node, "labels")?;
    let labels = map.iter().map(|(name, position, value)| {
        let text = reader.text(value, "the label", 256)?;
        let Some(error) = check_label(name, text) else { return Some((name.to_owned(), text.to_owned())) };
        reader.fail(position, error.message, error.remedy);
        None
    });

    // Visit every label before giving up, so that all errors are reported.
    labels.collect::<Vec<_>>().into_iter().collect()
}
