//! Delivers guest presence changes to the control service. Only the latest change per endpoint is kept, so senders
//! never wait.

use std::collections::HashMap;
use std::sync::Mutex;

use tokio::sync::Notify;

use super::update::EndpointKey;
use crate::sync::lock;

/// Presence changes that the service has not processed yet.
#[derive(Default)]
pub(super) struct PresenceChanges {
    /// Whether each guest was last reported present.
    pending: Mutex<HashMap<EndpointKey, bool>>,
    notify: Notify,
}

impl PresenceChanges {
    /// Records that a guest was lost or has returned. Callable from any thread without waiting.
    pub(super) fn record(&self, key: EndpointKey, is_present: bool) {
        lock(&self.pending).insert(key, is_present);
        self.notify.notify_one();
    }

    /// Resolves when a change is pending. Cancel-safe.
    pub(super) async fn changed(&self) {
        self.notify.notified().await;
    }

    pub(super) fn take(&self) -> HashMap<EndpointKey, bool> {
        std::mem::take(&mut *lock(&self.pending))
    }
}
