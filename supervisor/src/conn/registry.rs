//! Which connections are open, for the operator. Touched when a connection starts and ends, never per request.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use nova_engine::input::Direction;

/// What the operator sees of an open connection.
#[derive(Debug, Clone)]
pub struct ConnectionInfo {
    /// Id of the connection's audit record.
    pub decision_id: String,
    /// Seen from the workload.
    pub direction: Direction,
    /// The endpoint's workload.
    pub workload: String,
    /// The other side: SPIFFE ID, address, or what the guest asked for.
    pub peer: String,
    /// Port name or destination.
    pub target: String,
    /// When it started.
    pub opened_at: Instant,
}

/// All open connections.
#[derive(Default)]
pub struct ConnectionRegistry {
    connections: Mutex<HashMap<u64, ConnectionInfo>>,
    next_id: std::sync::atomic::AtomicU64,
}

impl ConnectionRegistry {
    /// Adds a connection; it is removed when the guard is dropped.
    #[must_use]
    pub fn register(self: &Arc<Self>, info: ConnectionInfo) -> RegistrationGuard {
        let id = self.next_id.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        self.lock().insert(id, info);
        RegistrationGuard { registry: Arc::clone(self), id }
    }

    /// All open connections, oldest first.
    #[must_use]
    pub fn list(&self) -> Vec<ConnectionInfo> {
        let mut all: Vec<_> = self.lock().iter().map(|(id, info)| (*id, info.clone())).collect();
        all.sort_by_key(|(id, _)| *id);
        all.into_iter().map(|(_, info)| info).collect()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<u64, ConnectionInfo>> {
        // A panic while holding the lock leaves the map whole: insert and remove are single calls.
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps a connection listed.
pub struct RegistrationGuard {
    registry: Arc<ConnectionRegistry>,
    id: u64,
}

impl Drop for RegistrationGuard {
    fn drop(&mut self) {
        self.registry.lock().remove(&self.id);
    }
}
