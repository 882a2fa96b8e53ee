//! Publishes the cluster's Services and pods, and the node's addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{NodeAddresses, Pod, Service, ServiceUpdate};

use super::EndpointTable;
use crate::lock;

/// The published Services.
#[derive(Debug, Default)]
pub(super) struct Services {
    domains: ClusterDomains,
    by_name: BTreeMap<String, Service>,
    pods: BTreeMap<String, Pod>,
}

/// The domains in the search list of a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterDomains {
    /// The cluster domain, such as `cluster.local`.
    pub cluster: String,
    /// The node's own search domains.
    pub node: Vec<String>,
}

/// Changed Services by name, and changed pods by UID. `None` removes one.
#[derive(Debug, Default, PartialEq)]
pub struct ServiceChanges {
    /// The Services.
    pub services: BTreeMap<String, Option<Service>>,
    /// The pods of all nodes.
    pub pods: BTreeMap<String, Option<Pod>>,
}

impl EndpointTable {
    /// Applies `changes`, and publishes the difference.
    ///
    /// The first call must list all Services, because it replaces those that supervisors have from a previous agent.
    pub fn update_services(&self, domains: &ClusterDomains, changes: ServiceChanges) {
        let mut inner = lock(&self.inner);
        let complete = inner.services.is_none();
        let unchanged = domains.to_update();
        let current = inner.services.get_or_insert_with(|| Services { domains: domains.clone(), ..Default::default() });

        let mut update = ServiceUpdate { complete, ..unchanged.clone() };
        apply(&mut current.by_name, changes.services, &mut update.upsert, &mut update.remove);
        apply(&mut current.pods, changes.pods, &mut update.upsert_pods, &mut update.remove_pods);
        if update == unchanged {
            return;
        }

        inner.revision += 1;
        inner.publish(|session| session.accepts_services.then(|| Op::Services(update.clone())));
        drop(inner);
        self.notify();
    }

    /// Returns whether a supervisor that connects now receives the Services.
    pub fn has_services(&self) -> bool {
        lock(&self.inner).services.is_some()
    }

    /// Sets the addresses that the supervisors' SSRF guard treats as local.
    pub fn set_node_addresses(&self, addresses: &BTreeSet<IpAddr>) {
        let addresses = NodeAddresses { addresses: addresses.iter().map(ToString::to_string).collect() };
        let mut inner = lock(&self.inner);
        if inner.node_addresses.as_ref() == Some(&addresses) {
            return;
        }

        inner.node_addresses = Some(addresses.clone());
        inner.revision += 1;
        inner.publish(|session| session.accepts_services.then(|| Op::NodeAddresses(addresses.clone())));
        drop(inner);
        self.notify();
    }
}

impl Services {
    pub(super) fn to_update(&self) -> ServiceUpdate {
        let upsert = self.by_name.values().cloned().collect();
        let upsert_pods = self.pods.values().cloned().collect();
        ServiceUpdate { complete: true, upsert, upsert_pods, ..self.domains.to_update() }
    }
}

impl ClusterDomains {
    /// Returns an update that changes no Service.
    fn to_update(&self) -> ServiceUpdate {
        ServiceUpdate { domain: self.cluster.clone(), search_domains: self.node.clone(), ..ServiceUpdate::default() }
    }
}

/// Applies `changes` to `current`, and lists those that make a difference.
fn apply<T: Clone + PartialEq>(
    current: &mut BTreeMap<String, T>,
    changes: BTreeMap<String, Option<T>>,
    upserted: &mut Vec<T>,
    removed: &mut Vec<String>,
) {
    for (key, value) in changes {
        match value {
            value if current.get(&key) == value.as_ref() => {}
            Some(value) => {
                current.insert(key, value.clone());
                upserted.push(value);
            }
            None => {
                current.remove(&key);
                removed.push(key);
            }
        }
    }
}
