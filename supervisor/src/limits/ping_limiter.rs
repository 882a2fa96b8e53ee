//! Limits on an endpoint's pings: a cap on outstanding requests and a rate per rule.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nova_daemon::token_bucket::TokenBucket;

use super::budget::try_increment;
use crate::sync::lock;

/// Maximum outstanding pings per endpoint. Each uses a file descriptor.
pub const MAX_OUTSTANDING_PINGS: usize = 64;
/// Maximum number of per-rule token buckets. Rules from old bundles accumulate, so a full map is cleared, which refills
/// every bucket.
const MAX_TRACKED_RULES: usize = 1024;

/// One endpoint's ping limits, shared by all threads. The lock is taken once per ping and never held across an await.
#[derive(Debug, Default)]
pub(crate) struct PingLimiter {
    outstanding: AtomicUsize,
    rules: Mutex<HashMap<Box<str>, TokenBucket>>,
}

impl PingLimiter {
    /// Acquires a permit for a ping under `rule`, which allows `rate` per second. Returns `None` if either limit is
    /// exceeded.
    pub(crate) fn try_acquire(self: &Arc<Self>, rule: &str, rate: u64) -> Option<PingPermit> {
        if !try_increment(&self.outstanding, MAX_OUTSTANDING_PINGS) {
            return None;
        }

        // Created first so that the count is released if the rate limit denies the ping.
        let permit = PingPermit(Arc::clone(self));
        let mut rules = lock(&self.rules);
        if rules.len() >= MAX_TRACKED_RULES && !rules.contains_key(rule) {
            rules.clear();
        }

        let bucket = rules.entry(rule.into()).or_default();
        bucket.acquire_within(1, rate, Duration::ZERO).map(|_| permit)
    }
}

/// A permit for one outstanding ping, released on drop.
pub struct PingPermit(Arc<PingLimiter>);

impl Drop for PingPermit {
    fn drop(&mut self) {
        self.0.outstanding.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn limits_rate_per_rule() {
        let limiter = Arc::<PingLimiter>::default();
        let start = Instant::now();

        for _ in 0..5 {
            assert!(limiter.try_acquire("slow", 5).is_some());
        }

        // A token is refilled after 200 ms, which a slow test run may reach.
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
        assert!(limiter.rules.lock().unwrap().len() <= MAX_TRACKED_RULES);
    }
}
