//! Checks that hold between the endpoints of a table.

use std::collections::BTreeMap;

use super::{Backend, Placement, Port, Table};
use crate::yaml::Reader;

/// Notes what two endpoints may not share.
pub(super) fn table(reader: &mut Reader<'_>, table: &Table) {
    unique(reader, table, "pod_uid", |row| Some(row.endpoint.pod_uid.to_string()));
    unique(reader, table, "workload_ip", |row| Some(row.endpoint.ip.to_string()));
    unique_other_ips(reader, table);
    unique(reader, table, "vsock_cid", |row| match row.backend {
        Some(Backend::Vsock { cid }) => Some(format!("{cid} on {}", row.node.as_deref().unwrap_or("this node"))),
        _ => None,
    });
    replicas(reader, table);
    reader.subject = String::new();
}

/// An address belongs to one endpoint, whichever of its two it is.
fn unique_other_ips(reader: &mut Reader<'_>, table: &Table) {
    for row in &table.endpoints {
        let Some(ip) = row.endpoint.other_ip else { continue };
        let others = table.endpoints.iter().filter(|other| other.endpoint.pod_uid != row.endpoint.pod_uid);
        if let Some(owner) = others.into_iter().find(|other| other.endpoint.ips().any(|other| other == ip)) {
            let (first, line) = (&owner.endpoint.workload.id, owner.at.line);
            let problem = format!("the address {ip} of additional_ips is already used by {first} (line {line})");
            fail(reader, row, problem, "give it an address of its own");
        }
    }
}

fn unique(reader: &mut Reader<'_>, table: &Table, what: &str, key: impl Fn(&Placement) -> Option<String>) {
    let mut seen: BTreeMap<String, &Placement> = BTreeMap::new();
    for row in &table.endpoints {
        let Some(key) = key(row) else { continue };
        if let Some(first) = seen.get(&key) {
            let (first, line) = (&first.endpoint.workload.id, first.at.line);
            let problem = format!("{what} {key} is already used by {first} (line {line})");
            fail(reader, row, problem, format!("give it a {what} of its own"));
        } else {
            seen.insert(key, row);
        }
    }
}

/// Several pods may run one workload, but policy must not depend on which of them is meant.
fn replicas(reader: &mut Reader<'_>, table: &Table) {
    let mut seen: BTreeMap<&str, &Placement> = BTreeMap::new();
    for row in &table.endpoints {
        let workload = &row.endpoint.workload;
        let Some(first) = seen.get(workload.id.as_str()) else {
            seen.insert(workload.id.as_str(), row);
            continue;
        };
        let (first, line) = (&first.endpoint.workload, first.at.line);
        if first.tenant != workload.tenant {
            let problem = format!("workload {} also belongs to tenant {} (line {line})", workload.id, first.tenant);
            fail(reader, row, problem, "rename one: a node's policy is keyed by workload id");
        } else if first.labels != workload.labels
            || first.spiffe_id != workload.spiffe_id
            || shape(&first.ports) != shape(&workload.ports)
        {
            let problem = format!("workload {} has other labels, ports or identity than on line {line}", workload.id);
            fail(reader, row, problem, "make all pods of one workload alike");
        }
    }
}

fn shape(ports: &[Port]) -> Vec<(&str, u16, super::Mode, super::Protocol, &super::PortTls)> {
    let mut shape: Vec<_> =
        ports.iter().map(|port| (port.name.as_str(), port.port, port.mode, port.protocol, &port.tls)).collect();
    shape.sort_unstable();
    shape
}

fn fail(reader: &mut Reader<'_>, row: &Placement, problem: String, remedy: impl Into<String>) {
    reader.subject = format!("endpoint {}", row.endpoint.workload.id);
    reader.fail(row.at, problem, remedy);
}
