//! The address table: the pods and subnets of all nodes, the Services of a cluster, and the node's host services.
//!
//! Its entries are hints. [`crate::authz`] maps a destination to one workload and authorizes that workload, and a dial
//! still applies the SSRF guard and requires the callee's SPIFFE ID.

mod pods;
mod removed;
mod service;
mod subnets;
mod table;

use std::collections::HashSet;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use nova_model::host::{Host, HostKind};
use nova_supervisor_config::HostService;
use rpds::RedBlackTreeMapSync;

pub(crate) use self::pods::{Pod, PodKind, Pods};
use self::removed::RemovedAddresses;
pub(crate) use self::service::{Alias, Backend, PodAddress, Route, Service, ServicePort};
pub(crate) use self::subnets::Subnets;
pub use self::table::{AddressTable, TableState};
use super::map::{Index, Map};
use super::snapshot::Endpoints;

/// Maximum Services of each other tenant that are considered for one pod address. Any tenant can list any address, so
/// a shared limit would let it hide the pod of another.
const MAX_FOREIGN_CLAIMS: usize = 16;

/// A set of `<tenant>/<name>`.
type ServiceNames = RedBlackTreeMapSync<Arc<str>, ()>;

/// One atomic change to the [`Addresses`]. Removals apply first.
#[derive(Default)]
pub(crate) struct AddressChanges {
    pub(crate) subnets: Option<Subnets>,
    pub(crate) removed_services: Vec<String>,
    pub(crate) changed_services: Vec<Service>,
    pub(crate) removed_pods: Vec<String>,
    pub(crate) changed_pods: Vec<Pod>,
}

/// The domains in the search list of a Kubernetes pod.
pub(crate) struct ClusterDomains {
    /// Such as `cluster.local`.
    pub(crate) cluster: String,
    /// The node's own search domains.
    pub(crate) node: Vec<String>,
}

/// The table at one point in time. A clone shares its entries, so a change costs only what it touches.
#[derive(Default, Clone)]
pub(crate) struct Addresses {
    pub(crate) state: TableState,
    pub(crate) pods: Pods,
    pub(crate) subnets: Subnets,
    /// `.svc.<cluster domain>`. Empty outside Kubernetes.
    suffix: String,
    search_domains: Vec<String>,
    by_name: Map<Arc<str>, Arc<Service>>,
    by_cluster_ip: Map<IpAddr, Arc<str>>,
    by_pod_ip: Index<IpAddr, Arc<str>, ()>,
    /// The names of the Services that have each host as a backend.
    by_backend: Index<Arc<str>, Arc<str>, ()>,
    removed: RemovedAddresses,
    pub(crate) host_services: Arc<[HostService]>,
    version: u64,
}

/// A Service, or one of its pods, that a host refers to.
pub(crate) struct Match {
    pub(crate) service: Arc<Service>,
    /// The pod's host name or address.
    pub(crate) pod: Option<Host>,
}

impl Addresses {
    /// Returns a copy of this table with `changes` applied.
    pub(crate) fn changed_by(&self, changes: AddressChanges) -> Self {
        let old_services = self.services_replaced_by(&changes);
        let old_pods = self.pods_replaced_by(&changes);

        let mut next = self.clone();
        next.apply(changes, self);
        next.remember_removed(old_services, old_pods, Instant::now());
        next
    }

    /// Returns the complete table `next`, prepared to take the place of this one.
    pub(crate) fn replaced_by(&self, mut next: Self) -> Self {
        next.state = TableState::Complete;
        next.suffix.clone_from(&self.suffix);
        next.search_domains.clone_from(&self.search_domains);
        next.host_services = Arc::clone(&self.host_services);
        next.removed = self.removed.clone();
        next.remember_removed(self.by_name.values().map(Arc::as_ref), self.pods.iter(), Instant::now());
        next
    }

    /// Returns the table of a source that lists nothing.
    pub(crate) fn cleared(&self) -> Self {
        Self { host_services: Arc::clone(&self.host_services), ..Self::default() }
    }

    /// Applies `changes` to a table that is to replace `current`.
    pub(crate) fn apply(&mut self, changes: AddressChanges, current: &Self) {
        if let Some(subnets) = changes.subnets {
            self.subnets = subnets;
        }

        for name in &changes.removed_services {
            self.remove(name);
        }
        for mut service in changes.changed_services {
            if let Some(old) = current.by_name.get(&service.name).filter(|_| service.backends.is_empty()) {
                service.former_backends = old.backend_hosts().cloned().collect();
            }
            self.insert(service);
        }

        for uid in &changes.removed_pods {
            self.pods.remove(uid);
        }
        for pod in changes.changed_pods {
            self.pods.insert(pod);
        }
    }

