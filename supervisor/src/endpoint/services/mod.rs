//! The Services and pods of the cluster, as listed by the node agent, and the node's own host services.
//!
//! Services are hints. [`crate::authz`] maps a destination to one backend and authorizes that backend, and a dial
//! still applies the SSRF guard and requires the callee's SPIFFE ID.

mod pods;
mod removed;
mod service;

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, Guard};
use nova_model::host::{Host, HostKind};
use nova_supervisor_config::HostService;
use tokio::sync::Notify;

pub(crate) use self::pods::{Pod, PodKind, Pods};
use self::removed::RemovedAddresses;
pub(crate) use self::service::{Alias, Backend, PodAddress, Route, Service, ServicePort};
use super::shards::ShardedMap;

/// Maximum Services of each other tenant that are considered for one pod address. Any tenant can list any address, so
/// a shared limit would let it hide the pod of another.
const MAX_FOREIGN_CLAIMS: usize = 16;

/// The current [`Services`]. Reads take no lock, and an update copies only the shards it changes.
#[derive(Default)]
pub(crate) struct ServiceTable {
    current: ArcSwap<Services>,
    changed: Notify,
}

/// One atomic change to the [`Services`]. Removals apply first.
#[derive(Default)]
pub(crate) struct ServiceChanges<'a> {
    /// The node's own search domains. They replace the previous ones.
    pub(crate) search_domains: &'a [String],
    /// Whether all previous Services and pods are removed.
    pub(crate) is_complete: bool,
    pub(crate) removed: &'a [String],
    pub(crate) changed: Vec<Service>,
    pub(crate) removed_pods: &'a [String],
    pub(crate) changed_pods: Vec<Pod>,
}

/// All Services at one point in time.
#[derive(Default, Clone)]
pub(crate) struct Services {
    /// `.svc.<cluster domain>`. Empty outside Kubernetes.
    suffix: String,
    search_domains: Vec<String>,
    by_name: ShardedMap<Arc<str>, Arc<Service>>,
    by_cluster_ip: ShardedMap<IpAddr, Arc<str>>,
    by_pod_ip: ShardedMap<IpAddr, Arc<BTreeSet<Arc<str>>>>,
    pub(crate) pods: Pods,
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

impl ServiceTable {
    pub(crate) fn load(&self) -> Guard<Arc<Services>> {
        self.current.load()
    }

    pub(crate) fn set_host_services(&self, services: &[HostService]) {
        self.current.store(Arc::new(Services { host_services: services.into(), ..Services::clone(&self.load()) }));
    }

    pub(crate) fn update(&self, domain: &str, changes: ServiceChanges<'_>) {
        let current = self.load();
        let mut next = if changes.is_complete { Services::default() } else { Services::clone(&current) };
        next.suffix = format!(".svc.{domain}");
        next.search_domains = changes.search_domains.to_vec();
        next.host_services = Arc::clone(&current.host_services);
        next.removed = current.removed.clone();
        next.version = current.version + 1;

        let old_services = current.services_replaced_by(&changes);
        let old_pods = current.pods_replaced_by(&changes);

        for name in changes.removed {
            next.remove(name);
        }
        for mut service in changes.changed {
            if let Some(old) = current.by_name.get(&service.name).filter(|_| service.backends.is_empty()) {
                service.former_backends = old.backend_hosts().cloned().collect();
            }
            next.insert(service);
        }

        for uid in changes.removed_pods {
            next.pods.remove(uid);
        }
        for pod in changes.changed_pods {
            next.pods.insert(pod);
        }

        next.remember_removed(&old_services, &old_pods, Instant::now());
        self.current.store(Arc::new(next));
        self.changed.notify_waiters();
    }

    /// Resolves after the next update, even if it is first polled later.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> {
        self.changed.notified()
    }

    /// Waits while `address` could be that of a pod which has started, but which the node agent has yet to list.
    pub(crate) async fn wait_for_pod(&self, address: IpAddr, timeout: Duration) {
        let until_listed = async {
            loop {
                let changed = self.changed();
                if !self.load().may_be_new_pod(address) {
                    return;
                }
                changed.await;
            }
        };

        let _elapsed = tokio::time::timeout(timeout, until_listed).await;
    }
}

