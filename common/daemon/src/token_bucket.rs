//! A lock-free token bucket, implemented as the generic cell rate algorithm (GCRA).
//!
//! The only mutable state is the time at which the bucket will be full again. Each acquisition advances that time by
//! its cost and returns how long to wait until the tokens would have been available, so callers are delayed in FIFO
//! order rather than rejected. The default capacity is one second's worth of tokens.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const NANOS_PER_SEC: u64 = 1_000_000_000;

/// A token bucket shared between threads. The rate is passed with each call, so it can change at any time.
#[derive(Debug)]
pub struct TokenBucket {
    origin: Instant,
    full_at: AtomicU64,
    /// Capacity, expressed as the nanoseconds needed to refill an empty bucket.
    capacity_nanos: u64,
}

impl Default for TokenBucket {
    fn default() -> Self {
        Self::with_window(Duration::from_nanos(NANOS_PER_SEC))
    }
}

impl TokenBucket {
    /// Creates a bucket whose capacity is `window` worth of tokens.
    pub fn with_window(window: Duration) -> Self {
        Self { origin: Instant::now(), full_at: AtomicU64::new(0), capacity_nanos: nanos(window) }
    }

    /// Returns the time until the bucket is full again. Exceeds the window if the bucket is overdrawn.
    pub fn time_to_refill(&self) -> Duration {
        Duration::from_nanos(self.full_at.load(Ordering::Relaxed).saturating_sub(self.now()))
    }

    /// Acquires `amount` tokens at `rate` per second and returns how long to wait before using them.
    pub fn acquire(&self, amount: u64, rate: u64) -> Duration {
        self.acquire_at(self.now(), amount, rate, u64::MAX).unwrap_or_default()
    }

    /// Like [`Self::acquire`], but acquires nothing and returns `None` if the wait would exceed `max_wait`.
    pub fn acquire_within(&self, amount: u64, rate: u64, max_wait: Duration) -> Option<Duration> {
        self.acquire_at(self.now(), amount, rate, nanos(max_wait))
    }

    /// Takes `amount` tokens at `rate` per second, even if that overdraws the bucket, and returns the new
    /// [time to refill](Self::time_to_refill). It does not read the clock.
    pub fn charge(&self, now: Instant, amount: u64, rate: u64) -> Duration {
        let now = nanos(now.saturating_duration_since(self.origin));
        self.acquire_at(now, amount, rate, u64::MAX);
        Duration::from_nanos(self.full_at.load(Ordering::Relaxed).saturating_sub(now))
    }

    /// Returns unused tokens to the bucket.
    pub fn release(&self, amount: u64, rate: u64) {
        let cost = cost(amount, rate);
        // The next acquisition clamps a past time to now.
        self.full_at.update(Ordering::Relaxed, Ordering::Relaxed, |full_at| full_at.saturating_sub(cost));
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
        bucket.acquire_at(at_ms * 1_000_000, amount, rate, u64::MAX).unwrap()
    }

    #[test]
    fn allows_burst_then_delays() {
        let bucket = TokenBucket::default();
        for _ in 0..10 {
            assert_eq!(acquire(&bucket, 0, 1, 10), NO_WAIT);
        }
        assert_eq!(acquire(&bucket, 0, 1, 10), Duration::from_millis(100));
        assert_eq!(acquire(&bucket, 0, 1, 10), Duration::from_millis(200), "queued behind the previous acquisition");
        assert_eq!(acquire(&bucket, 1_000, 1, 10), NO_WAIT, "refilled after one second");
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
            threads.into_iter().filter_map(|thread| thread.join().unwrap()).max()
        });

        // 2,000 tokens at 100 per second: the first 100 are immediate, the last waits 19 s.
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
