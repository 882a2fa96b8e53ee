//! The pods of all nodes, inside and outside nova.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use http::HeaderName;
use nova_engine::input::OrdinaryPod;
use nova_model::PodAddresses;
use nova_model::host::{Host, HostKind};
use nova_proto::ids::WorkloadKey;

use crate::endpoint::map::{Index, Map};

/// A pod on any node.
#[derive(Debug)]
pub(crate) struct Pod {
    pub uid: Arc<str>,
    pub tenant: String,
    pub kind: PodKind,
    pub ips: Vec<IpAddr>,
    /// Whether the pod receives calls to its workload's name, or `None` if it takes no part in resolving that name.
    pub is_ready: Option<bool>,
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
    by_uid: Map<Arc<str>, Arc<Pod>>,
    /// Oldest first. An address can be assigned again before its previous pod is removed.
    by_ip: Map<IpAddr, Vec<Arc<Pod>>>,
    /// By the workload's host and the pod's UID.
    by_workload: Index<Arc<str>, Arc<str>, Arc<Pod>>,
}

impl Pod {
    /// Converts a row of an endpoints file. Returns `None` if its workload has no valid host name.
    pub(crate) fn from_listed(uid: &str, listed: &PodAddresses) -> Option<Self> {
        Some(Self {
            uid: uid.into(),
            tenant: listed.workload.tenant.to_string(),
            kind: PodKind::Workload(workload_host(&listed.workload)?),
            ips: listed.ips.clone(),
            is_ready: listed.is_ready,
            dns_name: String::new(),
            trusted_headers: None,
        })
    }

    pub(crate) fn workload(&self) -> Option<&Host> {
        if let PodKind::Workload(host) = &self.kind { Some(host) } else { None }
    }

    fn ready_ips(&self) -> &[IpAddr] {
        if self.is_ready == Some(true) { &self.ips } else { &[] }
    }
}

impl Pods {
    pub(crate) fn get(&self, uid: &str) -> Option<&Pod> {
        self.by_uid.get(uid).map(Arc::as_ref)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_uid.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Pod> {
        self.by_uid.values().map(Arc::as_ref)
    }

    /// Returns the pod that has `address`. A workload wins, so that a false claim cannot turn off mTLS.
    pub(crate) fn at(&self, address: IpAddr) -> Option<&Pod> {
        self.by_ip.get(&address)?.iter().map(Arc::as_ref).max_by_key(|pod| pod.workload().is_some())
    }

    /// Returns all pods that claim `address`, newest first.
    pub(super) fn claims(&self, address: IpAddr) -> impl Iterator<Item = &Pod> {
        self.by_ip.get(&address).into_iter().flatten().rev().map(Arc::as_ref)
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

    /// Returns the addresses of all pods of the workload `<name>.<tenant>.nova`, unless it has none.
    pub(crate) fn workload_addresses(&self, host: &str) -> Option<Vec<IpAddr>> {
        let pods = self.by_workload.get(host)?.values();
        Some(pods.flat_map(|pod| &pod.ips).copied().collect())
    }

    pub(crate) fn has_workload(&self, host: &str) -> bool {
        self.by_workload.get(host).is_some()
    }

    /// Returns the ready addresses of the workload `<name>.<tenant>.nova`, unless no pod of it resolves that name.
    pub(crate) fn replicas(&self, host: &str) -> Option<Vec<IpAddr>> {
        let mut pods = self.by_workload.get(host)?.values().filter(|pod| pod.is_ready.is_some()).peekable();
        pods.peek()?;
        Some(pods.flat_map(|pod| pod.ready_ips()).copied().collect())
    }

    /// Returns the sorted [`Self::replicas`] of every workload, by `<tenant>/<name>`.
    pub(super) fn all_replicas(&self) -> BTreeMap<String, Vec<IpAddr>> {
        let mut replicas = BTreeMap::<_, Vec<_>>::new();
        for pod in self.iter().filter(|pod| pod.is_ready.is_some()) {
            let Some(HostKind::Workload { name, .. }) = pod.workload().map(Host::kind) else { continue };
            replicas.entry(format!("{}/{name}", pod.tenant)).or_default().extend(pod.ready_ips());
        }

        replicas.values_mut().for_each(|ips| ips.sort());
        replicas
    }

    pub(super) fn insert(&mut self, pod: Pod) {
        let pod = Arc::new(pod);
        if let Some(old) = self.by_uid.get(&pod.uid).cloned() {
            self.remove_from_indexes(&old, Some(&pod));
        }

        for ip in &pod.ips {
            // An update of a pod does not make its claim newer than that of the address's next pod.
            let mut claims = self.by_ip.get(ip).cloned().unwrap_or_default();
            match claims.iter_mut().find(|claim| claim.uid == pod.uid) {
                Some(claim) => *claim = Arc::clone(&pod),
                None => claims.push(Arc::clone(&pod)),
            }
            self.by_ip.insert(*ip, claims);
        }

        if let Some(host) = pod.workload() {
            self.by_workload.insert(host.to_arc_str(), Arc::clone(&pod.uid), Arc::clone(&pod));
        }

        self.by_uid.insert(Arc::clone(&pod.uid), pod);
    }

    pub(super) fn remove(&mut self, uid: &str) {
        if let Some(pod) = self.by_uid.remove(uid) {
            self.remove_from_indexes(&pod, None);
        }
    }

    /// Removes the entries of `pod`, except those that its `next` version replaces.
    fn remove_from_indexes(&mut self, pod: &Pod, next: Option<&Pod>) {
        for ip in pod.ips.iter().filter(|ip| next.is_none_or(|next| !next.ips.contains(ip))) {
            let mut claims = self.by_ip.remove(ip).unwrap_or_default();
            claims.retain(|other| other.uid != pod.uid);
            if !claims.is_empty() {
                self.by_ip.insert(*ip, claims);
            }
        }

        if let Some(host) = pod.workload()
            && next.and_then(Pod::workload) != Some(host)
        {
            self.by_workload.remove(host.to_arc_str(), &pod.uid);
        }
    }
}

/// Returns `<name>.<tenant>.nova`.
pub(crate) fn workload_host(workload: &WorkloadKey) -> Option<Host> {
    Host::parse(&format!("{}.{}.nova", workload.name, workload.tenant)).ok()
}
