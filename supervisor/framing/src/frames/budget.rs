//! Token buckets for frame rates.

use std::time::Instant;

/// The RST_STREAM frames that a peer may send on one connection.
#[derive(Debug, Clone, Copy)]
pub struct ResetBudget {
    /// Clients cancel in bursts when one deadline expires for many requests.
    pub burst: u32,
    pub per_second: u32,
    /// Streams that may be reset before h2 has delivered them as requests. With short deadlines or a busy thread, many
    /// requests are read together with their resets.
    pub undelivered: usize,
}

impl ResetBudget {
    /// For peers that have not been authenticated.
    pub const DEFAULT: Self = Self { burst: 200, per_second: 50, undelivered: 20 };
    /// For guests and clients with a certificate. A gRPC client sends all its calls on one connection, and resets each
    /// that misses its deadline. The rate is no more than it could cause with ordinary requests.
    pub const AUTHENTICATED: Self = Self { burst: 1000, per_second: 2000, undelivered: 1000 };
}

#[derive(Debug)]
pub(super) struct TokenBucket {
    tokens: u32,
    capacity: u32,
    per_second: u32,
    pub(super) last_refill: Instant,
}

impl TokenBucket {
    pub(super) fn new(capacity: u32, per_second: u32, now: Instant) -> Self {
        Self { tokens: capacity, capacity, per_second, last_refill: now }
    }

    /// Takes one token if available. Refills lazily, only when the bucket is empty.
    pub(super) fn try_acquire(&mut self, now: Instant) -> bool {
        if self.tokens == 0 {
            let elapsed = now.saturating_duration_since(self.last_refill);
            let count = elapsed.as_millis() * u128::from(self.per_second) / 1000;
            self.refill(u32::try_from(count).unwrap_or(u32::MAX));
            if count > 0 {
                self.last_refill = now;
            }
        }

        let acquired = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        acquired
    }

    /// Adds tokens, up to the capacity. Always returns `true`.
    pub(super) fn refill(&mut self, count: u32) -> bool {
        self.tokens = self.tokens.saturating_add(count).min(self.capacity);
        true
    }
}
