//! This instance's endpoints at one point in time.

use std::net::IpAddr;
use std::sync::Arc;

use nova_proto::ids::PodUid;

use super::Endpoint;
use super::map::Map;

/// An immutable snapshot of all endpoints.
#[derive(Default, Clone)]
pub struct Endpoints {
    by_pod: Map<PodUid, Arc<Endpoint>>,
    /// Addresses are fixed within a generation, so spec updates never invalidate this index.
    by_ip: Map<IpAddr, Arc<Endpoint>>,
}

impl Endpoints {
    pub fn get(&self, pod: &PodUid) -> Option<&Arc<Endpoint>> {
        self.by_pod.get(pod)
    }

    pub(crate) fn by_ip(&self, ip: IpAddr) -> Option<&Arc<Endpoint>> {
        self.by_ip.get(&ip)
    }

    /// Iterates over all endpoints in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.by_pod.values()
    }

    pub fn len(&self) -> usize {
        self.by_pod.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_pod.is_empty()
    }

    pub(super) fn insert(&mut self, endpoint: &Arc<Endpoint>) {
        let spec = endpoint.spec();
        self.remove(&spec.pod_uid);
        self.by_pod.insert(spec.pod_uid.clone(), Arc::clone(endpoint));
        for ip in spec.ips() {
            self.by_ip.insert(ip, Arc::clone(endpoint));
        }
    }

    pub(super) fn remove(&mut self, pod: &PodUid) {
        let Some(removed) = self.by_pod.remove(pod) else { return };
        for ip in removed.spec().ips() {
            // The address may since have been reassigned to another pod.
            if self.by_ip.get(&ip).is_some_and(|owner| Arc::ptr_eq(owner, &removed)) {
                self.by_ip.remove(&ip);
            }
        }
    }
}
