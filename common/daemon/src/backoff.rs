//! Exponential backoff with jitter.

use std::time::Duration;

use tokio::time::Instant;

/// The retry delay of one operation.
///
/// The delay resets only after an attempt that lasted longer than the next delay, so an operation that repeatedly
/// succeeds briefly and then fails still backs off.
#[derive(Debug, Clone)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    next: Duration,
    /// When the most recent attempt started, that is, when the last delay ended.
    attempt_started: Option<Instant>,
}

impl Backoff {
    /// Creates a backoff that starts at `initial` and doubles up to `max`.
    pub fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max, next: initial, attempt_started: None }
    }

    /// Sleeps before the next attempt, for a random 50% to 100% of the current delay.
    pub async fn wait(&mut self) {
        if self.attempt_started.is_some_and(|attempt_started| attempt_started.elapsed() > self.next) {
            self.next = self.initial;
        }
        let delay = jittered(self.next);
        self.attempt_started = Some(Instant::now() + delay);
        self.next = (self.next * 2).min(self.max);
        tokio::time::sleep(delay).await;
    }
}

fn jittered(delay: Duration) -> Duration {
    let mut byte = [u8::MAX];
    // If `getrandom` fails, `byte` is unchanged and the full delay is used.
    let _result = rustix::rand::getrandom(&mut byte, rustix::rand::GetRandomFlags::NONBLOCK);
    delay / 2 + (delay / 2) * u32::from(byte[0]) / u32::from(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_stays_within_bounds() {
        for _ in 0..100 {
            let delay = jittered(Duration::from_millis(100));
            assert!((50..=100).contains(&delay.as_millis()), "{delay:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn doubles_then_resets_after_long_attempt() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(4));
        for (attempt_secs, max) in [(0, 1), (0, 2), (3, 4), (0, 4), (5, 1), (3, 1)] {
            tokio::time::advance(Duration::from_secs(attempt_secs)).await;
            let start = tokio::time::Instant::now();
            backoff.wait().await;
            let elapsed = start.elapsed();
            let max = Duration::from_secs(max);
            // Tokio timers round up to the next millisecond.
            assert!(elapsed >= max / 2 && elapsed <= max + Duration::from_millis(2), "{elapsed:?} of {max:?}");
        }
    }
}
