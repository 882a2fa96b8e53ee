//! "Did you mean" suggestions for names that are not in a bundle.

use std::net::IpAddr;

use nova_daemon::spelling::nearest;

use crate::data::{Egress, NodeData, bare_name};

/// Suggests a workload on this node. Returns `None` if `name` exists or nothing is similar.
pub(crate) fn workload<'d>(name: &str, data: &'d NodeData) -> Option<&'d str> {
    let name = bare_name(name);
    let known: Vec<&str> = data.workloads.keys().map(|key| bare_name(key)).collect();
    nearest(name, &known).filter(|nearest| *nearest != name)
}

/// Suggests a host that some rule targets. Returns `None` if `name` is already known or nothing is similar.
pub(crate) fn host<'d>(name: &str, data: &'d NodeData) -> Option<&'d str> {
    let tables = || data.egress.values().flat_map(Egress::tables).map(|(table, _)| table);
    let matches_wildcard = || tables().flat_map(|table| &table.suffix).any(|entry| name.ends_with(&entry.suffix));
    let is_workload = name.split('.').next().is_some_and(|first| data.namesakes(first).next().is_some());
    if name.parse::<IpAddr>().is_ok() || is_workload || matches_wildcard() {
        return None;
    }

    let authorities = tables().flat_map(|table| table.exact.keys());
    let known: Vec<&str> =
        authorities.filter_map(|authority| authority.rsplit_once(':')).map(|(host, _)| host).collect();
    nearest(name, &known).filter(|nearest| *nearest != name)
}

/// Suggests an allowed caller of `target`. Returns `None` if the caller is known or nothing is similar.
pub(crate) fn caller<'d>(id: &str, target: &str, data: &'d NodeData) -> Option<&'d str> {
    let name = workload_id(id).filter(|name| data.namesakes(name).next().is_none())?;
    let peers = data.ingress_tables(target).flat_map(|(_, port)| port.peer.keys());
    let known: Vec<&str> = peers.filter_map(|id| workload_id(id)).collect();
    nearest(name, &known).filter(|nearest| *nearest != name)
}

/// Extracts the workload ID from a local SPIFFE ID.
fn workload_id(id: &str) -> Option<&str> {
    id.rsplit_once("/w/").map(|(_, name)| name)
}
