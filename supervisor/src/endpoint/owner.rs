//! Maps an address to its owner, for ingress and egress on every kind of node.

use std::net::IpAddr;
use std::sync::Arc;

use nova_engine::input::OrdinaryPod;

use super::addresses::PodKind;
use super::table::EndpointTable;

/// The pod that has an address.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AddressOwner {
    /// An endpoint of this supervisor, or a pod that its endpoint source lists.
    Workload {
        tenant: String,
    },
    /// A workload's pod in a cluster, where each node reports the addresses of its own pods.
    ReportedWorkload {
        tenant: String,
    },
    /// Some workload, because the address is in a delegated subnet.
    UnlistedWorkload,
    Ordinary(Arc<OrdinaryPod>),
}

impl AddressOwner {
    pub(crate) fn tenant(&self) -> Option<&str> {
        match self {
            Self::Workload { tenant } | Self::ReportedWorkload { tenant } => Some(tenant),
            Self::UnlistedWorkload => None,
            Self::Ordinary(pod) => Some(&pod.namespace),
        }
    }
}

impl EndpointTable {
    /// Looks up `address` among endpoints, pods and subnets. A workload wins, so that no claim can turn off mTLS.
    pub(crate) fn owner_of(&self, address: IpAddr) -> Option<AddressOwner> {
        let address = address.to_canonical();
        if let Some(endpoint) = self.peek().by_ip(address) {
            return Some(AddressOwner::Workload { tenant: endpoint.spec().workload.tenant.to_string() });
        }

        let addresses = self.addresses().load();
        let is_delegated = addresses.subnets.contains(address);
        let Some(pod) = addresses.pods.at(address) else {
            return is_delegated.then_some(AddressOwner::UnlistedWorkload);
        };

        let is_reported = addresses.domain().is_some() && !is_delegated;
        Some(match &pod.kind {
            PodKind::Workload(_) if is_reported => AddressOwner::ReportedWorkload { tenant: pod.tenant.clone() },
            PodKind::Workload(_) => AddressOwner::Workload { tenant: pod.tenant.clone() },
            PodKind::Ordinary(_) if is_delegated => AddressOwner::UnlistedWorkload,
            PodKind::Ordinary(ordinary) => AddressOwner::Ordinary(Arc::clone(ordinary)),
        })
    }
}

#[cfg(test)]
mod tests {
    use nova_model::PodAddresses;

    use super::*;
    use crate::endpoint::addresses::{AddressChanges, Pod};

    fn list(table: &EndpointTable, workload: &str, ips: &[&str]) {
        let ips = ips.iter().map(|ip| ip.parse().unwrap()).collect();
        let listed = PodAddresses { workload: workload.parse().unwrap(), ips, is_ready: None };
        let changed_pods = Vec::from_iter(Pod::from_listed(workload, &listed));

        let next = table.addresses().load().changed_by(AddressChanges { changed_pods, ..AddressChanges::default() });
        table.addresses().publish(next);
    }

    fn tenant_at(table: &EndpointTable, address: &str) -> Option<String> {
        table.owner_of(address.parse().unwrap())?.tenant().map(str::to_owned)
    }

    #[test]
    fn finds_both_families() {
        let table = EndpointTable::default();
        list(&table, "t/a", &["10.0.0.1", "fd00::1"]);

        for address in ["10.0.0.1", "::ffff:10.0.0.1", "fd00::1"] {
            assert_eq!(tenant_at(&table, address).as_deref(), Some("t"), "{address}");
        }
    }

    #[test]
    fn follows_reused_address() {
        let table = EndpointTable::default();
        list(&table, "old/a", &["10.0.0.1"]);
        list(&table, "new/a", &["10.0.0.1"]);

        // The previous pod stops being ready after its address has been assigned again.
        list(&table, "old/a", &["10.0.0.1"]);
        assert_eq!(tenant_at(&table, "10.0.0.1").as_deref(), Some("new"));

        list(&table, "old/a", &[]);
        assert_eq!(tenant_at(&table, "10.0.0.1").as_deref(), Some("new"));

        list(&table, "new/a", &["10.0.0.2"]);
        assert_eq!(tenant_at(&table, "10.0.0.1"), None);
    }
}
