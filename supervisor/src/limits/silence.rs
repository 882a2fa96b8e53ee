//! Whether the guest of an endpoint has ever called this instance. One that only the other instance hears loses all its calls with that.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A relay looks for each instance that it knows every two seconds at the latest.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(30);

/// The time until the first call.
#[derive(Debug)]
pub struct FirstContact {
    since: Instant,
    has_connected: AtomicBool,
}

impl Default for FirstContact {
    fn default() -> Self {
        Self { since: Instant::now(), has_connected: AtomicBool::new(false) }
    }
}

impl FirstContact {
    /// The guest has called.
    pub fn mark_connected(&self) {
        self.has_connected.store(true, Ordering::Relaxed);
    }

    /// Whether the guest has called.
    #[must_use]
    pub fn has_connected(&self) -> bool {
        self.has_connected.load(Ordering::Relaxed)
    }

    /// Whether it lasts longer at `now` than a guest needs that knows this instance.
    #[must_use]
    pub fn is_overdue(&self, now: Instant) -> bool {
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
