//! Per-pod table entries, with indexes for constant-time lookup of the owner of an IP or CID.

use std::collections::HashMap;
use std::net::IpAddr;

use nova_model::Backend;
use nova_proto::ids::PodUid;
use nova_proto::phase::PhaseReason;

use super::EntryState;
use crate::control::update::EndpointKey;
use crate::endpoint::EndpointSpec;

#[derive(Debug, Clone)]
pub(super) struct Entry {
    spec: EndpointSpec,
    /// The newer generation to start once this one has terminated.
    next: Option<EndpointSpec>,
    pub(super) state: EntryState,
    pub(super) suspended: bool,
    /// Another generation that was removed before it started. It is reported as drained only after this one terminates,
    /// because until then the pod still holds resources.
    pub(super) removed_successor: Option<EndpointKey>,
    /// The newest version that the source has mentioned, even if it was removed before it started.
    pub(super) latest: Version,
}

/// Epoch and generation. A later epoch is always newer, because the source may restart its generation numbers.
pub(super) type Version = (u64, u64);

impl Entry {
    pub(super) fn spec(&self) -> &EndpointSpec {
        &self.spec
    }

    pub(super) fn next(&self) -> Option<&EndpointSpec> {
        self.next.as_ref()
    }

    pub(super) fn key(&self) -> EndpointKey {
        EndpointKey::from_spec(&self.spec)
    }

    pub(super) fn newest(&self) -> &EndpointSpec {
        self.next.as_ref().unwrap_or(&self.spec)
    }

    fn specs(&self) -> impl Iterator<Item = &EndpointSpec> {
        std::iter::once(&self.spec).chain(&self.next)
    }
}

/// Entries by pod. No two pods hold the same resource, provided that callers check [`Entries::find_conflicting`] before
/// inserting a spec.
#[derive(Default)]
pub(super) struct Entries {
    by_pod: HashMap<PodUid, Entry>,
    ips: HashMap<IpAddr, PodUid>,
    cids: HashMap<u32, PodUid>,
    /// Pods that may have released resources.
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

    /// Returns another pod's spec that holds a resource `spec` needs.
    pub(super) fn find_conflicting(&self, spec: &EndpointSpec) -> Option<&EndpointSpec> {
        let is_other = |pod: &&PodUid| **pod != spec.pod_uid;
        let cid = match &spec.guest.backend {
            Backend::Vsock { cid } => self.cids.get(cid),
            Backend::Hybrid { .. } | Backend::Direct { .. } | Backend::Uds { .. } => None,
        };

        let owners = spec.ips().filter_map(|ip| self.ips.get(&ip)).chain(cid);
        let entries = owners.filter(is_other).filter_map(|pod| self.by_pod.get(pod));
        entries.flat_map(Entry::specs).find(|other| conflict(spec, other).is_some())
    }

    /// Inserts a live entry for `spec`, replacing any existing entry for its pod.
    pub(super) fn insert(&mut self, spec: EndpointSpec, epoch: u64) {
        let pod = spec.pod_uid.clone();
        self.remove(&pod);
        let latest = (epoch, spec.generation);
        let entry =
            Entry { spec, next: None, state: EntryState::Live, suspended: false, removed_successor: None, latest };
        self.index(&entry);
        self.by_pod.insert(pod, entry);
    }

    pub(super) fn update(&mut self, spec: EndpointSpec) {
        let pod = spec.pod_uid.clone();
        self.modify(&pod, |entry| entry.spec = spec);
    }

    /// Sets the generation that succeeds the pod's current one.
    pub(super) fn set_next(&mut self, pod: &PodUid, next: Option<EndpointSpec>) {
        self.modify(pod, |entry| entry.next = next);
    }

    pub(super) fn remove(&mut self, pod: &PodUid) -> Option<Entry> {
        let entry = self.by_pod.remove(pod)?;
        self.unindex(&entry);
        Some(entry)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.by_pod.is_empty() && self.ips.is_empty() && self.cids.is_empty()
    }

    /// Pops a pod that may have released resources.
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
        }
        self.changed.push(entry.spec.pod_uid.clone());
    }
}

/// Returns the conflict, if any, between `spec` and `owner`, another pod's spec. An address or CID belongs to one
/// endpoint. Hybrid sockets cannot conflict, since their paths contain the pod UID.
pub(super) fn conflict(spec: &EndpointSpec, owner: &EndpointSpec) -> Option<(PhaseReason, String)> {
    let held_by = || format!("by {} until it is drained and removed", EndpointKey::from_spec(owner));
    let shared_ip = spec.ips().find(|ip| owner.ips().any(|other| other == *ip));
    if let Some(ip) = shared_ip {
        return Some((PhaseReason::IpInUse, format!("{ip} is held {}", held_by())));
    }

    match (&spec.guest.backend, &owner.guest.backend) {
        (Backend::Vsock { cid }, Backend::Vsock { cid: other }) if cid == other => {
            Some((PhaseReason::CidInUse, format!("CID {cid} is held {}", held_by())))
        }
        _ => None,
    }
}
