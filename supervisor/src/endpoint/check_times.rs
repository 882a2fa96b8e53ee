//! The time that health checks take to reach an endpoint's app.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::sync::lock;

/// Time for which a slow check is reported, so that a scrape cannot miss it.
const RETENTION: Duration = Duration::from_secs(60);

/// The slowest recent health check of an endpoint.
#[derive(Default)]
pub struct CheckTimes(Mutex<Option<CheckTime>>);

#[derive(Clone, Copy)]
struct CheckTime {
    duration: Duration,
    ended: Instant,
}

/// Measures a check until it is dropped, which includes one that times out.
pub(crate) struct CheckTimer<'a> {
    times: &'a CheckTimes,
    started: Instant,
}

impl CheckTimes {
    pub(crate) fn start(&self) -> CheckTimer<'_> {
        CheckTimer { times: self, started: Instant::now() }
    }

    /// Returns the duration of the slowest recent check, or `None` before the first.
    pub(super) fn slowest(&self) -> Option<Duration> {
        lock(&self.0).map(|check| check.duration)
    }
}

impl Drop for CheckTimer<'_> {
    fn drop(&mut self) {
        let ended = Instant::now();
        let duration = ended.duration_since(self.started);

        let mut slowest = lock(&self.times.0);
        if slowest.is_none_or(|check| check.duration <= duration || check.ended + RETENTION <= ended) {
            *slowest = Some(CheckTime { duration, ended });
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn keeps_slow_check_for_a_minute() {
        let times = CheckTimes::default();
        let timer = times.start();
        advance(Duration::from_secs(2)).await;
        drop(timer);

        drop(times.start());
        assert_eq!(times.slowest(), Some(Duration::from_secs(2)));

        advance(RETENTION).await;
        drop(times.start());
        assert_eq!(times.slowest(), Some(Duration::ZERO));
    }
}
