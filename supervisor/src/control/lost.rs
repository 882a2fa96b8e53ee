//! Notes which guests are gone or back, until the control service takes the notes. There is at most one note per
//! endpoint, and whoever writes one never waits.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use tokio::sync::Notify;

use super::order::EndpointKey;

/// The notes that the service has not taken yet.
#[derive(Default)]
pub(super) struct PresenceChanges {
    /// Whether the guest is there, as it was last told.
    pending: Mutex<HashMap<EndpointKey, bool>>,
    notify: Notify,
}

impl PresenceChanges {
    /// Notes that a guest is gone or back. Any thread may call it; it never waits.
    pub(super) fn record(&self, key: EndpointKey, is_present: bool) {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner).insert(key, is_present);
        self.notify.notify_one();
    }

    /// Resolves when there is something to take. Cancel-safe.
    pub(super) async fn changed(&self) {
        self.notify.notified().await;
    }

    /// All notes since the last time.
    pub(super) fn take(&self) -> HashMap<EndpointKey, bool> {
        std::mem::take(&mut *self.pending.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
