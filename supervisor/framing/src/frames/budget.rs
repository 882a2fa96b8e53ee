//! Token buckets for frame rates.

use std::time::Instant;

/// The streams that a peer may have open on one connection, and may reset early.
///
/// Only a *rapid* reset counts: that of a stream which has just been opened, or is not open at all. A stream that got a
/// response, or waited for one, earns a further reset instead, which does not expire.
#[derive(Debug, Clone, Copy)]
pub struct StreamBudget {
    /// Concurrent streams. A peer may reset all of them at once.
    pub max_streams: u32,
    /// Further rapid resets.
    pub resets_per_second: u32,
}

impl StreamBudget {
    /// For servers, on which a supervisor opens fewer streams than this.
    pub(super) const DEFAULT: Self = Self { max_streams: 200, resets_per_second: 50 };

    /// Returns the budget of a client. A guest or a client with a certificate may reset as many streams per second as it
    /// could complete.
    pub fn for_client(max_streams: u32, is_authenticated: bool) -> Self {
        let resets_per_second = if is_authenticated { 2000 } else { Self::DEFAULT.resets_per_second };
        Self { max_streams, resets_per_second }
    }
}

#[derive(Debug)]
pub(super) struct TokenBucket {
    tokens: u32,
    /// The most tokens that time alone provides.
    burst: u32,
    /// The most tokens, including those from [`Self::credit`].
    pub(super) capacity: u32,
    per_second: u32,
    pub(super) last_refill: Instant,
}

impl TokenBucket {
    pub(super) fn new(burst: u32, per_second: u32, now: Instant) -> Self {
        Self { tokens: burst, burst, capacity: burst, per_second, last_refill: now }
    }

    /// Takes one token if available. Refills lazily, only when the bucket is empty.
    pub(super) fn try_acquire(&mut self, now: Instant) -> bool {
        if self.tokens == 0 {
            let elapsed = now.saturating_duration_since(self.last_refill);
            let count = elapsed.as_millis() * u128::from(self.per_second) / 1000;
            self.tokens = u32::try_from(count).unwrap_or(u32::MAX).min(self.burst);
            if count > 0 {
                self.last_refill = now;
            }
        }

        let acquired = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        acquired
    }

    /// Adds tokens, up to the capacity. Always returns `true`.
    pub(super) fn credit(&mut self, count: u32) -> bool {
        self.tokens = self.tokens.saturating_add(count).min(self.capacity);
        true
    }
}
