//! A token bucket that all threads share without a lock: one atomic number, moved once per take.
//!
//! The number is the time at which the bucket will be full again. Each take moves that time on by its cost, and returns
//! how long to wait until the bucket would have held the amount. So takers queue in the order of their takes, and
//! nobody is refused. A full bucket holds what its rate gives in one second, unless it is made to hold more.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const NANOS_PER_SEC: u64 = 1_000_000_000;

/// A bucket. Its rate comes with each take, so that it may change at any time.
#[derive(Debug)]
pub struct TokenBucket {
    origin: Instant,
    full_at: AtomicU64,
    /// Size of the bucket, as the nanoseconds in which its rate fills it.
    capacity_nanos: u64,
}

impl Default for TokenBucket {
    fn default() -> Self {
        Self::with_window(Duration::from_nanos(NANOS_PER_SEC))
    }
}

impl TokenBucket {
    /// A bucket that holds what its rate gives in `time`.
    #[must_use]
    pub fn with_window(window: Duration) -> Self {
        Self { origin: Instant::now(), full_at: AtomicU64::new(0), capacity_nanos: nanos(window) }
    }

    /// How long the rate needs to fill the bucket again; longer than its size if more was taken than it held.
    #[must_use]
    pub fn time_to_refill(&self) -> Duration {
        Duration::from_nanos(self.full_at.load(Ordering::Relaxed).saturating_sub(self.now()))
    }

    /// Takes `amount` at `rate` a second and says how long to wait before it may be used.
    pub fn acquire(&self, amount: u64, rate: u64) -> Duration {
        self.acquire_at(self.now(), amount, rate, u64::MAX).unwrap_or_default()
    }

    /// As [`Bucket::take`], unless the wait would be longer than `longest`: then nothing is taken.
    #[must_use]
    pub fn acquire_within(&self, amount: u64, rate: u64, max_wait: Duration) -> Option<Duration> {
        self.acquire_at(self.now(), amount, rate, nanos(max_wait))
    }

    /// Gives back an amount that was taken and is not used.
    pub fn release(&self, amount: u64, rate: u64) {
        let cost = cost(amount, rate);
        // Never fails, since the closure always gives a value. A time in the past counts as now at the next take.
        let _ = self
            .full_at
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |full_at| Some(full_at.saturating_sub(cost)));
    }

    fn acquire_at(&self, now: u64, amount: u64, rate: u64, max_wait: u64) -> Option<Duration> {
        let cost = cost(amount, rate);
        let mut full_at = self.full_at.load(Ordering::Relaxed);
        loop {
            let next = full_at.max(now).saturating_add(cost);
            let wait = next.saturating_sub(self.capacity_nanos).saturating_sub(now);
            if wait > max_wait {
                return None;
            }
            match self.full_at.compare_exchange_weak(full_at, next, Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => return Some(Duration::from_nanos(wait)),
                Err(current) => full_at = current,
            }
        }
    }

    fn now(&self) -> u64 {
        nanos(self.origin.elapsed())
    }
}

fn cost(amount: u64, rate: u64) -> u64 {
    let cost = u128::from(amount) * u128::from(NANOS_PER_SEC) / u128::from(rate.max(1));
    u64::try_from(cost).unwrap_or(u64::MAX)
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_WAIT: Duration = Duration::ZERO;

    fn acquire(bucket: &TokenBucket, at_ms: u64, amount: u64, rate: u64) -> Duration {
        bucket.acquire_at(at_ms * 1_000_000, amount, rate, u64::MAX).expect("any wait is fine")
    }

    #[test]
    fn allows_burst_then_delays() {
        let bucket = TokenBucket::default();
        for _ in 0..10 {
            assert_eq!(acquire(&bucket, 0, 1, 10), NO_WAIT);
        }
        assert_eq!(acquire(&bucket, 0, 1, 10), Duration::from_millis(100));
        assert_eq!(acquire(&bucket, 0, 1, 10), Duration::from_millis(200), "behind the one before");
        assert_eq!(acquire(&bucket, 1_000, 1, 10), NO_WAIT, "after a second there is room again");
    }

    #[test]
    fn caps_unused_tokens_at_capacity() {
        let bucket = TokenBucket::default();
        assert_eq!(acquire(&bucket, 60_000, 1000, 1000), NO_WAIT);
        assert_eq!(acquire(&bucket, 60_000, 500, 1000), Duration::from_millis(500));
    }

    #[test]
    fn acquires_nothing_beyond_max_wait() {
        let bucket = TokenBucket::default();
        assert_eq!(bucket.acquire_at(0, 10, 10, 0), Some(NO_WAIT));
        assert_eq!(bucket.acquire_at(0, 1, 10, 99_999_999), None);
        assert_eq!(bucket.acquire_at(0, 1, 10, 100_000_000), Some(Duration::from_millis(100)));
    }

    #[test]
    fn reuses_released_tokens() {
        let bucket = TokenBucket::default();
        assert_eq!(bucket.acquire_at(0, 10, 10, 0), Some(NO_WAIT));
        bucket.release(1, 10);
        assert_eq!(bucket.acquire_at(0, 1, 10, 0), Some(NO_WAIT));
        assert_eq!(bucket.acquire_at(0, 1, 10, 0), None);
    }

    #[test]
    fn shares_rate_between_threads() {
        let bucket = TokenBucket::default();
        let last = std::thread::scope(|scope| {
            let threads: Vec<_> =
                (0..4).map(|_| scope.spawn(|| (0..500).map(|_| acquire(&bucket, 0, 1, 100)).max())).collect();
            threads.into_iter().filter_map(|thread| thread.join().expect("no panic")).max()
        });
        // 2,000 at 100 a second: the first 100 at once, the last one 19 s later.
        assert_eq!(last, Some(Duration::from_secs(19)));
    }

    #[test]
    fn saturates_instead_of_overflowing() {
        let bucket = TokenBucket::default();
        let wait = acquire(&bucket, 0, u64::MAX, 0);
        assert!(wait > Duration::from_secs(1_000_000));
        assert!(acquire(&bucket, 0, u64::MAX, 1) >= wait);
    }
}
