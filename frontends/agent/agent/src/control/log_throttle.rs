//! Rate limiting for log messages about rejected requests.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::lock;

/// Minimum time between messages, so that a compromised supervisor cannot fill the disk.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of request characters to log. A request may be megabytes long.
const MAX_LOGGED_CHARS: usize = 200;

/// Rate limiter for one service's rejection messages.
#[derive(Debug, Default)]
pub(crate) struct LogThrottle(Mutex<Option<Instant>>);

impl LogThrottle {
    /// Returns whether a rejection should be logged now.
    pub(crate) fn should_log(&self) -> bool {
        let mut last = lock(&self.0);
        let now = Instant::now();
        let should_log = last.is_none_or(|last| now.duration_since(last) >= LOG_INTERVAL);
        if should_log {
            *last = Some(now);
        }
        should_log
    }
}

/// Truncates request data for logging.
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
        assert!(logged < 10, "{logged} rejections were logged");
        *throttle.0.lock().unwrap() = Instant::now().checked_sub(LOG_INTERVAL);
        assert!(throttle.should_log(), "logs again after the interval");
    }
}
