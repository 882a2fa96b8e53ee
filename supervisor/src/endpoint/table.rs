//! The endpoint table, keyed by pod UID. Only the control service writes to it.

use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use nova_proto::ids::PodUid;
use tokio::sync::watch;

use super::Endpoint;
use super::addresses::AddressTable;
use super::rejections::EndpointRejections;
use super::snapshot::Endpoints;
use crate::limits::budget::ConnectionBudget;

/// The current endpoints and the state they share.
pub struct EndpointTable {
    current: ArcSwap<Endpoints>,
    budget: Arc<ConnectionBudget>,
    rejections: EndpointRejections,
    addresses: AddressTable,
    node_addresses: ArcSwap<Vec<IpAddr>>,
    is_synced: watch::Sender<bool>,
}

impl Default for EndpointTable {
    fn default() -> Self {
        Self::with_budget(ConnectionBudget::unlimited())
    }
}

impl EndpointTable {
    /// Creates an empty table whose endpoints share `budget`.
    pub(crate) fn with_budget(budget: Arc<ConnectionBudget>) -> Self {
        Self {
            current: ArcSwap::default(),
            budget,
            rejections: EndpointRejections::default(),
            addresses: AddressTable::default(),
            node_addresses: ArcSwap::default(),
            is_synced: watch::Sender::default(),
        }
    }

    pub fn budget(&self) -> &Arc<ConnectionBudget> {
        &self.budget
    }

    pub fn rejections(&self) -> &EndpointRejections {
        &self.rejections
    }

    pub fn addresses(&self) -> &AddressTable {
        &self.addresses
    }

    /// Returns whether the node agent lists `address` as the node's own, in another network namespace.
    pub(crate) fn is_node_address(&self, address: IpAddr) -> bool {
        self.node_addresses.load().contains(&address)
    }

    pub(crate) fn set_node_addresses(&self, addresses: Vec<IpAddr>) {
        self.node_addresses.store(Arc::new(addresses));
    }

    /// Marks the table as containing a complete snapshot from the source.
    pub(crate) fn mark_synced(&self) {
        self.is_synced.send_replace(true);
    }

    /// Resolves once the table has received its first complete snapshot.
    pub(crate) async fn until_synced(&self) {
        // The sender lives as long as this table.
        let _ = self.is_synced.subscribe().wait_for(|is_synced| *is_synced).await;
    }

    pub fn load(&self) -> Arc<Endpoints> {
        self.current.load_full()
    }

    /// Like [`Self::load`], but avoids the shared reference count. Use this on the request path.
    pub(crate) fn peek(&self) -> Guard<Arc<Endpoints>> {
        self.current.load()
    }

    /// Adds an endpoint, replacing any with the same pod UID.
    pub fn insert(&self, endpoint: &Arc<Endpoint>) {
        self.insert_all([endpoint]);
    }

    /// Adds or replaces several endpoints in one atomic update.
    pub(crate) fn insert_all<'a>(&self, endpoints: impl IntoIterator<Item = &'a Arc<Endpoint>> + Clone) {
        self.current.rcu(|current| {
            let mut next = Endpoints::clone(current);
            for endpoint in endpoints.clone() {
                next.insert(endpoint);
            }

            next
        });
    }

    pub fn remove(&self, pod: &PodUid) {
        self.current.rcu(|current| {
            let mut next = Endpoints::clone(current);
            next.remove(pod);
            next
        });
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use nova_model::{Backend, Guest, HealthPlan, Limits, State, Workload};
    use nova_proto::ids::{BootToken, SpiffeId, TenantId, WorkloadId};

    use super::*;
    use crate::endpoint::EndpointSpec;

    /// Returns the spec of pod `a` at 10.0.0.1, for tests that need just one endpoint.
    pub(crate) fn spec() -> EndpointSpec {
        Arc::unwrap_or_clone(endpoint("a", "10.0.0.1", 3).spec())
    }

    pub(crate) fn endpoint(pod: &str, ip: &str, cid: u32) -> Arc<Endpoint> {
        Endpoint::new(EndpointSpec {
            workload: Workload {
                id: WorkloadId::new("x").unwrap(),
                tenant: TenantId::new("t").unwrap(),
                labels: Default::default(),
                spiffe_id: SpiffeId::new("spiffe://dev.invalid/t/t/w/x").unwrap(),
                ports: Vec::new(),
            },
            pod_uid: PodUid::new(pod).unwrap(),
            generation: 1,
            ip: ip.parse().unwrap(),
            other_ip: None,
            guest: Guest { backend: Backend::Vsock { cid }, boot_token: BootToken([0; 16]) },
            state: State::Ready,
            health: HealthPlan::default(),
            dependencies: Vec::new(),
            credentials: Default::default(),
            drain_timeout: Duration::from_secs(10),
            limits: Limits::default(),
            image_digest: None,
            delivery: None,
            is_terminating: false,
            probes: Vec::new(),
        })
    }

    #[test]
    fn removes_endpoint_from_all_indexes() {
        let table = EndpointTable::default();
        let a = endpoint("a", "10.0.0.1", 3);
        table.insert(&a);
        table.remove(&a.spec().pod_uid);
        let current = table.load();
        assert!(current.by_ip("10.0.0.1".parse().unwrap()).is_none());
        assert!(current.is_empty());
    }

    #[test]
    fn indexes_both_addresses() {
        let table = EndpointTable::default();
        let spec = endpoint("a", "10.0.0.1", 3).spec();
        let other = "fd00::1".parse().unwrap();
        let dual_stack = Endpoint::new(EndpointSpec { other_ip: Some(other), ..EndpointSpec::clone(&spec) });
        table.insert(&dual_stack);
        assert!(table.load().by_ip(spec.ip).is_some() && table.load().by_ip(other).is_some());

        table.remove(&spec.pod_uid);
        assert!(table.load().by_ip(spec.ip).is_none() && table.load().by_ip(other).is_none());
    }

    #[test]
    fn keeps_reassigned_address_on_removal() {
        let table = EndpointTable::default();
        let old = endpoint("a", "10.0.0.1", 3);
        let new = endpoint("b", "10.0.0.1", 4);
        table.insert(&old);
        table.insert(&new);
        table.remove(&old.spec().pod_uid);
        let current = table.load();
        let owner = current.by_ip("10.0.0.1".parse().unwrap()).unwrap();
        assert!(Arc::ptr_eq(owner, &new));
    }

    #[test]
    fn replaces_old_generation_in_ip_index() {
        let table = EndpointTable::default();
        table.insert(&endpoint("a", "10.0.0.1", 3));
        let next = endpoint("a", "10.0.0.2", 3);
        table.insert(&next);
        let current = table.load();
        assert_eq!(current.len(), 1);
        assert!(current.by_ip("10.0.0.1".parse().unwrap()).is_none());
        assert!(current.by_ip(next.spec().ip).is_some_and(|found| Arc::ptr_eq(found, &next)));
    }
}
