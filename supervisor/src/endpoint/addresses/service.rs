//! One Service, and the route of one call to it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use nova_model::host::Host;

use super::pods::{Pod, workload_host};
use crate::endpoint::EndpointSpec;

/// A Kubernetes Service.
#[derive(Debug)]
pub(crate) struct Service {
    /// `<tenant>/<name>`. The name is empty if this stands for a single pod or a host service.
    pub name: Arc<str>,
    /// `<name>.<tenant>.svc`, by which rules name a Service outside nova.
    pub host: Host,
    /// The same name with the cluster domain.
    pub full_name: String,
    pub cluster_ips: Vec<IpAddr>,
    pub external_name: Option<Host>,
    pub backends: Vec<Backend>,
    pub ports: Vec<ServicePort>,
    /// Whether pods outside nova are dialed directly, because the cluster IP may also lead to a workload.
    pub bypasses_cluster_ip: bool,
    /// Whether each calling pod keeps to one address.
    pub has_affinity: bool,
    /// The hosts of the last backends, while there are none.
    pub former_backends: Vec<Host>,
    /// Whether this stands for an address that the Service no longer has.
    pub is_removed: bool,
}

/// A port that a [`Service`] declares.
#[derive(Debug, Clone)]
pub(crate) struct ServicePort {
    /// May be empty.
    pub name: String,
    pub port: u16,
    pub is_udp: bool,
}

/// The pods of a Service that have the same workload and ports.
#[derive(Debug)]
pub(crate) struct Backend {
    /// `<workload>.<tenant>.nova`, or the Service's own host for addresses outside nova.
    pub host: Host,
    /// The pods' port for each TCP port of the Service.
    pub ports: BTreeMap<u16, u16>,
    pub udp_ports: BTreeMap<u16, u16>,
    pub addresses: Vec<PodAddress>,
}

/// One address of a [`Backend`].
#[derive(Debug, Clone)]
pub(crate) struct PodAddress {
    pub ip: IpAddr,
    pub hostname: String,
    /// Whether it receives calls to the Service as a whole.
    pub is_ready: bool,
    /// False for an address that was listed by hand, which could be any host's.
    pub is_pod: bool,
}

/// The part of a Service that a call is for. Calls share connections and balancing state only if this is equal.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Alias {
    /// `<tenant>/<name>`.
    pub service: Arc<str>,
    /// The host name or address of a single pod.
    pub pod: Option<Host>,
    /// The port that the app dialed.
    pub port: u16,
    pub is_udp: bool,
    /// The one address that the caller uses, if the Service has session affinity.
    pub sticky: Option<IpAddr>,
}

/// A destination that refers to a Service, and the host and port to authorize in its place.
#[derive(Debug)]
pub(crate) struct Route {
    pub service: Arc<Service>,
    pub alias: Alias,
    /// The host that the app dialed.
    pub dialed: Host,
    pub host: Host,
    pub port: u16,
}

impl Service {
    /// Creates a Service without addresses or ports.
    pub(crate) fn new(name: &str, host: Host) -> Self {
        Self {
            name: name.into(),
            host,
            full_name: String::new(),
            cluster_ips: Vec::new(),
            external_name: None,
            backends: Vec::new(),
            ports: Vec::new(),
            bypasses_cluster_ip: false,
            has_affinity: false,
            former_backends: Vec::new(),
            is_removed: false,
        }
    }

    /// Returns the length of the longest list of ports, the Service's own or a backend's.
    pub(super) fn port_count(&self) -> usize {
        let mapped = self.backends.iter().map(|backend| backend.ports.len() + backend.udp_ports.len());
        mapped.fold(self.ports.len(), usize::max)
    }

    /// Returns a copy that has only `address`, which is one of `backend`.
    pub(super) fn with_only(&self, backend: &Backend, address: &PodAddress) -> Self {
        let backend = Backend {
            host: backend.host.clone(),
            ports: backend.ports.clone(),
            udp_ports: backend.udp_ports.clone(),
            addresses: vec![address.clone()],
        };

        Self {
            full_name: self.full_name.clone(),
            cluster_ips: self.cluster_ips.clone(),
            backends: vec![backend],
            ports: self.ports.clone(),
            ..Self::new(&self.name, self.host.clone())
        }
    }

