//! Converts address updates and the node's addresses. An invalid entry is logged and skipped, and affects no other.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;

use http::HeaderName;
use nova_engine::input::OrdinaryPod;
use nova_model::host::Host;
use nova_model::parse_pod_ip;
use nova_proto::control as proto;
use nova_proto::ids::{TenantId, WorkloadId, WorkloadKey};

use crate::endpoint::addresses::{
    AddressChanges, Addresses, Backend, ClusterDomains, Pod, PodAddress, PodKind, Service, ServicePort, Subnets,
};

/// The errors of one message, which share one log line.
#[derive(Default)]
struct Errors {
    count: usize,
    first: Option<String>,
}

/// Describes the first entry of `update` that a supervisor would skip. `in_cluster` is set if a snapshot had
/// `cluster`.
pub fn address_error(update: proto::AddressUpdate, in_cluster: bool) -> Option<String> {
    let mut errors = Errors::default();
    convert_update(update, in_cluster.then_some("cluster.local"), &mut errors);
    errors.first
}

/// Converts an update of `table`.
pub(crate) fn address_changes(update: proto::AddressUpdate, table: &Addresses) -> AddressChanges {
    let domain = table.domain().and_then(|domain| domain.strip_prefix('.'));

    let mut errors = Errors::default();
    let changes = convert_update(update, domain, &mut errors);
    errors.log("entries of the address table");
    changes
}

pub(crate) fn node_addresses(node: &proto::NodeAddresses) -> Vec<IpAddr> {
    let mut errors = Errors::default();
    let addresses = node.addresses.iter().filter_map(|text| errors.check(text, text.parse())).collect();
    errors.log("node addresses");
    addresses
}

pub(crate) fn cluster_domains(
    proto::ClusterDomains { domain, search_domains }: proto::ClusterDomains,
) -> ClusterDomains {
    ClusterDomains { cluster: domain, node: search_domains }
}

/// Converts an update. `domain` is that of the cluster, if any.
fn convert_update(update: proto::AddressUpdate, domain: Option<&str>, errors: &mut Errors) -> AddressChanges {
    let proto::AddressUpdate {
        begins_table: _, // handled by the client
        ends_table: _,
        upsert_pods,
        remove_pods,
        subnets,
        upsert_services,
        remove_services,
    } = update;

    let subnets = subnets.map(|subnets| convert_subnets(&subnets.cidrs, errors));

    let mut changed_services = Vec::new();
    for service in &upsert_services {
        let Some(domain) = errors.check(&service.name, domain.ok_or("no snapshot had `cluster`")) else { continue };
        changed_services.extend(convert_service(service, domain, errors));
    }

    AddressChanges {
        subnets,
        removed_services: remove_services,
        changed_services,
        removed_pods: remove_pods,
        changed_pods: upsert_pods.into_iter().filter_map(|pod| convert_pod(pod, errors)).collect(),
    }
}

fn convert_subnets(cidrs: &[String], errors: &mut Errors) -> Subnets {
    let valid: Vec<_> = cidrs.iter().filter_map(|text| errors.check(text, text.parse())).collect();
    Subnets::new(&valid, valid.len() < cidrs.len())
}

fn convert_service(service: &proto::Service, domain: &str, errors: &mut Errors) -> Option<Service> {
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

fn convert_pod(pod: proto::Pod, errors: &mut Errors) -> Option<Pod> {
    let proto::Pod { uid, tenant, workload_id, ips, labels, dns_name, trusted_headers, ready } = pod;
    if uid.is_empty() {
        return errors.check(&workload_id, Err("a pod needs a UID"));
    }

    let tenant = errors.check(&uid, TenantId::new(tenant))?.to_string();
    let ips = ips.iter().filter_map(|ip| errors.check(&uid, parse_pod_ip(ip))).collect();

    let kind = if workload_id.is_empty() {
        let labels = labels.into_iter().collect();
        PodKind::Ordinary(OrdinaryPod { namespace: tenant.clone(), labels }.into())
    } else {
        let workload = errors.check(&uid, WorkloadId::new(workload_id))?;
        PodKind::Workload(errors.check(&uid, Host::parse(&format!("{workload}.{tenant}.nova")))?)
    };
    let trusted_headers = convert_trusted_headers(&trusted_headers, &uid, errors);
    Some(Pod { uid: uid.into(), tenant, kind, ips, is_ready: ready, dns_name, trusted_headers })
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

impl Errors {
    fn log(self, kind: &str) {
        if let Self { count, first: Some(first) } = self {
            tracing::warn!(count, first, "skipped invalid {kind}; check the node agent with `nova-conform`");
        }
    }

    fn check<T>(&mut self, name: &str, result: Result<T, impl Display>) -> Option<T> {
        if let Err(error) = &result {
            self.count += 1;
            self.first.get_or_insert_with(|| format!("{name:?}: {error}"));
        }
        result.ok()
    }
}
