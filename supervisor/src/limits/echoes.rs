//! How many pings of an endpoint are on their way, and how many each rule still allows in this second.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use nova_daemon::bucket::TokenBucket;

/// Most pings of one endpoint that wait for an answer at a time. Each has a descriptor of its own.
pub const MAX_OUTSTANDING_PINGS: usize = 64;
/// Rules whose rate is remembered. Old bundles leave theirs; when the map is full, all start with a full second.
const MAX_TRACKED_RULES: usize = 1024;

/// One endpoint's pings, shared by all threads. The lock is taken once per ping, and never held over an await.
#[derive(Debug, Default)]
pub(crate) struct PingLimiter {
    outstanding: AtomicUsize,
    rules: Mutex<HashMap<Box<str>, TokenBucket>>,
}

impl PingLimiter {
    /// A place for a ping that `rule` allows `rate` times a second. None: there are too many, or they come too fast.
    pub(crate) fn try_acquire(self: &Arc<Self>, rule: &str, rate: u64) -> Option<PingPermit> {
        let increment = |outstanding: usize| (outstanding < MAX_OUTSTANDING_PINGS).then_some(outstanding + 1);
        self.outstanding.fetch_update(Ordering::Relaxed, Ordering::Relaxed, increment).ok()?;
        // Given back when dropped, so also when the rule's rate refuses the ping.
        let permit = PingPermit { limiter: Arc::clone(self) };
        let mut rules = self.rules.lock().unwrap_or_else(PoisonError::into_inner);
        if rules.len() >= MAX_TRACKED_RULES && !rules.contains_key(rule) {
            rules.clear();
        }
        let bucket = rules.entry(rule.into()).or_default();
        bucket.acquire_within(1, rate, Duration::ZERO).map(|_| permit)
    }
}

/// A ping's place; given back when dropped.
pub struct PingPermit {
    limiter: Arc<PingLimiter>,
}

impl Drop for PingPermit {
    fn drop(&mut self) {
        self.limiter.outstanding.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn limits_rate_per_rule() {
        let (limiter, start) = (Arc::<PingLimiter>::default(), Instant::now());
        for _ in 0..5 {
            assert!(limiter.try_acquire("slow", 5).is_some());
        }
        // There is room for one more after a fifth of a second.
        assert!(limiter.try_acquire("slow", 5).is_none() || start.elapsed() >= Duration::from_millis(200));
        assert!(limiter.try_acquire("other", 5).is_some());
        assert_eq!(limiter.outstanding.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn caps_outstanding_pings() {
        let limiter = Arc::<PingLimiter>::default();
        let permits: Vec<_> = std::iter::from_fn(|| limiter.try_acquire("fast", 1000)).collect();
        assert_eq!(permits.len(), MAX_OUTSTANDING_PINGS);
        drop(permits);
        assert!(limiter.try_acquire("fast", 1000).is_some());
    }

    #[test]
    fn bounds_tracked_rules() {
        let limiter = Arc::<PingLimiter>::default();
        for rule in 0..3 * MAX_TRACKED_RULES {
            assert!(limiter.try_acquire(&rule.to_string(), 1).is_some());
        }
        assert!(limiter.rules.lock().expect("no panic").len() <= MAX_TRACKED_RULES);
    }
}
