//! Converts Services, pods and the node's addresses. An invalid entry is logged and skipped, and affects no other.

use std::sync::Arc;

use http::HeaderName;
use nova_engine::input::OrdinaryPod;
use nova_model::host::Host;
use nova_model::parse_pod_ip;
use nova_proto::control as proto;
use nova_proto::control::endpoint_update::Op;
use nova_proto::ids::{TenantId, WorkloadId, WorkloadKey};

use super::replicas::Errors;
use crate::endpoint::services::{Backend, Pod, PodAddress, PodKind, Service, ServiceChanges, ServicePort};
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

    if let Some(update) = services {
        let proto::ServiceUpdate { domain, complete, upsert, remove, upsert_pods, remove_pods, search_domains } =
            update;
        let changes = ServiceChanges {
            search_domains,
            is_complete: *complete,
            removed: remove,
            changed: upsert.iter().filter_map(|service| convert(service, domain, &mut errors)).collect(),
            removed_pods: remove_pods,
            changed_pods: upsert_pods.iter().filter_map(|pod| convert_pod(pod, &mut errors)).collect(),
        };
        table.services().update(domain, changes);
    }

    errors.log("Services or node addresses");
}

fn convert(service: &proto::Service, domain: &str, errors: &mut Errors) -> Option<Service> {
    let proto::Service { name, cluster_ips, external_name, backends, ports, bypass_cluster_ip, client_affinity } =
        service;
    let key: WorkloadKey = errors.check(name, name.parse())?;
    let host = errors.check(name, Host::parse(&format!("{}.{}.svc", key.name, key.tenant)))?;
    let cluster_ips = cluster_ips.iter().filter_map(|text| errors.check(name, text.parse())).collect();
    let external_name = if external_name.is_empty() { None } else { errors.check(name, Host::parse(external_name)) };

    // DNS cannot resolve an ExternalName that is an address.
    let external_name = external_name.filter(|host| host.address().is_none());

    let backends: Vec<_> =
        backends.iter().filter_map(|backend| convert_backend(backend, name, &key, &host, errors)).collect();
    Some(Service {
        name: name.as_str().into(),
        full_name: format!("{host}.{domain}"),
        bypasses_cluster_ip: *bypass_cluster_ip || backends.iter().any(|backend| backend.host != host),
        has_affinity: *client_affinity,
        ports: ports.iter().filter_map(convert_port).collect(),
        host,
        cluster_ips,
        external_name,
        backends,
        former_backends: Vec::new(),
        is_removed: false,
    })
}

fn convert_port(proto::ServicePort { name, port, udp }: &proto::ServicePort) -> Option<ServicePort> {
    Some(ServicePort { name: name.clone(), port: u16::try_from(*port).ok()?, is_udp: *udp })
}

fn convert_pod(pod: &proto::Pod, errors: &mut Errors) -> Option<Pod> {
    let proto::Pod { uid, tenant, workload_id, ips, labels, dns_name, trusted_headers } = pod;
    let tenant = errors.check(uid, TenantId::new(tenant.as_str()))?.to_string();
    let ips = ips.iter().filter_map(|ip| errors.check(uid, parse_pod_ip(ip))).collect();

    let kind = if workload_id.is_empty() {
        let labels = labels.clone().into_iter().collect();
        PodKind::Ordinary(OrdinaryPod { namespace: tenant.clone(), labels }.into())
    } else {
        let workload = errors.check(uid, WorkloadId::new(workload_id.as_str()))?;
        PodKind::Workload(errors.check(uid, Host::parse(&format!("{workload}.{tenant}.nova")))?)
    };
    let trusted_headers = convert_trusted_headers(trusted_headers, uid, errors);
    Some(Pod { uid: uid.as_str().into(), tenant, kind, ips, dns_name: dns_name.clone(), trusted_headers })
}

/// Returns `None` if there are no `names`, or if one is invalid.
fn convert_trusted_headers(names: &[String], uid: &str, errors: &mut Errors) -> Option<Arc<[HeaderName]>> {
    if names.is_empty() {
        return None;
    }

    let names = errors.check(uid, nova_model::ingress_controller_headers(names))?;
    Some(names.iter().filter_map(|name| name.parse().ok()).collect())
}

/// Converts a backend of the Service that has the given `name`, `key` and `host`.
fn convert_backend(
    backend: &proto::ServiceBackend,
    name: &str,
    key: &WorkloadKey,
    host: &Host,
    errors: &mut Errors,
) -> Option<Backend> {
    let proto::ServiceBackend { workload_id, ports, udp_ports, addresses } = backend;
    let host = if workload_id.is_empty() {
        host.clone()
    } else {
        let workload = errors.check(name, WorkloadId::new(workload_id.as_str()))?;
        errors.check(name, Host::parse(&format!("{workload}.{}.nova", key.tenant)))?
    };

    let narrow = |(from, to): (&u32, &u32)| u16::try_from(*from).ok().zip(u16::try_from(*to).ok());
    let ports = ports.iter().filter_map(narrow).collect();
    let udp_ports = udp_ports.iter().filter_map(narrow).collect();

    let addresses = addresses.iter().filter_map(|proto::ServiceAddress { ip, hostname, ready, pod }| {
        let ip = errors.check(name, parse_pod_ip(ip))?;
        Some(PodAddress { ip, hostname: hostname.clone(), is_ready: *ready, is_pod: *pod })
    });
    Some(Backend { host, ports, udp_ports, addresses: addresses.collect() })
}