impl Services {
    /// Returns a number that increases with every update, or 0 if there has been none.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Returns what `host` means to a caller in `tenant`, as the search list of a pod would resolve it. Only a pod's
    /// address can have several matches.
    pub(crate) fn find(&self, tenant: &str, host: &Host) -> Vec<Match> {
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
        match self.pods.at(address) {
            Some(pod) => services.extend(Service::for_pod(pod, address).map(Arc::new)),
            None => services.extend(self.removed.get(address, Instant::now()).take(MAX_FOREIGN_CLAIMS).cloned()),
        }

        services.into_iter().map(|service| Match { service, pod: Some(address.into()) }).collect()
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
    pub(crate) fn current(&self, route: &Route) -> Option<Arc<Service>> {
        let current = self.by_name.get(&route.alias.service).filter(|service| !service.addresses(route).is_empty());
        if let Some(current) = current {
            return Some(Arc::clone(current));
        }

        let decided = &route.service;
        let is_listed = |ip: &IpAddr| self.pods.at(*ip).is_some() || self.by_pod_ip.get(ip).is_some();
        let gone: HashSet<_> = decided.pod_ips().filter(|ip| !is_listed(ip)).collect();
        let has_address = decided.addresses(route).iter().any(|addr| !gone.contains(&addr.ip()));
        (has_address && !decided.is_removed).then(|| Arc::clone(decided))
    }

    /// Returns the ready addresses of the workload `<name>.<tenant>.nova`, or all if no Service has it as a backend.
    pub(crate) fn workload_addresses(&self, host: &str) -> Option<Vec<IpAddr>> {
        let backends = self.by_name.values().flat_map(|service| &service.backends);
        let mut backends = backends.filter(|backend| backend.host.as_str() == host).peekable();
        if backends.peek().is_none() {
            return self.pods.workload_addresses(host);
        }

        // An address that was listed by hand could be any host's.
        let addresses = backends.flat_map(|backend| &backend.addresses);
        Some(addresses.filter(|address| address.is_ready && address.is_pod).map(|address| address.ip).collect())
    }

    /// Returns whether `address` is private, and is neither a known pod nor a cluster IP.
    pub(crate) fn may_be_new_pod(&self, address: IpAddr) -> bool {
        let is_known = self.cluster_ip_tenant(address).is_some() || self.pods.at(address).is_some();
        self.domain().is_some() && Host::from(address).kind() == HostKind::Private && !is_known
    }

    /// Returns the address in `<a-b-c-d>.<tenant>.pod`, with or without the cluster domain, if that pod exists.
    fn parse_pod_name(&self, host: &Host) -> Option<IpAddr> {
        let name = host.as_str().strip_suffix(self.domain()?).unwrap_or(host.as_str());
        let (label, tenant) = name.strip_suffix(".pod")?.split_once('.')?;
        let address = label.replace('-', ".").parse().ok()?;
        (self.pods.at(address)?.tenant == tenant).then_some(address)
    }

    fn find_name(&self, tenant: &str, name: &str) -> Option<Match> {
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
    fn services_replaced_by(&self, changes: &ServiceChanges<'_>) -> Vec<&Service> {
        if changes.is_complete {
            return self.by_name.values().map(Arc::as_ref).collect();
        }

        let changed = changes.changed.iter().map(|service| &*service.name);
        let names = changes.removed.iter().map(String::as_str).chain(changed);
        names.filter_map(|name| self.by_name.get(name)).map(Arc::as_ref).collect()
    }

    /// Returns the pods that `changes` removes or replaces.
    fn pods_replaced_by(&self, changes: &ServiceChanges<'_>) -> Vec<&Pod> {
        if changes.is_complete {
            return self.pods.iter().collect();
        }

        let changed = changes.changed_pods.iter().map(|pod| &*pod.uid);
        let uids = changes.removed_pods.iter().map(String::as_str).chain(changed);
        uids.filter_map(|uid| self.pods.get(uid)).collect()
    }

    /// Remembers the addresses that the previous versions of some Services and pods had, and that are now gone.
    fn remember_removed(&mut self, services: &[&Service], pods: &[&Pod], now: Instant) {
        self.removed.remove_expired(now);

        for service in services.iter().filter(|service| service.port_count() <= removed::MAX_PORTS) {
            let is_kept = |ip| self.by_pod_ip.get(ip).is_some_and(|names| names.contains(&service.name));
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
        self.remove(&service.name);
        for ip in &service.cluster_ips {
            self.by_cluster_ip.insert(*ip, Arc::clone(&service.name));
        }

        for ip in service.pod_ips() {
            let mut names = self.by_pod_ip.remove(&ip).unwrap_or_default();
            Arc::make_mut(&mut names).insert(Arc::clone(&service.name));
            self.by_pod_ip.insert(ip, names);
        }

        self.by_name.insert(Arc::clone(&service.name), Arc::new(service));
    }

    fn remove(&mut self, name: &str) {
        let Some(service) = self.by_name.remove(name) else { return };
        for ip in &service.cluster_ips {
            // Another Service may have been given the address in the same update.
            if self.by_cluster_ip.get(ip) == Some(&service.name) {
                self.by_cluster_ip.remove(ip);
            }
        }

        for ip in service.pod_ips() {
            let mut names = self.by_pod_ip.remove(&ip).unwrap_or_default();
            Arc::make_mut(&mut names).remove(name);
            if !names.is_empty() {
                self.by_pod_ip.insert(ip, names);
            }
        }
    }
}

/// Returns the distinct tenants of `names`, without visiting every name.
fn tenants(names: &BTreeSet<Arc<str>>) -> impl Iterator<Item = &str> {
    let first = names.first().map(|name| tenant_of(name));
    std::iter::successors(first, |tenant| names.range(name_range(tenant).end..).next().map(|name| tenant_of(name)))
}

fn in_tenant<'a>(names: &'a BTreeSet<Arc<str>>, tenant: &str) -> impl Iterator<Item = &'a Arc<str>> {
    names.range(name_range(tenant))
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

        let mut services = Services::default();
        for name in names {
            let backend = Backend::for_pod(host.clone(), host.address().unwrap());
            services.insert(Service { backends: vec![backend], ..Service::new(&name, host.clone()) });
        }

        let found = services.find("caller", &host);
        assert_eq!(found.len(), MAX_FOREIGN_CLAIMS + 2);
        assert!(found.iter().any(|found| found.service.is_in("b")));
    }
}