    /// Returns a stand-in through which a pod in nova is reached at `ip`, even if no Service selects it.
    pub(super) fn for_pod(pod: &Pod, ip: IpAddr) -> Option<Self> {
        Some(Self::for_address(&pod.tenant, pod.workload()?.clone(), ip))
    }

    /// Like [`Self::for_pod`], for an endpoint of this instance.
    pub(super) fn for_endpoint(spec: &EndpointSpec, ip: IpAddr) -> Option<Self> {
        let workload = spec.workload.key();
        Some(Self::for_address(workload.tenant.as_str(), workload_host(&workload)?, ip))
    }

    fn for_address(tenant: &str, workload: Host, ip: IpAddr) -> Self {
        Self { backends: vec![Backend::for_pod(workload, ip)], ..Self::new(&format!("{tenant}/"), ip.into()) }
    }

    /// Returns whether the cluster has this Service, as opposed to a stand-in.
    pub(crate) fn is_named(&self) -> bool {
        !self.name.ends_with('/')
    }

    pub(crate) fn has_endpoints(&self) -> bool {
        self.external_name.is_some() || self.backends.iter().any(|backend| !backend.addresses.is_empty())
    }

    /// Returns the addresses outside nova that were listed by hand.
    pub(crate) fn manual_ips(&self) -> impl Iterator<Item = IpAddr> {
        let outside = self.backends.iter().filter(|backend| backend.host == self.host);
        let addresses = outside.flat_map(|backend| &backend.addresses);
        addresses.filter(|address| !address.is_pod).map(|address| address.ip)
    }

    /// Returns the addresses of workloads that are not known to be those of their pods.
    pub(crate) fn unconfirmed_ips(&self) -> impl Iterator<Item = IpAddr> {
        let workloads = self.backends.iter().filter(|backend| backend.host != self.host);
        let addresses = workloads.flat_map(|backend| &backend.addresses);
        addresses.filter(|address| !address.is_pod).map(|address| address.ip)
    }

    /// Returns the hosts of the backends, or those of the last ones if there are none.
    pub(crate) fn backend_hosts(&self) -> impl Iterator<Item = &Host> {
        self.backends.iter().map(|backend| &backend.host).chain(&self.former_backends)
    }

    /// Returns the port that a rule for the Service outside nova must have to allow a call to `alias`.
    pub(crate) fn outside_port(&self, alias: &Alias) -> Option<u16> {
        if alias.pod.is_none() || self.is_headless() {
            return self.is_named().then_some(alias.port);
        }

        let mut outside = self.backends.iter().filter(|backend| backend.host == self.host && !alias.is_udp);
        let backend = outside.find(|backend| backend.addresses(alias.pod.as_ref()).next().is_some())?;
        backend.ports.iter().find(|(_, target)| **target == alias.port).map(|(port, _)| *port)
    }

    pub(crate) fn is_headless(&self) -> bool {
        self.cluster_ips.is_empty() && self.external_name.is_none()
    }

    pub(crate) fn is_in(&self, tenant: &str) -> bool {
        self.name.split('/').next() == Some(tenant)
    }

    pub(crate) fn has_pod(&self, hostname: &str) -> bool {
        self.backends.iter().flat_map(|backend| &backend.addresses).any(|address| address.hostname == hostname)
    }