    /// Returns a number that increases with every update.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Returns what `host` means to a caller in `tenant`, as the search list of a pod would resolve it. Only a pod's
    /// address can have several matches. This instance's endpoints, `local`, need not be listed.
    pub(crate) fn find(&self, tenant: &str, host: &Host, local: &Endpoints) -> Vec<Match> {
        let Some(address) = host.address().or_else(|| self.parse_pod_name(host)) else {
            return self.find_name(tenant, host.as_str()).into_iter().collect();
        };
        if let Some(name) = self.by_cluster_ip.get(&address) {
            return self.by_name.get(name).cloned().map(|service| Match { service, pod: None }).into_iter().collect();
        }

        let mut services = Vec::new();
        if let Some(names) = self.by_pod_ip.get(&address) {
            let others = tenants(names).filter(|other| *other != tenant);
            let foreign = others.flat_map(|other| in_tenant(names, other).take(MAX_FOREIGN_CLAIMS));
            services.extend(in_tenant(names, tenant).chain(foreign).filter_map(|name| self.by_name.get(name)).cloned());
        }
        match (local.by_ip(address), self.pods.at(address)) {
            (Some(endpoint), _) => services.extend(Service::for_endpoint(&endpoint.spec(), address).map(Arc::new)),
            // One claim may be stale or forged, so the caller's rules choose among them.
            (None, Some(_)) => {
                let claims = self.pods.claims(address).filter_map(|pod| Service::for_pod(pod, address));
                services.extend(claims.take(MAX_FOREIGN_CLAIMS).map(Arc::new));
            }
            (None, None) => {
                services.extend(self.removed.get(address, Instant::now()).take(MAX_FOREIGN_CLAIMS).cloned())
            }
        }

        services.into_iter().map(|service| Match { service, pod: Some(address.into()) }).collect()
    }

    /// Returns whether a known pod of a workload has `address`.
    pub(crate) fn is_workload(&self, address: IpAddr, local: &Endpoints) -> bool {
        local.by_ip(address).is_some() || self.pods.at(address).is_some_and(|pod| pod.workload().is_some())
    }

    /// Returns the cluster domain with a leading dot, or `None` outside a cluster.
    pub(crate) fn domain(&self) -> Option<&str> {
        self.suffix.strip_prefix(".svc")
    }

    /// Returns whether `host` is in the cluster's own DNS zone.
    pub(crate) fn is_cluster_name(&self, host: &Host) -> bool {
        self.domain().is_some() && host.as_str().ends_with(&self.suffix)
    }

    /// Returns the tenant of the Service that has the cluster IP `address`.
    pub(crate) fn cluster_ip_tenant(&self, address: IpAddr) -> Option<&str> {
        self.by_cluster_ip.get(&address).map(|name| tenant_of(name))
    }

    /// Removes `.<tenant>.svc.<cluster domain>`, the first entry of a pod's search list.
    pub(crate) fn strip_search_domain(&self, tenant: &str, host: &Host) -> Option<Host> {
        self.domain()?;
        Host::parse(host.as_str().strip_suffix(&self.suffix)?.strip_suffix(tenant)?.strip_suffix('.')?).ok()
    }

    /// Returns the names from which a pod's resolver may have made `host`, by appending one of the search domains that
    /// follow the pod's namespace.
    pub(crate) fn strip_later_search_domains(&self, host: &Host) -> impl Iterator<Item = Host> {
        let cluster = self.suffix.strip_prefix('.');
        let domains = cluster.into_iter().chain(self.search_domains.iter().map(String::as_str));
        domains.filter_map(|domain| Host::parse(host.as_str().strip_suffix(domain)?.strip_suffix('.')?).ok())
    }

