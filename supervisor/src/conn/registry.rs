//! Registry of open connections for the admin socket. It also lists the few requests that last over a
//! second.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use nova_audit::Direction;
use nova_proto::ids::WorkloadKey;

/// Summary of an open connection or a slow request.
#[derive(Debug, Clone)]
pub struct ConnectionInfo {
    /// ID of the connection's audit record.
    pub decision_id: String,
    /// Direction relative to the workload.
    pub direction: Direction,
    pub workload: WorkloadKey,
    /// The peer's SPIFFE ID or address, or the destination requested by the guest.
    pub peer: String,
    /// Port name or destination. For a request, its method, destination and path.
    pub target: String,
    pub opened_at: Instant,
}

#[derive(Default)]
pub struct ConnectionRegistry {
    connections: Mutex<BTreeMap<u64, ConnectionInfo>>,
    next_id: AtomicU64,
}

impl ConnectionRegistry {
    /// Registers a connection until the returned guard is dropped.
    #[must_use]
    pub fn register(self: &Arc<Self>, info: ConnectionInfo) -> RegistrationGuard {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.lock().insert(id, info);
        RegistrationGuard { registry: Arc::clone(self), id }
    }

    /// Returns all open connections, oldest first.
    pub fn list(&self) -> Vec<ConnectionInfo> {
        self.lock().values().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, ConnectionInfo>> {
        // Poisoning is harmless: every update is a single insert or remove.
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Unregisters a connection on drop.
pub struct RegistrationGuard {
    registry: Arc<ConnectionRegistry>,
    id: u64,
}

impl Drop for RegistrationGuard {
    fn drop(&mut self) {
        self.registry.lock().remove(&self.id);
    }
}