    /// Returns the backends that are workloads, each with the port that a call to `alias` reaches.
    pub(crate) fn workloads<'a>(&'a self, alias: &Alias) -> impl Iterator<Item = (&'a Backend, u16)> {
        self.targets(alias).filter(|(backend, _)| backend.host != self.host)
    }

    fn targets<'a>(&'a self, alias: &Alias) -> impl Iterator<Item = (&'a Backend, u16)> {
        // As in kube-proxy, only a cluster IP maps ports.
        let is_direct = self.is_headless() || alias.pod.is_some();
        let Alias { port, is_udp, .. } = *alias;
        self.backends.iter().filter_map(move |backend| {
            let ports = if is_udp { &backend.udp_ports } else { &backend.ports };
            Some((backend, if is_direct { port } else { *ports.get(&port)? }))
        })
    }

    pub(super) fn pod_ips(&self) -> impl Iterator<Item = IpAddr> {
        let addresses = self.backends.iter().flat_map(|backend| &backend.addresses);
        addresses.filter(|address| address.is_pod).map(|address| address.ip)
    }

    pub(crate) fn addresses(&self, route: &Route) -> Vec<SocketAddr> {
        if route.host == self.host && self.uses_cluster_ip(&route.alias) {
            return self.cluster_ips.iter().map(|ip| SocketAddr::new(*ip, route.port)).collect();
        }
        self.endpoint_addresses(route)
    }

    /// Returns the addresses for `route`, with those behind the cluster IP in its place.
    pub(crate) fn endpoint_addresses(&self, route: &Route) -> Vec<SocketAddr> {
        let alias = &route.alias;
        let is_outside = route.host == self.host;

        let mut addresses = Vec::new();
        for (backend, port) in self.targets(alias) {
            if backend.host == route.host && (is_outside || port == route.port) {
                addresses.extend(backend.addresses(alias.pod.as_ref()).map(|ip| SocketAddr::new(ip, port)));
            }
        }

        addresses.retain(|addr| alias.sticky.is_none_or(|ip| ip == addr.ip()));
        addresses
    }

    /// Workloads accept no UDP, so the cluster IP cannot expose it to them.
    fn uses_cluster_ip(&self, alias: &Alias) -> bool {
        !self.is_headless() && alias.pod.is_none() && (!self.bypasses_cluster_ip || alias.is_udp)
    }
}

impl Backend {
    pub(super) fn for_pod(host: Host, ip: IpAddr) -> Self {
        let address = PodAddress { ip, hostname: String::new(), is_ready: true, is_pod: true };
        Self { host, ports: BTreeMap::new(), udp_ports: BTreeMap::new(), addresses: vec![address] }
    }

    /// Returns the addresses of `pod`, or else those that are ready.
    pub(crate) fn addresses(&self, pod: Option<&Host>) -> impl Iterator<Item = IpAddr> {
        let is_selected = move |address: &&PodAddress| {
            pod.map_or(address.is_ready, |pod| pod.address() == Some(address.ip) || pod.as_str() == address.hostname)
        };
        self.addresses.iter().filter(is_selected).map(|address| address.ip)
    }
}

impl Route {
    /// Returns whether the Service declares the route's port. A headless one is dialed on its target ports.
    pub(crate) fn has_declared_port(&self) -> bool {
        let service = &self.service;
        let mut targets = service.backends.iter().flat_map(|backend| backend.ports.values());
        service.ports.iter().any(|own| own.port == self.port && own.is_udp == self.alias.is_udp)
            || (service.is_headless() && targets.any(|target| *target == self.port))
    }

    /// Returns whether `tenant` owns the Service, and could have made the route lead to something other than its pods.
    pub(crate) fn has_addresses_chosen_by(&self, tenant: &str) -> bool {
        let service = &self.service;
        service.is_in(tenant) && (service.uses_cluster_ip(&self.alias) || service.manual_ips().next().is_some())
    }

    /// Returns whether the Service identifies the destination. The address of a nova pod matches all of the pod's
    /// Services, even those without the dialed port.
    pub(crate) fn is_through_service(&self) -> bool {
        let is_by_address = self.alias.pod.as_ref().is_some_and(|pod| pod.address().is_some());
        self.is_outside() || (self.service.is_named() && !is_by_address)
    }

    /// Returns whether the route leads to the part of a Service that is outside nova.
    pub(crate) fn is_outside(&self) -> bool {
        self.service.is_named() && self.host == self.service.host
    }

    /// Returns whether the supervisor balances among pods outside nova in place of the Service's cluster IP.
    pub(crate) fn replaces_cluster_ip(&self) -> bool {
        self.is_outside() && !self.service.is_headless() && !self.service.uses_cluster_ip(&self.alias)
    }

    /// Returns whether the route leads to the host of an `ExternalName` Service, whose addresses come from DNS.
    pub(crate) fn is_external_name(&self) -> bool {
        self.service.external_name.as_ref() == Some(&self.host)
    }
}
