//! The Kubernetes Services of the cluster, as listed by the node agent. Only the control plane writes them.
//!
//! Services are hints. [`crate::authz`] maps a destination to one backend and authorizes that backend, and a dial
//! still applies the SSRF guard and requires the callee's SPIFFE ID.

mod service;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use nova_model::host::Host;

pub use self::service::{Alias, Backend, PodAddress, Route, Service};
use super::shards::ShardedMap;

/// Maximum Services of each other tenant that are considered for one pod address. Any tenant can list any address, so
/// a shared limit would let it hide the pod of another.
const MAX_FOREIGN_CLAIMS: usize = 16;

/// The current [`Services`]. Reads take no lock, and an update copies only the shards it changes.
#[derive(Default)]
pub struct ServiceTable(ArcSwap<Services>);

/// All Services at one point in time.
#[derive(Default, Clone)]
pub struct Services {
    /// `.svc.<cluster domain>`. Empty outside Kubernetes.
    suffix: String,
    by_name: ShardedMap<Arc<str>, Arc<Service>>,
    by_cluster_ip: ShardedMap<IpAddr, Arc<str>>,
    by_pod_ip: ShardedMap<IpAddr, Arc<BTreeSet<Arc<str>>>>,
    version: u64,
}

/// A Service, or one of its pods, that a host refers to.
pub(crate) struct Match<'a> {
    pub(crate) service: &'a Arc<Service>,
    /// The pod's host name or address.
    pub(crate) pod: Option<Host>,
}

impl ServiceTable {
    pub(crate) fn load(&self) -> Guard<Arc<Services>> {
        self.0.load()
    }

    /// Removes some Services, or all if `removed` is `None`, and then adds or replaces others, in one atomic update.
    pub(crate) fn update(&self, domain: &str, removed: Option<&[String]>, changed: Vec<Service>) {
        let current = self.load();
        let mut next = if removed.is_some() { Services::clone(&current) } else { Services::default() };
        next.suffix = format!(".svc.{domain}");
        next.version = current.version + 1;
        for name in removed.into_iter().flatten() {
            next.remove(name);
        }
        for service in changed {
            next.insert(service);
        }

        self.0.store(Arc::new(next));
    }
}

impl Services {
    /// Returns a number that increases with every update, or 0 if there has been none.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Returns what `host` means to a caller in `tenant`, as the search list of a pod would resolve it. Only a pod's
    /// address can have several matches.
    pub(crate) fn find(&self, tenant: &str, host: &Host) -> Vec<Match<'_>> {
        let Some(address) = host.address() else { return self.find_name(tenant, host.as_str()).into_iter().collect() };
        if let Some(name) = self.by_cluster_ip.get(&address) {
            return self.by_name.get(name).map(|service| Match { service, pod: None }).into_iter().collect();
        }

        let Some(names) = self.by_pod_ip.get(&address) else { return Vec::new() };
        let own = in_tenant(names, tenant);
        let others = tenants(names).filter(|other| *other != tenant);
        let foreign = others.flat_map(|other| in_tenant(names, other).take(MAX_FOREIGN_CLAIMS));
        let services = own.chain(foreign).filter_map(|name| self.by_name.get(name));
        services.map(|service| Match { service, pod: Some(host.clone()) }).collect()
    }

    /// Returns whether `host` is in the cluster's own DNS zone.
    pub(crate) fn is_cluster_name(&self, host: &Host) -> bool {
        host.as_str().ends_with(&self.suffix)
    }

    /// Removes `.<tenant>.svc.<cluster domain>`, the first entry of a pod's search list.
    pub(crate) fn strip_search_domain(&self, tenant: &str, host: &Host) -> Option<Host> {
        Host::parse(host.as_str().strip_suffix(&self.suffix)?.strip_suffix(tenant)?.strip_suffix('.')?).ok()
    }

    /// Returns the addresses for `route` now, or those at the time of the decision if its backend has just left.
    pub(crate) fn addresses(&self, route: &Route) -> Vec<IpAddr> {
        let current = self.by_name.get(&route.alias.service).map(|service| service.addresses(route));
        current.filter(|addresses| !addresses.is_empty()).unwrap_or_else(|| route.service.addresses(route))
    }

    /// Returns the ready addresses of the workload `<name>.<tenant>.nova`, unless no Service has it as a backend.
    pub(crate) fn workload_addresses(&self, host: &str) -> Option<Vec<IpAddr>> {
        let backends = self.by_name.values().flat_map(|service| &service.backends);
        let mut backends = backends.filter(|backend| backend.host.as_str() == host).peekable();
        backends.peek()?;
        Some(backends.flat_map(|backend| backend.addresses(None)).collect())
    }

    fn find_name(&self, tenant: &str, name: &str) -> Option<Match<'_>> {
        let service = |name: &str, tenant: &str| self.by_name.get(format!("{tenant}/{name}").as_str());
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
            let pod = PodAddress { ip: host.address().unwrap(), hostname: String::new(), is_ready: true, is_pod: true };
            let backend = Backend { host: host.clone(), ports: Default::default(), addresses: vec![pod] };
            services.insert(Service {
                name: name.into(),
                host: host.clone(),
                full_name: String::new(),
                cluster_ips: Vec::new(),
                external_name: None,
                backends: vec![backend],
            });
        }

        let found = services.find("caller", &host);
        assert_eq!(found.len(), MAX_FOREIGN_CLAIMS + 2);
        assert!(found.iter().any(|found| found.service.is_in("b")));
    }
}
