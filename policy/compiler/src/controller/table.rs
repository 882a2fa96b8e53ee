//! Keeps the invalid rows of the workload table in their last valid form.
//!
//! The merge works on YAML, so that its result can be stored and loaded like any other table.

use std::collections::{BTreeMap, BTreeSet};

use nova_model::yaml::{Node, Position, Value};
use nova_model::{DEV_TRUST_DOMAIN, Table};

/// Replaces the invalid rows of `text`, whose valid rows are `valid`, with their versions in the table `last`. Returns
/// the merged table and its text, or `None` if there is no row to restore.
pub(super) fn restore_rows(text: &str, valid: &Table, last: &str) -> Option<(Table, String)> {
    let root = nova_model::parse_document(text)?;
    let last = nova_model::parse_document(last)?;
    let rows = merge(rows_of(&root), valid, rows_of(&last))?;

    // Later diagnostics must point into the user's file.
    let rows = rows.into_iter().map(|(position, row)| Node { position, value: row.value.clone() });
    let position = root.position;
    let endpoints = Node { position, value: Value::List(rows.collect()) };

    let mut members = Vec::new();
    for key in ["trust_domain", "socket_policies", "tenants"] {
        if let Some(setting) = member(&root, key) {
            members.push((key.to_owned(), position, setting.clone()));
        }
    }
    members.push(("endpoints".to_owned(), position, endpoints));

    let merged = Node { position, value: Value::Map(members) };
    let table = nova_model::read_valid_rows(&merged, DEV_TRUST_DOMAIN);
    if table.endpoints.len() > valid.endpoints.len() { Some((table, to_flow(&merged) + "\n")) } else { None }
}

/// Returns the rows to use, each with its position in `current`, or `None` if all rows are valid.
fn merge<'n>(current: &'n [Node], valid: &Table, last: &'n [Node]) -> Option<Vec<(Position, &'n Node)>> {
    let positions: BTreeSet<_> = valid.endpoints.iter().map(|row| row.position).collect();
    let is_valid = |row: &Node| positions.contains(&row.position);
    if current.iter().all(is_valid) {
        return None;
    }

    let uid = |row| scalar(row, "pod_uid");
    let address = |row| ["tenant", "workload_id", "workload_ip"].map(|key| scalar(row, key));

    // A valid row supersedes its earlier version, even if an invalid row has the same UID.
    let superseded: BTreeSet<_> = current.iter().filter(|row| is_valid(row)).filter_map(uid).collect();
    let mut by_uid = BTreeMap::<_, Vec<_>>::new();
    let mut uid_by_address = BTreeMap::new();
    for (uid, row) in last.iter().filter_map(|row| Some((uid(row)?, row))).filter(|(uid, _)| !superseded.contains(uid))
    {
        by_uid.entry(uid).or_default().push(row);
        uid_by_address.insert(address(row), uid);
    }

    let mut rows = Vec::new();
    for row in current {
        if is_valid(row) {
            rows.push((row.position, row));
        } else if let Some(uid) = uid(row).or_else(|| uid_by_address.get(&address(row)).copied()) {
            rows.extend(by_uid.remove(uid).into_iter().flatten().map(|last| (row.position, last)));
        }
    }

    Some(rows)
}

fn rows_of(root: &Node) -> &[Node] {
    match member(root, "endpoints").map(|node| &node.value) {
        Some(Value::List(rows)) => rows,
        _ => &[],
    }
}

fn scalar<'n>(node: &'n Node, key: &str) -> Option<&'n str> {
    let Value::Scalar { text, .. } = &member(node, key).filter(|node| !node.is_null())?.value else { return None };
    Some(text)
}

fn member<'n>(node: &'n Node, key: &str) -> Option<&'n Node> {
    let Value::Map(members) = &node.value else { return None };
    members.iter().find(|(name, ..)| name == key).map(|(.., node)| node)
}

/// Formats a node as one line of YAML. Nulls, numbers and booleans stay unquoted, because quotes change their meaning.
fn to_flow(node: &Node) -> String {
    let quote = |text: &str| serde_json::Value::from(text).to_string();
    match &node.value {
        Value::Scalar { text, plain: true } if node.is_null() || text.chars().all(char::is_alphanumeric) => {
            text.clone()
        }
        Value::Scalar { text, .. } => quote(text),
        Value::List(items) => format!("[{}]", items.iter().map(to_flow).collect::<Vec<_>>().join(", ")),
        Value::Map(members) => {
            let members = members.iter().map(|(key, _, value)| format!("{}: {}", quote(key), to_flow(value)));
            format!("{{{}}}", members.collect::<Vec<_>>().join(", "))
        }
    }
}
