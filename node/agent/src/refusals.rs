//! How often the log tells of refused calls.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Time between two lines: a supervisor that somebody has taken over may ask without end, and must not fill the disk.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Longest part of what was asked for in a line, in characters: it may be megabytes.
const MAX_LOGGED_CHARS: usize = 200;

/// The refused calls of one service.
#[derive(Debug, Default)]
pub(crate) struct LogThrottle(Mutex<Option<Instant>>);

impl LogThrottle {
    /// Whether the log tells of one that is refused now.
    pub(crate) fn should_log(&self) -> bool {
        let (mut last, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        let should_log = last.is_none_or(|last| now.duration_since(last) >= LOG_INTERVAL);
        if should_log {
            *last = Some(now);
        }
        should_log
    }
}

/// The beginning of what was asked for.
pub(crate) fn truncate_for_log(text: &str) -> String {
    text.chars().take(MAX_LOGGED_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_once_per_interval() {
        let throttle = LogThrottle::default();
        assert!(throttle.should_log());
        let logged = (0..1000).filter(|_| throttle.should_log()).count();
        assert!(logged < 10, "{logged} of them were told");
        *throttle.0.lock().expect("no panic") = Instant::now().checked_sub(LOG_INTERVAL);
        assert!(throttle.should_log(), "after a pause");
    }
}
