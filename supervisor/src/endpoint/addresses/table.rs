//! Publishes the current [`Addresses`] to all threads. Only the endpoint source writes them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use nova_supervisor_config::HostService;
use tokio::sync::Notify;

use super::{Addresses, ClusterDomains};

/// How long a decision waits for the first table. A cluster of 150,000 pods takes a few seconds.
const TABLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The current `Addresses`. Reads take no lock.
#[derive(Default)]
pub struct AddressTable {
    current: ArcSwap<Addresses>,
    changed: Notify,
}

/// The progress of the endpoint source in sending a table.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum TableState {
    /// The source sends none, so only this instance's endpoints are known to be workloads.
    #[default]
    Absent,
    /// The first table is not complete, so any address may be a workload's.
    Awaited,
    Complete,
}

impl AddressTable {
    pub(crate) fn load(&self) -> Guard<Arc<Addresses>> {
        self.current.load()
    }

    pub(crate) fn load_full(&self) -> Arc<Addresses> {
        self.current.load_full()
    }

    pub fn state(&self) -> TableState {
        self.load().state
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.state() == TableState::Awaited
    }

    /// Returns the ready addresses of each `<tenant>/<workload>` whose name the table resolves.
    pub fn replicas(&self) -> BTreeMap<String, Vec<IpAddr>> {
        self.load().pods.all_replicas()
    }

    /// Makes `next` the current table, and returns the previous one.
    pub(crate) fn publish(&self, mut next: Addresses) -> Arc<Addresses> {
        next.version = self.load().version + 1;

        let previous = self.current.swap(Arc::new(next));
        self.changed.notify_waiters();
        previous
    }

    pub(crate) fn set_host_services(&self, services: &[HostService]) {
        self.publish(Addresses { host_services: services.into(), ..Addresses::clone(&self.load()) });
    }

    pub(crate) fn set_domains(&self, ClusterDomains { cluster, node }: ClusterDomains) {
        let suffix = format!(".svc.{cluster}");
        self.publish(Addresses { suffix, search_domains: node, ..Addresses::clone(&self.load()) });
    }

    /// Makes decisions by address wait, unless there is a table already.
    pub(crate) fn expect_table(&self) {
        if self.state() == TableState::Absent {
            self.publish(Addresses { state: TableState::Awaited, ..Addresses::clone(&self.load()) });
        }
    }

    /// Resolves after the next update, even if it is first polled later.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> {
        self.changed.notified()
    }

    /// Resolves once the table is no longer awaited.
    pub(crate) async fn until_known(&self) {
        self.wait_while(|addresses| addresses.state == TableState::Awaited).await;
    }

    /// Waits briefly for the first table. Returns `false` if it is still awaited.
    pub(crate) async fn wait_for_table(&self) -> bool {
        // Boxed, so that the timer takes no room in the future of every connection.
        !self.is_awaited() || Box::pin(tokio::time::timeout(TABLE_TIMEOUT, self.until_known())).await.is_ok()
    }

    /// Waits while `address` could be that of a pod which has started, but which the node agent has yet to list.
    pub(crate) async fn wait_for_pod(&self, address: IpAddr, timeout: Duration) {
        let until_listed = self.wait_while(|addresses| addresses.may_be_new_pod(address));
        let _elapsed = tokio::time::timeout(timeout, until_listed).await;
    }

    async fn wait_while(&self, condition: impl Fn(&Addresses) -> bool) {
        loop {
            let changed = self.changed();
            if !condition(&self.load()) {
                return;
            }
            changed.await;
        }
    }
}
