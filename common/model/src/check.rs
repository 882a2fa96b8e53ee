//! Consistency checks across the endpoints of a table.

use std::collections::BTreeMap;

use super::{Backend, Placement, Port, Table};
use crate::yaml::Reader;

/// Reports conflicts between endpoints.
pub(super) fn table(reader: &mut Reader<'_>, table: &Table) {
    check_unique(reader, table, "pod_uid", |placement| Some(placement.endpoint.pod_uid.to_string()));
    check_unique(reader, table, "workload_ip", |placement| Some(placement.endpoint.ip.to_string()));
    check_unique_other_ips(reader, table);
    check_unique(reader, table, "vsock_cid", |placement| match placement.backend {
        Some(Backend::Vsock { cid }) => Some(format!("{cid} on {}", placement.node.as_deref().unwrap_or("this node"))),
        _ => None,
    });
    check_replicas(reader, table);
    reader.subject = String::new();
}

/// Checks that no additional address belongs to another endpoint, as either of its two addresses.
fn check_unique_other_ips(reader: &mut Reader<'_>, table: &Table) {
    for placement in &table.endpoints {
        let Some(ip) = placement.endpoint.other_ip else { continue };
        let others = table.endpoints.iter().filter(|other| other.endpoint.pod_uid != placement.endpoint.pod_uid);
        if let Some(owner) = others.into_iter().find(|other| other.endpoint.ips().any(|other| other == ip)) {
            let (first, line) = (&owner.endpoint.workload.id, owner.position.line);
            let message = format!("the address {ip} in additional_ips is already used by {first} (line {line})");
            fail(reader, placement, message, "assign a unique address");
        }
    }
}

fn check_unique(reader: &mut Reader<'_>, table: &Table, field: &str, key: impl Fn(&Placement) -> Option<String>) {
    let mut seen: BTreeMap<String, &Placement> = BTreeMap::new();
    for placement in &table.endpoints {
        let Some(key) = key(placement) else { continue };
        if let Some(first) = seen.get(&key) {
            let (first, line) = (&first.endpoint.workload.id, first.position.line);
            let message = format!("{field} {key} is already used by {first} (line {line})");
            fail(reader, placement, message, format!("assign a unique {field}"));
        } else {
            seen.insert(key, placement);
        }
    }
}

/// Checks that all pods of one workload look the same to policy.
fn check_replicas(reader: &mut Reader<'_>, table: &Table) {
    let mut seen: BTreeMap<&str, &Placement> = BTreeMap::new();
    for placement in &table.endpoints {
        let workload = &placement.endpoint.workload;
        let Some(first) = seen.get(workload.id.as_str()) else {
            seen.insert(workload.id.as_str(), placement);
            continue;
        };
        let (first, line) = (&first.endpoint.workload, first.position.line);
        if first.tenant != workload.tenant {
            let message = format!("workload {} also belongs to tenant {} (line {line})", workload.id, first.tenant);
            fail(reader, placement, message, "rename one: a node's policy is keyed by workload id");
        } else if first.labels != workload.labels
            || first.spiffe_id != workload.spiffe_id
            || policy_view(&first.ports) != policy_view(&workload.ports)
        {
            let message =
                format!("workload {} has different labels, ports or identity than on line {line}", workload.id);
            fail(reader, placement, message, "use the same values for all pods of a workload");
        }
    }
}

fn policy_view(ports: &[Port]) -> Vec<(&str, u16, super::Mode, super::Protocol, &super::PortTls)> {
    let mut view: Vec<_> =
        ports.iter().map(|port| (port.name.as_str(), port.port, port.mode, port.protocol, &port.tls)).collect();
    view.sort_unstable();
    view
}

fn fail(reader: &mut Reader<'_>, placement: &Placement, message: String, remedy: impl Into<String>) {
    reader.subject = format!("endpoint {}", placement.endpoint.workload.id);
    reader.fail(placement.position, message, remedy);
}