    /// Returns the Service of `route` now, or at the time of the decision if the route's pods have just left it.
    /// Returns `None` if they no longer exist.
    pub(crate) fn current(&self, route: &Route, local: &Endpoints) -> Option<Arc<Service>> {
        let current = self.by_name.get(&route.alias.service).filter(|service| !service.addresses(route).is_empty());
        if let Some(current) = current {
            return Some(Arc::clone(current));
        }

        let decided = &route.service;
        let is_listed =
            |ip: &IpAddr| local.by_ip(*ip).is_some() || self.pods.at(*ip).is_some() || self.by_pod_ip.get(ip).is_some();
        let gone: HashSet<_> = decided.pod_ips().filter(|ip| !is_listed(ip)).collect();
        let has_address = decided.addresses(route).iter().any(|addr| !gone.contains(&addr.ip()));
        (has_address && !decided.is_removed).then(|| Arc::clone(decided))
    }

    /// Returns the ready addresses of a cluster's workload `<name>.<tenant>.nova`, or all if no Service has it as a
    /// backend. Returns `None` outside a cluster.
    pub(crate) fn cluster_addresses(&self, host: &str) -> Option<Vec<IpAddr>> {
        self.domain()?;
        let Some(names) = self.by_backend.get(host) else { return self.pods.workload_addresses(host) };

        let backends = names.keys().filter_map(|name| self.by_name.get(name)).flat_map(|service| &service.backends);
        let backends = backends.filter(|backend| backend.host.as_str() == host);

        // An address that was listed by hand could be any host's.
        let addresses = backends.flat_map(|backend| &backend.addresses);
        Some(addresses.filter(|address| address.is_ready && address.is_pod).map(|address| address.ip).collect())
    }

    /// Returns whether `address` is where pods are expected, and is neither a known pod nor a cluster IP.
    pub(crate) fn may_be_new_pod(&self, address: IpAddr) -> bool {
        let is_known = self.cluster_ip_tenant(address).is_some() || self.pods.at(address).is_some();
        let is_in_cluster = self.domain().is_some() && Host::from(address).kind() == HostKind::Private;
        (is_in_cluster || self.subnets.contains(address)) && !is_known
    }

    /// Returns the address in `<a-b-c-d>.<tenant>.pod`, with or without the cluster domain, if that pod exists.
    fn parse_pod_name(&self, host: &Host) -> Option<IpAddr> {
        let name = host.as_str().strip_suffix(self.domain()?).unwrap_or(host.as_str());
        let (label, tenant) = name.strip_suffix(".pod")?.split_once('.')?;
        let address = label.replace('-', ".").parse().ok()?;
        (self.pods.at(address)?.tenant == tenant).then_some(address)
    }

    fn find_name(&self, tenant: &str, name: &str) -> Option<Match> {
        self.domain()?;

        let service = |name: &str, tenant: &str| self.by_name.get(format!("{tenant}/{name}").as_str()).cloned();
        let whole = |service| Match { service, pod: None };
        let pod = |service, label| Some(Match { service, pod: Some(Host::parse(label).ok()?) });

        let qualified = name.strip_suffix(&self.suffix).or_else(|| name.strip_suffix(".svc"));
        let mut labels = qualified.unwrap_or(name).split('.');
        match (labels.next()?, labels.next(), labels.next(), labels.next()) {
            (name, None, ..) if qualified.is_none() => service(name, tenant).map(whole),
            (first, Some(second), None, _) => {
                // The name of a pod that is down must not reach a namespace that has the name of its Service.
                let own = if qualified.is_none() { service(second, tenant) } else { None };
                let own = own.filter(|own| own.has_pod(first) || own.is_headless() && second != tenant);
                own.map_or_else(|| service(first, second).map(whole), |own| pod(own, first))
            }
            (label, Some(name), Some(tenant), None) => pod(service(name, tenant)?, label),
            _ => None,
        }
    }

    /// Returns the Services that `changes` removes or replaces.
    fn services_replaced_by(&self, changes: &AddressChanges) -> Vec<&Service> {
        let changed = changes.changed_services.iter().map(|service| &*service.name);
        let names = changes.removed_services.iter().map(String::as_str).chain(changed);
        names.filter_map(|name| self.by_name.get(name)).map(Arc::as_ref).collect()
    }

    /// Returns the pods that `changes` removes or replaces.
    fn pods_replaced_by(&self, changes: &AddressChanges) -> Vec<&Pod> {
        let changed = changes.changed_pods.iter().map(|pod| &*pod.uid);
        let uids = changes.removed_pods.iter().map(String::as_str).chain(changed);
        uids.filter_map(|uid| self.pods.get(uid)).collect()
    }

