//! One Service, and the route of one call to it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use nova_model::host::Host;

/// A Kubernetes Service.
#[derive(Debug)]
pub struct Service {
    /// `<tenant>/<name>`.
    pub name: Arc<str>,
    /// `<name>.<tenant>.svc`, by which rules name a Service outside nova.
    pub host: Host,
    /// The same name with the cluster domain.
    pub full_name: String,
    pub cluster_ips: Vec<IpAddr>,
    pub external_name: Option<Host>,
    pub backends: Vec<Backend>,
}

/// The pods of a Service that have the same workload and ports.
#[derive(Debug)]
pub struct Backend {
    /// `<workload>.<tenant>.nova`, or the Service's own host for addresses outside nova.
    pub host: Host,
    /// The workload's port for each TCP port of the Service.
    pub ports: BTreeMap<u16, u16>,
    pub addresses: Vec<PodAddress>,
}

/// One address of a [`Backend`].
#[derive(Debug)]
pub struct PodAddress {
    pub ip: IpAddr,
    pub hostname: String,
    /// Whether it receives calls to the Service as a whole.
    pub is_ready: bool,
    /// False for an address that was listed by hand, which could be any host's.
    pub is_pod: bool,
}

/// The part of a Service that a call is for. Calls share connections and balancing state only if this is equal.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Alias {
    /// `<tenant>/<name>`.
    pub service: Arc<str>,
    /// The host name or address of a single pod.
    pub pod: Option<Host>,
    /// The port that the app dialed.
    pub port: u16,
}

/// A destination that refers to a Service, and the host and port to authorize in its place.
#[derive(Debug)]
pub struct Route {
    pub service: Arc<Service>,
    pub alias: Alias,
    /// The host that the app dialed.
    pub dialed: Host,
    pub host: Host,
    pub port: u16,
}

impl Service {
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
        // As in kube-proxy, only a cluster IP maps ports.
        let is_direct = self.is_headless() || alias.pod.is_some();
        let port = alias.port;
        let workloads = self.backends.iter().filter(|backend| backend.host != self.host);
        workloads.filter_map(move |backend| Some((backend, if is_direct { port } else { *backend.ports.get(&port)? })))
    }

    pub(super) fn pod_ips(&self) -> impl Iterator<Item = IpAddr> {
        let addresses = self.backends.iter().flat_map(|backend| &backend.addresses);
        addresses.filter(|address| address.is_pod).map(|address| address.ip)
    }

    pub(super) fn addresses(&self, route: &Route) -> Vec<IpAddr> {
        let pod = route.alias.pod.as_ref();
        if route.host != self.host {
            let same = |(backend, port): &(&Backend, u16)| backend.host == route.host && *port == route.port;
            self.workloads(&route.alias).filter(same).flat_map(|(backend, _)| backend.addresses(pod)).collect()
        } else if self.is_headless() || pod.is_some() {
            self.backends.iter().flat_map(|backend| backend.addresses(pod)).collect()
        } else {
            self.cluster_ips.clone()
        }
    }
}

impl Backend {
    /// Returns the addresses of `pod`, or else those that are ready.
    pub(crate) fn addresses(&self, pod: Option<&Host>) -> impl Iterator<Item = IpAddr> {
        let is_selected = move |address: &&PodAddress| {
            pod.map_or(address.is_ready, |pod| pod.address() == Some(address.ip) || pod.as_str() == address.hostname)
        };
        self.addresses.iter().filter(is_selected).map(|address| address.ip)
    }
}

impl Route {
    /// Returns whether the route leads to the host of an `ExternalName` Service, whose addresses come from DNS.
    pub(crate) fn is_external_name(&self) -> bool {
        self.service.external_name.as_ref() == Some(&self.host)
    }
}
