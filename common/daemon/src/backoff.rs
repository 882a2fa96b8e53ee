//! How long to wait before something is tried again: longer each time, and never in step with others.

use std::time::Duration;

use tokio::time::Instant;

/// The pauses between tries of one thing. They begin anew after a try that has lasted longer than the pause to come: what works for a
/// moment and fails, again and again, is no success.
#[derive(Debug, Clone)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    next: Duration,
    /// When the last pause ends.
    tried: Option<Instant>,
}

impl Backoff {
    /// Pauses that begin with `first` and double up to `longest`.
    #[must_use]
    pub fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, next: first, tried: None }
    }

    /// Waits for the next try: between half and all of the pause.
    pub async fn pause(&mut self) {
        if self.tried.is_some_and(|tried| tried.elapsed() > self.next) {
            self.next = self.first;
        }
        let pause = jittered(self.next);
        self.tried = Some(Instant::now() + pause);
        self.next = (self.next * 2).min(self.longest);
        tokio::time::sleep(pause).await;
    }
}

fn jittered(pause: Duration) -> Duration {
    let mut byte = [u8::MAX];
    let _without_randomness_the_whole_pause =
        rustix::rand::getrandom(&mut byte, rustix::rand::GetRandomFlags::NONBLOCK);
    pause / 2 + (pause / 2) * u32::from(byte[0]) / u32::from(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_stay_within_half_and_all() {
        for _ in 0..100 {
            let pause = jittered(Duration::from_millis(100));
            assert!((50..=100).contains(&pause.as_millis()), "{pause:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_up_to_the_longest_and_begin_anew_after_a_try_that_lasted() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(4));
        for (lasted, longest) in [(0, 1), (0, 2), (3, 4), (0, 4), (5, 1), (3, 1)] {
            tokio::time::advance(Duration::from_secs(lasted)).await;
            let start = tokio::time::Instant::now();
            backoff.pause().await;
            let took = start.elapsed();
            let longest = Duration::from_secs(longest);
            // Timers of tokio end on the next millisecond.
            assert!(took >= longest / 2 && took <= longest + Duration::from_millis(2), "{took:?} of {longest:?}");
        }
    }
}