    /// Remembers the addresses that the previous versions of some Services and pods had, and that are now gone.
    fn remember_removed<'a>(
        &mut self,
        services: impl IntoIterator<Item = &'a Service>,
        pods: impl IntoIterator<Item = &'a Pod>,
        now: Instant,
    ) {
        self.removed.remove_expired(now);

        for service in services.into_iter().filter(|service| service.port_count() <= removed::MAX_PORTS) {
            let is_kept = |ip| self.by_pod_ip.get(ip).is_some_and(|names| names.contains_key(&service.name));
            for backend in &service.backends {
                let lost = backend.addresses.iter().filter(|address| address.is_pod && !is_kept(&address.ip));
                for address in lost.take(removed::MAX_ENTRIES) {
                    self.removed.insert(address.ip, service.with_only(backend, address), now);
                }
            }
        }

        for pod in pods {
            for &ip in pod.ips.iter().filter(|ip| self.pods.at(**ip).is_none()) {
                if let Some(service) = Service::for_pod(pod, ip) {
                    self.removed.insert(ip, service, now);
                }
            }
        }
    }

    fn insert(&mut self, service: Service) {
        let old = self.by_name.get(&service.name).cloned();
        self.update_indexes(&service.name, old.as_deref(), Some(&service));
        self.by_name.insert(Arc::clone(&service.name), Arc::new(service));
    }

    fn remove(&mut self, name: &str) {
        if let Some(old) = self.by_name.remove(name) {
            self.update_indexes(&old.name, Some(&old), None);
        }
    }

    /// Applies the difference between two versions of the Service `name`. Most of its pods usually stay.
    fn update_indexes(&mut self, name: &Arc<str>, old: Option<&Service>, new: Option<&Service>) {
        for ip in old.iter().flat_map(|service| &service.cluster_ips) {
            // Another Service may have been given the address in the same update.
            if self.by_cluster_ip.get(ip) == Some(name) {
                self.by_cluster_ip.remove(ip);
            }
        }
        for ip in new.iter().flat_map(|service| &service.cluster_ips) {
            self.by_cluster_ip.insert(*ip, Arc::clone(name));
        }

        for backend in old.iter().flat_map(|service| &service.backends) {
            self.by_backend.remove(backend.host.to_arc_str(), name);
        }
        for backend in new.iter().flat_map(|service| &service.backends) {
            self.by_backend.insert(backend.host.to_arc_str(), Arc::clone(name), ());
        }

        let old_ips: HashSet<_> = old.into_iter().flat_map(Service::pod_ips).collect();
        let new_ips: HashSet<_> = new.into_iter().flat_map(Service::pod_ips).collect();
        for ip in old_ips.difference(&new_ips) {
            self.by_pod_ip.remove(*ip, name);
        }
        for ip in new_ips.difference(&old_ips) {
            self.by_pod_ip.insert(*ip, Arc::clone(name), ());
        }
    }
}

/// Returns the distinct tenants of `names`, without visiting every name.
fn tenants(names: &ServiceNames) -> impl Iterator<Item = &str> {
    let first = names.first().map(|(name, ())| tenant_of(name));
    let next = |tenant: &&str| names.range(name_range(tenant).end..).next().map(|(name, ())| tenant_of(name));
    std::iter::successors(first, next)
}

fn in_tenant<'a>(names: &'a ServiceNames, tenant: &str) -> impl Iterator<Item = &'a Arc<str>> {
    names.range(name_range(tenant)).map(|(name, ())| name)
}

/// Returns the range of all `<tenant>/<name>`. In ASCII, `0` follows `/`.
fn name_range(tenant: &str) -> Range<Arc<str>> {
    format!("{tenant}/").into()..format!("{tenant}0").into()
}

fn tenant_of(name: &str) -> &str {
    name.split('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_cannot_hide_another_tenants_pod() {
        let host = Host::parse("10.0.0.1").unwrap();
        let names = (0..40).map(|number| format!("a/s{number}")).chain(["a-b/web".into(), "b/web".into()]);

        let mut services = Addresses::default();
        for name in names {
            let backend = Backend::for_pod(host.clone(), host.address().unwrap());
            services.insert(Service { backends: vec![backend], ..Service::new(&name, host.clone()) });
        }

        let found = services.find("caller", &host, &Endpoints::default());
        assert_eq!(found.len(), MAX_FOREIGN_CLAIMS + 2);
        assert!(found.iter().any(|found| found.service.is_in("b")));
    }
}
