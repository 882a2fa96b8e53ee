//! The addresses of workloads on all nodes, as listed by the endpoint source. Only the control plane writes them.
//!
//! The ready addresses are hints. A dial still applies the SSRF guard and requires the callee's SPIFFE ID.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use nova_model::Replicas;
use nova_proto::ids::WorkloadKey;

use super::shards::ShardedMap;

/// The addresses of each listed workload. Reads take no lock, and an update copies only the shards it changes.
#[derive(Default)]
pub struct ReplicaTable(ArcSwap<Snapshot>);

#[derive(Default, Clone)]
struct Snapshot {
    ready: AddressMap,
    /// The addresses of pods in any state.
    assigned: AddressMap,
    version: u64,
}

/// Maps workloads to their addresses, and back.
#[derive(Default, Clone)]
struct AddressMap {
    by_workload: ShardedMap<WorkloadKey, Arc<[IpAddr]>>,
    /// Oldest first. An address can be assigned again before its previous workload is updated.
    by_ip: ShardedMap<IpAddr, Vec<WorkloadKey>>,
}

impl ReplicaTable {
    /// Returns the addresses of a workload, which are empty if no replica is ready, or `None` if it is not listed.
    pub fn get(&self, workload: &WorkloadKey) -> Option<Arc<[IpAddr]>> {
        self.0.load().ready.by_workload.get(workload).cloned()
    }

    /// Returns a number that increases with every update.
    pub fn version(&self) -> u64 {
        self.0.load().version
    }

    /// Returns a copy of the whole table.
    pub fn list(&self) -> BTreeMap<WorkloadKey, Arc<[IpAddr]>> {
        self.0.load().ready.by_workload.iter().map(|(workload, ips)| (workload.clone(), Arc::clone(ips))).collect()
    }

    /// Returns the workload that has `address`, whether or not that replica is ready.
    pub(super) fn workload_at(&self, address: IpAddr) -> Option<WorkloadKey> {
        let current = self.0.load();
        let claims = current.ready.by_ip.get(&address).or_else(|| current.assigned.by_ip.get(&address))?;
        claims.last().cloned()
    }

    /// Replaces the whole table.
    pub(crate) fn replace(&self, ready: Replicas, assigned: Replicas) {
        self.store(Snapshot { version: self.version(), ..Snapshot::default() }, ready, assigned);
    }

    /// Removes the ready addresses of some workloads, and then adds or replaces others, in one atomic update.
    pub(crate) fn update(&self, removed: &[WorkloadKey], ready: Replicas, assigned: Replicas) {
        let mut next = Snapshot::clone(&self.0.load());
        for workload in removed {
            next.ready.remove(workload);
        }
        self.store(next, ready, assigned);
    }

    fn store(&self, mut next: Snapshot, ready: Replicas, assigned: Replicas) {
        for (workload, ips) in ready {
            next.ready.insert(workload, ips.into_iter().collect());
        }

        for (workload, ips) in assigned {
            if ips.is_empty() {
                next.assigned.remove(&workload);
            } else {
                next.assigned.insert(workload, ips.into_iter().collect());
            }
        }

        next.version += 1;
        self.0.store(Arc::new(next));
    }
}

impl AddressMap {
    fn insert(&mut self, workload: WorkloadKey, ips: Arc<[IpAddr]>) {
        self.remove(&workload);

        for ip in ips.iter() {
            let mut claims = self.by_ip.remove(ip).unwrap_or_default();
            claims.push(workload.clone());
            self.by_ip.insert(*ip, claims);
        }
        self.by_workload.insert(workload, ips);
    }

    fn remove(&mut self, workload: &WorkloadKey) {
        let Some(ips) = self.by_workload.remove(workload) else { return };
        for ip in ips.iter() {
            let mut claims = self.by_ip.remove(ip).unwrap_or_default();
            claims.retain(|other| other != workload);
            if !claims.is_empty() {
                self.by_ip.insert(*ip, claims);
            }
        }
    }
}
