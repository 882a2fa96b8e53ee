//! What was most likely meant by a name that a bundle does not know.

use std::net::IpAddr;

use nova_daemon::spelling::nearest;

use crate::data::NodeData;

/// The workload of the node with nearly this name; `None`: it has this very one, or none is close.
pub(crate) fn workload<'d>(name: &str, data: &'d NodeData) -> Option<&'d str> {
    let known: Vec<&str> = data.workloads.keys().map(String::as_str).collect();
    nearest(name, &known).filter(|nearest| *nearest != name)
}

/// The host with nearly this name that a rule leads to; `None`: one leads to this very host, or none is close.
pub(crate) fn host<'d>(name: &str, data: &'d NodeData) -> Option<&'d str> {
    let matches_wildcard =
        || data.egress.values().flat_map(|egress| &egress.suffix).any(|entry| name.ends_with(&entry.suffix));
    let is_workload = name.split('.').next().is_some_and(|first| data.workloads.contains_key(first));
    if name.parse::<IpAddr>().is_ok() || is_workload || matches_wildcard() {
        return None;
    }
    let authorities = data.egress.values().flat_map(|egress| egress.exact.keys());
    let known: Vec<&str> = authorities.filter_map(|authority| authority.rsplit_once(':')).map(|(host, _)| host).collect();
    nearest(name, &known).filter(|nearest| *nearest != name)
}

/// The workload with nearly this caller's name that rules let come to `target`; `None`: the caller is known, or none is close.
pub(crate) fn caller<'d>(id: &str, target: &str, data: &'d NodeData) -> Option<&'d str> {
    let name = workload_id(id).filter(|name| !data.workloads.contains_key(*name))?;
    let peers = data.ingress.get(target)?.values().flat_map(|port| port.peer.keys());
    let known: Vec<&str> = peers.filter_map(|id| workload_id(id)).collect();
    nearest(name, &known).filter(|nearest| *nearest != name)
}

/// The workload of an identity of ours.
fn workload_id(id: &str) -> Option<&str> {
    id.rsplit_once("/w/").map(|(_, name)| name)
}
