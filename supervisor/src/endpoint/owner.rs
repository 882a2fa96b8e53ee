//! Maps an address to its owner, for ingress and egress on every kind of node.

use std::net::IpAddr;
use std::sync::Arc;

use nova_engine::input::OrdinaryPod;
use nova_proto::ids::TenantId;

use super::services::PodKind;
use super::table::EndpointTable;

/// The pod that has an address.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AddressOwner {
    /// An endpoint of this supervisor, or a replica that its endpoint source lists.
    Workload {
        tenant: TenantId,
    },
    /// A workload's pod in a cluster, where each node reports the addresses of its own pods.
    ReportedWorkload {
        tenant: String,
    },
    Ordinary(Arc<OrdinaryPod>),
}

impl AddressOwner {
    pub(crate) fn tenant(&self) -> &str {
        match self {
            Self::Workload { tenant } => tenant.as_str(),
            Self::ReportedWorkload { tenant } => tenant,
            Self::Ordinary(pod) => &pod.namespace,
        }
    }
}

impl EndpointTable {
    /// Looks up `address` among endpoints, replicas and pods. A workload wins, so that no claim can turn off mTLS.
    pub(crate) fn owner_of(&self, address: IpAddr) -> Option<AddressOwner> {
        let address = address.to_canonical();
        if let Some(endpoint) = self.load().by_ip(address) {
            return Some(AddressOwner::Workload { tenant: endpoint.spec().workload.tenant.clone() });
        }
        if let Some(workload) = self.replicas().workload_at(address) {
            return Some(AddressOwner::Workload { tenant: workload.tenant });
        }

        let services = self.services().load();
        let pod = services.pods.at(address)?;
        match &pod.kind {
            PodKind::Workload(_) => Some(AddressOwner::ReportedWorkload { tenant: pod.tenant.clone() }),
            PodKind::Ordinary(ordinary) => Some(AddressOwner::Ordinary(Arc::clone(ordinary))),
        }
    }
}

#[cfg(test)]
mod tests {
    use nova_model::Replicas;

    use super::*;

    fn listing(workload: &str, ips: &[&str]) -> Replicas {
        let ips = ips.iter().map(|ip| ip.parse().unwrap()).collect();
        [(workload.parse().unwrap(), ips)].into()
    }

    fn tenant_at(table: &EndpointTable, address: &str) -> Option<String> {
        table.owner_of(address.parse().unwrap()).map(|owner| owner.tenant().to_owned())
    }

    #[test]
    fn finds_both_families() {
        let table = EndpointTable::default();
        table.replicas().replace(listing("t/a", &["10.0.0.1", "fd00::1"]), Replicas::new());

        for address in ["10.0.0.1", "::ffff:10.0.0.1", "fd00::1"] {
            assert_eq!(tenant_at(&table, address).as_deref(), Some("t"), "{address}");
        }
    }

    #[test]
    fn follows_reused_address() {
        let table = EndpointTable::default();
        let assign = |workload, ips| table.replicas().update(&[], Replicas::new(), listing(workload, ips));

        assign("old/a", &["10.0.0.1"]);
        assign("new/a", &["10.0.0.1"]);
        assign("old/a", &[]);
        assert_eq!(tenant_at(&table, "10.0.0.1").as_deref(), Some("new"));

        assign("new/a", &["10.0.0.2"]);
        assert_eq!(tenant_at(&table, "10.0.0.1"), None);
    }
}
