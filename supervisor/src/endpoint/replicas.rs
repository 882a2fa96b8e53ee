//! The ready addresses of workloads on all nodes, as listed by the endpoint source. Only the control plane writes them.
//!
//! The addresses are hints. A dial still applies the SSRF guard and requires the callee's SPIFFE ID.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use nova_model::Replicas;
use nova_proto::ids::WorkloadKey;

use super::shards::ShardedMap;

/// The ready addresses of each listed workload. Reads take no lock, and an update copies only the shards it changes.
#[derive(Default)]
pub struct ReplicaTable(ArcSwap<Snapshot>);

#[derive(Default, Clone)]
struct Snapshot {
    by_workload: ShardedMap<WorkloadKey, Arc<[IpAddr]>>,
    version: u64,
}

impl ReplicaTable {
    /// Returns the addresses of a workload, which are empty if no replica is ready, or `None` if it is not listed.
    pub fn get(&self, workload: &WorkloadKey) -> Option<Arc<[IpAddr]>> {
        self.0.load().by_workload.get(workload).cloned()
    }

    /// Returns a number that increases with every update.
    pub fn version(&self) -> u64 {
        self.0.load().version
    }

    /// Returns a copy of the whole table.
    pub fn list(&self) -> BTreeMap<WorkloadKey, Arc<[IpAddr]>> {
        self.0.load().by_workload.iter().map(|(workload, ips)| (workload.clone(), Arc::clone(ips))).collect()
    }

    /// Replaces the whole table.
    pub(crate) fn replace(&self, replicas: Replicas) {
        self.store(Snapshot { by_workload: ShardedMap::default(), version: self.version() }, replicas);
    }

    /// Removes some workloads, and then adds or replaces others, in one atomic update.
    pub(crate) fn update(&self, removed: &[WorkloadKey], changed: Replicas) {
        let mut next = Snapshot::clone(&self.0.load());
        for workload in removed {
            next.by_workload.remove(workload);
        }
        self.store(next, changed);
    }

    fn store(&self, mut next: Snapshot, changed: Replicas) {
        for (workload, ips) in changed {
            next.by_workload.insert(workload, ips.into_iter().collect());
        }
        next.version += 1;
        self.0.store(Arc::new(next));
    }
}
