//! Publishes Kubernetes Services and the node's addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{NodeAddresses, Service, ServiceUpdate};

use super::EndpointTable;
use crate::lock;

/// The published Services.
#[derive(Debug)]
pub(super) struct Services {
    domain: String,
    by_name: BTreeMap<String, Service>,
}

impl EndpointTable {
    /// Adds or replaces Services by name, removes those that are `None`, and publishes the difference.
    ///
    /// The first call must list all Services, because it replaces those that supervisors have from a previous agent.
    pub fn update_services(&self, domain: &str, changes: impl IntoIterator<Item = (String, Option<Service>)>) {
        let mut inner = lock(&self.inner);
        let complete = inner.services.is_none();
        let mut update = ServiceUpdate { domain: domain.to_owned(), complete, ..ServiceUpdate::default() };
        let Services { by_name, .. } =
            inner.services.get_or_insert_with(|| Services { domain: domain.to_owned(), by_name: BTreeMap::new() });

        for (name, service) in changes {
            match service {
                service if by_name.get(&name) == service.as_ref() => {}
                Some(service) => {
                    by_name.insert(name, service.clone());
                    update.upsert.push(service);
                }
                None => {
                    by_name.remove(&name);
                    update.remove.push(name);
                }
            }
        }

        if !complete && update.upsert.is_empty() && update.remove.is_empty() {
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
        ServiceUpdate { domain: self.domain.clone(), complete: true, upsert, remove: Vec::new() }
    }
}
