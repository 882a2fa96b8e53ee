//! Parses the `tenant` keys of rules and credentials.

use nova_model::yaml::{Map, Node, Reader, Value};
use nova_proto::ids::TenantId;

use super::PeerTenant;

pub(super) fn read(reader: &mut Reader<'_>, node: &Node) -> Option<TenantId> {
    reader.parse_with(node, "tenant", "rename it", |text| TenantId::new(text))
}

/// Reads `from.tenant` and `to.tenant` of a rule that belongs to `owner`. Returns `None` if they are invalid.
pub(super) fn read_peer(reader: &mut Reader<'_>, rule: &Map<'_>, owner: &TenantId) -> Option<Option<PeerTenant>> {
    let caller = read_side(reader, rule.get("from")?, owner);
    let callee = read_side(reader, rule.get("to")?, owner);
    match (caller?, callee?) {
        (None, None) => Some(None),
        (Some(tenant), None) if selects_workloads(rule.get("to")?) => Some(Some(PeerTenant::Caller(tenant))),
        (None, Some(tenant)) if selects_workloads(rule.get("from")?) => Some(Some(PeerTenant::Callee(tenant))),
        _ => {
            let message = format!("neither side is a workload of tenant {owner}");
            reader.fail(rule.position, message, "move the rule to the tenant whose workload it concerns");
            None
        }
    }
}

/// Returns the tenant that every rule in `rules` names, if there is exactly one.
pub(super) fn sole_tenant(rules: Option<&Node>) -> Option<TenantId> {
    let Value::List(rules) = &rules?.value else { return None };
    let mut names = rules.iter().filter_map(|rule| match &member(rule, "tenant")?.value {
        Value::Scalar { text, .. } => Some(text.as_str()),
        _ => None,
    });
    let first = names.next()?;
    if names.all(|name| name == first) { TenantId::new(first).ok() } else { None }
}

/// Returns the tenant that `side` names, unless it is `owner`.
fn read_side(reader: &mut Reader<'_>, side: &Node, owner: &TenantId) -> Option<Option<TenantId>> {
    let Some(node) = member(side, "tenant") else { return Some(None) };
    if !selects_workloads(side) {
        reader.fail(node.position, "tenant only applies to workload or labels", "remove it");
        return None;
    }
    read(reader, node).map(|tenant| Some(tenant).filter(|tenant| tenant != owner))
}

fn selects_workloads(side: &Node) -> bool {
    member(side, "workload").or(member(side, "labels")).is_some()
}

pub(super) fn member<'n>(node: &'n Node, key: &str) -> Option<&'n Node> {
    let Value::Map(members) = &node.value else { return None };
    members.iter().find(|(name, ..)| name == key).map(|(.., node)| node)
}
