//! Tracks whether an endpoint's guest has ever connected to this instance.
//!
//! A guest that only reaches the peer instance loses all outbound connectivity when that instance stops.

use std::time::{Duration, Instant};

use tokio::sync::SetOnce;

/// Well above the 2 s interval at which a relay retries each instance that it knows.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(30);

/// The wait for a guest's first connection.
#[derive(Debug)]
pub struct FirstContact {
    since: Instant,
    connected: SetOnce<()>,
}

impl Default for FirstContact {
    fn default() -> Self {
        Self { since: Instant::now(), connected: SetOnce::new() }
    }
}

impl FirstContact {
    pub(crate) fn mark_connected(&self) {
        let _already_connected = self.connected.set(());
    }

    pub(crate) fn has_connected(&self) -> bool {
        self.connected.initialized()
    }

    /// Resolves once the guest has connected.
    pub(crate) async fn wait(&self) {
        self.connected.wait().await;
    }

    /// Returns whether the guest should have connected by `now` but has not.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        !self.has_connected() && now.saturating_duration_since(self.since) > FIRST_CONTACT_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_overdue_until_connected() {
        let contact = FirstContact::default();
        let later = Instant::now() + FIRST_CONTACT_TIMEOUT + FIRST_CONTACT_TIMEOUT;
        assert!(!contact.is_overdue(Instant::now()) && contact.is_overdue(later));
        contact.mark_connected();
        assert!(!contact.is_overdue(later));
    }
}
