//! What the table knows of each pod, and who owns what only one endpoint can own: found without a search, however many there are.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use nova_model::Backend;
use nova_proto::ids::{PodUid, WorkloadId};

use super::EntryState;
use super::conflict::conflict;
use crate::control::order::EndpointKey;
use crate::endpoint::EndpointSpec;

#[derive(Debug, Clone)]
pub(super) struct Entry {
    spec: EndpointSpec,
    /// The newer generation that takes its place when its life has ended.
    next: Option<EndpointSpec>,
    pub(super) state: EntryState,
    /// The guest is lost.
    pub(super) suspended: bool,
    /// Another generation that was removed before it began: told as drained when this one has ended, because only then
    /// nothing is held.
    pub(super) removed_successor: Option<EndpointKey>,
    /// The newest one that the source has named, also if it was removed before it began.
    pub(super) latest: Version,
}

/// The epoch in which a source has named a generation, and the generation. One of a later epoch is newer, whatever its number: the source
/// may count anew.
pub(super) type Version = (u64, u64);

impl Entry {
    pub(super) fn spec(&self) -> &EndpointSpec {
        &self.spec
    }

    pub(super) fn next(&self) -> Option<&EndpointSpec> {
        self.next.as_ref()
    }

    pub(super) fn newest(&self) -> &EndpointSpec {
        self.next.as_ref().unwrap_or(&self.spec)
    }

    fn specs(&self) -> impl Iterator<Item = &EndpointSpec> {
        std::iter::once(&self.spec).chain(&self.next)
    }
}

/// The entries by pod. No two pods own the same thing: whoever puts an order here has asked [`Entries::rival`].
#[derive(Default)]
pub(super) struct Entries {
    by_pod: HashMap<PodUid, Entry>,
    ips: HashMap<IpAddr, PodUid>,
    cids: HashMap<u32, PodUid>,
    /// All of one tenant, unless a single pod has the workload in two generations.
    workloads: HashMap<WorkloadId, BTreeSet<PodUid>>,
    /// Pods that may own less than before.
    changed: Vec<PodUid>,
}

impl Entries {
    pub(super) fn get(&self, pod: &PodUid) -> Option<&Entry> {
        self.by_pod.get(pod)
    }

    pub(super) fn get_mut(&mut self, pod: &PodUid) -> Option<&mut Entry> {
        self.by_pod.get_mut(pod)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&PodUid, &Entry)> {
        self.by_pod.iter()
    }

    /// Another pod's order that owns something that `order` asks for.
    pub(super) fn find_conflicting(&self, spec: &EndpointSpec) -> Option<&EndpointSpec> {
        let is_other = |pod: &&PodUid| **pod != spec.pod_uid;
        let cid = match &spec.guest.backend {
            Backend::Vsock { cid } => self.cids.get(cid),
            Backend::Hybrid { .. } | Backend::Uds { .. } => None,
        };
        // One is as good as all: they have the same tenant.
        let replica = self.workloads.get(&spec.workload.id).and_then(|pods| pods.iter().find(is_other));
        let owners = spec.ips().filter_map(|ip| self.ips.get(&ip)).chain(replica).chain(cid);
        let entries = owners.filter(is_other).filter_map(|pod| self.by_pod.get(pod));
        entries.flat_map(Entry::specs).find(|other| conflict(spec, other).is_some())
    }

    /// Begins with an order of this epoch; what the table knew of its pod is gone.
    pub(super) fn insert(&mut self, spec: EndpointSpec, epoch: u64) {
        let pod = spec.pod_uid.clone();
        self.remove(&pod);
        let latest = (epoch, spec.generation);
        let entry = Entry { spec, next: None, state: EntryState::Live, suspended: false, removed_successor: None, latest };
        self.index(&entry);
        self.by_pod.insert(pod, entry);
    }

    /// Changes the order of an entry in place.
    pub(super) fn update(&mut self, spec: EndpointSpec) {
        let pod = spec.pod_uid.clone();
        self.modify(&pod, |entry| entry.spec = spec);
    }

    /// Sets which generation follows on a pod's present one.
    pub(super) fn set_next(&mut self, pod: &PodUid, next: Option<EndpointSpec>) {
        self.modify(pod, |entry| entry.next = next);
    }

    pub(super) fn remove(&mut self, pod: &PodUid) -> Option<Entry> {
        let entry = self.by_pod.remove(pod)?;
        self.unindex(&entry);
        Some(entry)
    }

    /// Whether nobody is here and nobody owns anything.
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.by_pod.is_empty() && self.ips.is_empty() && self.cids.is_empty() && self.workloads.is_empty()
    }

    /// A pod that may own less than when this was last asked.
    pub(super) fn take_changed(&mut self) -> Option<PodUid> {
        self.changed.pop()
    }

    fn modify(&mut self, pod: &PodUid, change: impl FnOnce(&mut Entry)) {
        let Some(mut entry) = self.remove(pod) else { return };
        change(&mut entry);
        self.index(&entry);
        self.by_pod.insert(pod.clone(), entry);
    }

    fn index(&mut self, entry: &Entry) {
        for spec in entry.specs() {
            let pod = &spec.pod_uid;
            self.ips.extend(spec.ips().map(|ip| (ip, pod.clone())));
            if let Backend::Vsock { cid } = spec.guest.backend {
                self.cids.insert(cid, pod.clone());
            }
            self.workloads.entry(spec.workload.id.clone()).or_default().insert(pod.clone());
        }
    }

    fn unindex(&mut self, entry: &Entry) {
        for spec in entry.specs() {
            for ip in spec.ips() {
                self.ips.remove(&ip);
            }
            if let Backend::Vsock { cid } = spec.guest.backend {
                self.cids.remove(&cid);
            }
            if let Some(pods) = self.workloads.get_mut(&spec.workload.id) {
                pods.remove(&spec.pod_uid);
                if pods.is_empty() {
                    self.workloads.remove(&spec.workload.id);
                }
            }
        }
        self.changed.push(entry.spec.pod_uid.clone());
    }
}
