//! Tells each supervisor the addresses of the pods that it does not serve: those of the workload table, and those of
//! this node's other supervisors.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use nova_model::Replicas;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{self as proto, Endpoint, ReplicaUpdate};
use nova_proto::ids::{SpiffeId, WorkloadKey};

use super::{EndpointTable, Inner, Session, SlotKey, is_visible, to_replicas};
use crate::lock;

impl EndpointTable {
    /// Sets the addresses of all rows of the workload table, and publishes the difference as one update.
    pub(crate) fn set_assigned(&self, assigned: Replicas) {
        let mut inner = lock(&self.inner);
        let workloads = assigned.keys().chain(inner.assigned.keys());
        let has_changed = |workload: &&WorkloadKey| assigned.get(workload) != inner.assigned.get(workload);
        let changed = workloads.filter(has_changed).cloned().collect();

        inner.assigned = assigned;
        inner.publish_assigned(&changed, |_| true);

        drop(inner);
        self.notify();
    }
}

impl Inner {
    /// Returns the complete list for a slot's snapshot.
    pub(super) fn all_assigned(&self, key: &SlotKey) -> Vec<proto::Replicas> {
        let mut assigned = self.served_by_others(key);
        for (workload, ips) in &self.assigned {
            assigned.entry(workload.clone()).or_default().extend(ips);
        }
        assigned.iter().map(|(workload, ips)| to_replicas(workload, ips)).collect()
    }

    /// Announces an endpoint that is new, or has another workload, supervisor or address.
    pub(super) fn announce_upsert(&mut self, previous: Option<&Endpoint>, endpoint: &Endpoint) {
        if let Some(previous) = previous {
            let is_same_owner = previous.spiffe_id == endpoint.spiffe_id && previous.isolation == endpoint.isolation;
            if is_same_owner && addresses(previous).eq(addresses(endpoint)) {
                return;
            }
            self.announce(previous);
        }

        self.announce(endpoint);
    }

    /// Sends the current addresses of an endpoint's workload to the supervisors that do not see the endpoint.
    pub(super) fn announce(&mut self, endpoint: &Endpoint) {
        let changed = workload_key(endpoint).into_iter().collect();
        self.publish_assigned(&changed, |key| !is_visible(key, endpoint));
    }

    fn publish_assigned(&mut self, changed: &BTreeSet<WorkloadKey>, is_affected: impl Fn(&SlotKey) -> bool) {
        let recipients = self.sessions.values().filter(|session| session.accepts_replicas && is_affected(&session.key));
        let updates: BTreeMap<_, _> =
            recipients.map(|Session { key, .. }| (key.clone(), self.assigned_update(key, changed))).collect();
        if changed.is_empty() || updates.is_empty() {
            return;
        }

        self.revision += 1;
        self.publish(|session| updates.get(&session.key).cloned().map(Op::Replicas));
    }

    fn assigned_update(&self, key: &SlotKey, changed: &BTreeSet<WorkloadKey>) -> ReplicaUpdate {
        let mut local = self.served_by_others(key);

        let mut update = ReplicaUpdate::default();
        for workload in changed {
            let mut ips = local.remove(workload).unwrap_or_default();
            ips.extend(self.assigned.get(workload).into_iter().flatten());
            update.assigned.push(to_replicas(workload, &ips));
        }
        update
    }

    fn served_by_others(&self, key: &SlotKey) -> Replicas {
        let mut assigned = Replicas::new();
        for endpoint in self.endpoints.values().filter(|endpoint| !is_visible(key, endpoint)) {
            let Some(workload) = workload_key(endpoint) else { continue };
            assigned.entry(workload).or_default().extend(addresses(endpoint));
        }
        assigned
    }
}

fn addresses(endpoint: &Endpoint) -> impl Iterator<Item = IpAddr> {
    let texts = std::iter::once(&endpoint.workload_ip).chain(&endpoint.additional_ips);
    texts.filter_map(|text| text.parse().ok())
}

fn workload_key(endpoint: &Endpoint) -> Option<WorkloadKey> {
    let spiffe_id = SpiffeId::new(endpoint.spiffe_id.as_str()).ok()?;
    let name = endpoint.workload_id.parse().ok()?;
    let tenant = nova_model::tenant_of(&spiffe_id, &name)?;
    Some(WorkloadKey { tenant, name })
}
