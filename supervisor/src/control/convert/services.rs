//! Converts Services and the node's addresses. An invalid entry is logged and skipped, and affects no other.

use nova_model::host::Host;
use nova_model::parse_pod_ip;
use nova_proto::control as proto;
use nova_proto::control::endpoint_update::Op;
use nova_proto::ids::{WorkloadId, WorkloadKey};

use super::replicas::Errors;
use crate::endpoint::services::{Backend, PodAddress, Service};
use crate::endpoint::table::EndpointTable;

/// Applies the Services and node addresses in `op`, if it has any.
pub(crate) fn apply_services(op: &Op, table: &EndpointTable) {
    let (services, node) = match op {
        Op::Snapshot(snapshot) => (snapshot.services.as_ref(), snapshot.node_addresses.as_ref()),
        Op::Services(update) => (Some(update), None),
        Op::NodeAddresses(node) => (None, Some(node)),
        Op::Upsert(_) | Op::Remove(_) | Op::Replicas(_) | Op::Reload(_) => return,
    };

    let mut errors = Errors::default();
    if let Some(proto::NodeAddresses { addresses }) = node {
        table.set_node_addresses(addresses.iter().filter_map(|text| errors.check(text, text.parse())).collect());
    }

    if let Some(proto::ServiceUpdate { domain, complete, upsert, remove }) = services {
        let changed = upsert.iter().filter_map(|service| convert(service, domain, &mut errors)).collect();
        table.services().update(domain, (!complete).then_some(remove), changed);
    }

    errors.log("Services or node addresses");
}

fn convert(service: &proto::Service, domain: &str, errors: &mut Errors) -> Option<Service> {
    let proto::Service { name, cluster_ips, external_name, backends } = service;
    let key: WorkloadKey = errors.check(name, name.parse())?;
    let host = errors.check(name, Host::parse(&format!("{}.{}.svc", key.name, key.tenant)))?;
    let cluster_ips = cluster_ips.iter().filter_map(|text| errors.check(name, text.parse())).collect();
    let external_name = if external_name.is_empty() { None } else { errors.check(name, Host::parse(external_name)) };

    // DNS cannot resolve an ExternalName that is an address.
    let external_name = external_name.filter(|host| host.address().is_none());

    let backends = backends.iter().filter_map(|backend| convert_backend(backend, name, &key, &host, errors)).collect();
    Some(Service {
        name: name.as_str().into(),
        full_name: format!("{host}.{domain}"),
        host,
        cluster_ips,
        external_name,
        backends,
    })
}

/// Converts a backend of the Service that has the given `name`, `key` and `host`.
fn convert_backend(
    backend: &proto::ServiceBackend,
    name: &str,
    key: &WorkloadKey,
    host: &Host,
    errors: &mut Errors,
) -> Option<Backend> {
    let proto::ServiceBackend { workload_id, ports, addresses } = backend;
    let host = if workload_id.is_empty() {
        host.clone()
    } else {
        let workload = errors.check(name, WorkloadId::new(workload_id.as_str()))?;
        errors.check(name, Host::parse(&format!("{workload}.{}.nova", key.tenant)))?
    };

    let ports = ports.iter().filter_map(|(from, to)| u16::try_from(*from).ok().zip(u16::try_from(*to).ok()));
    let addresses = addresses.iter().filter_map(|proto::ServiceAddress { ip, hostname, ready, pod }| {
        let ip = errors.check(name, parse_pod_ip(ip))?;
        Some(PodAddress { ip, hostname: hostname.clone(), is_ready: *ready, is_pod: *pod })
    });
    Some(Backend { host, ports: ports.collect(), addresses: addresses.collect() })
}
