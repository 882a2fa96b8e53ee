//! The pods of the cluster, inside and outside nova.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use http::HeaderName;
use nova_engine::input::OrdinaryPod;
use nova_model::host::Host;

use crate::endpoint::shards::ShardedMap;

/// A pod on any node.
#[derive(Debug)]
pub(crate) struct Pod {
    pub uid: Arc<str>,
    pub tenant: String,
    pub kind: PodKind,
    pub ips: Vec<IpAddr>,
    /// `<hostname>.<service>`, or empty.
    pub dns_name: String,
    /// The forwarding headers that the pod may set, if it is an ingress controller.
    pub trusted_headers: Option<Arc<[HeaderName]>>,
}

/// Whether a pod is in nova.
#[derive(Debug)]
pub(crate) enum PodKind {
    /// A pod of the workload with this host, `<workload>.<tenant>.nova`.
    Workload(Host),
    Ordinary(Arc<OrdinaryPod>),
}

/// The pods, with their indexes.
#[derive(Default, Clone)]
pub(crate) struct Pods {
    by_uid: ShardedMap<Arc<str>, Arc<Pod>>,
    /// Oldest first. An address can be assigned again before its previous pod is removed.
    by_ip: ShardedMap<IpAddr, Vec<Arc<Pod>>>,
    by_workload: ShardedMap<Arc<str>, Arc<BTreeSet<Arc<str>>>>,
}

impl Pod {
    pub(crate) fn workload(&self) -> Option<&Host> {
        if let PodKind::Workload(host) = &self.kind { Some(host) } else { None }
    }
}

impl Pods {
    pub(crate) fn get(&self, uid: &str) -> Option<&Pod> {
        self.by_uid.get(uid).map(Arc::as_ref)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Pod> {
        self.by_uid.values().map(Arc::as_ref)
    }

    /// Returns the pod that has `address`. A workload wins, so that a false claim cannot turn off mTLS.
    pub(crate) fn at(&self, address: IpAddr) -> Option<&Pod> {
        self.by_ip.get(&address)?.iter().map(Arc::as_ref).max_by_key(|pod| pod.workload().is_some())
    }

    /// Returns the headers that a client at `address` may set, if it is an ingress controller. `workload` is the host of
    /// the workload that its certificate names.
    pub(crate) fn trusted_headers(&self, address: IpAddr, workload: Option<&str>) -> Option<&Arc<[HeaderName]>> {
        let claims = self.by_ip.get(&address)?;
        let mut possible = claims.iter().filter(|pod| pod.workload().map(Host::as_str) == workload);

        // If the address has been assigned again, the client may be either pod.
        let headers = possible.next()?.trusted_headers.as_ref()?;
        possible.all(|pod| pod.trusted_headers.as_ref() == Some(headers)).then_some(headers)
    }

    pub(crate) fn is_workload(&self, address: IpAddr) -> bool {
        self.at(address).is_some_and(|pod| pod.workload().is_some())
    }

    /// Returns the addresses of the workload `<name>.<tenant>.nova`, unless it has no pods.
    pub(crate) fn workload_addresses(&self, host: &str) -> Option<Vec<IpAddr>> {
        let pods = self.by_workload.get(host)?.iter().filter_map(|uid| self.get(uid));
        Some(pods.flat_map(|pod| &pod.ips).copied().collect())
    }

    pub(super) fn insert(&mut self, pod: Pod) {
        self.remove(&pod.uid);

        let pod = Arc::new(pod);
        for ip in &pod.ips {
            let mut claims = self.by_ip.remove(ip).unwrap_or_default();
            claims.push(Arc::clone(&pod));
            self.by_ip.insert(*ip, claims);
        }

        if let Some(host) = pod.workload() {
            let mut uids = self.by_workload.remove(host.as_str()).unwrap_or_default();
            Arc::make_mut(&mut uids).insert(Arc::clone(&pod.uid));
            self.by_workload.insert(host.to_arc_str(), uids);
        }

        self.by_uid.insert(Arc::clone(&pod.uid), pod);
    }

    pub(super) fn remove(&mut self, uid: &str) {
        let Some(pod) = self.by_uid.remove(uid) else { return };
        for ip in &pod.ips {
            let mut claims = self.by_ip.remove(ip).unwrap_or_default();
            claims.retain(|other| other.uid != pod.uid);
            if !claims.is_empty() {
                self.by_ip.insert(*ip, claims);
            }
        }

        if let Some(host) = pod.workload() {
            let mut uids = self.by_workload.remove(host.as_str()).unwrap_or_default();
            Arc::make_mut(&mut uids).remove(uid);
            if !uids.is_empty() {
                self.by_workload.insert(host.to_arc_str(), uids);
            }
        }
    }
}
