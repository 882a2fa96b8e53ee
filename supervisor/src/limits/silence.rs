//! Whether the guest of an endpoint has ever called this instance. One that only the other instance hears loses all its calls with that.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A relay looks for each instance that it knows every two seconds at the latest.
const LONG: Duration = Duration::from_secs(30);

/// The time until the first call.
#[derive(Debug)]
pub struct Silence {
    since: Instant,
    is_over: AtomicBool,
}

impl Default for Silence {
    fn default() -> Self {
        Self { since: Instant::now(), is_over: AtomicBool::new(false) }
    }
}

impl Silence {
    /// The guest has called.
    pub fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Whether the guest has called.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    /// Whether it lasts longer at `now` than a guest needs that knows this instance.
    #[must_use]
    pub fn is_long(&self, now: Instant) -> bool {
        !self.is_over() && now.saturating_duration_since(self.since) > LONG
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_is_silent_when_it_has_not_called_for_long() {
        let silence = Silence::default();
        let later = Instant::now() + LONG + LONG;
        assert!(!silence.is_long(Instant::now()) && silence.is_long(later));
        silence.end();
        assert!(!silence.is_long(later));
    }
}
