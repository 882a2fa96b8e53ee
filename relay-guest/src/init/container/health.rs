//! Health checks, with the semantics of Docker's `HEALTHCHECK`.

use std::time::Duration;

use nova_proto::container::{Healthcheck, Message, Process, WindowSize};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::runtime::Runtime;

/// Longest interval between checks during the start period: Docker's default `--start-interval`.
const START_INTERVAL: Duration = Duration::from_secs(5);

/// The verdict of the checks so far.
#[derive(Debug, Default)]
struct Health {
    /// `None` until the first verdict.
    is_healthy: Option<bool>,
    failures: u32,
}

/// Runs the container's health check periodically and reports each change. Returns at once if there is none.
pub(super) async fn monitor(runtime: &Runtime<'_>, messages: &mpsc::Sender<Message>) {
    let Some(check) = &runtime.container.healthcheck else { return };
    let started = Instant::now();
    let mut health = Health::default();
    loop {
        sleep(health.interval(check, started.elapsed())).await;
        let uptime = started.elapsed();
        if let Some(is_healthy) = health.record(check, uptime, passes(runtime, check).await) {
            let _ = messages.send(Message::Health(is_healthy)).await;
        }
    }
}

async fn passes(runtime: &Runtime<'_>, check: &Healthcheck) -> bool {
    let process = Process { args: check.args.clone(), ..Process::default() };
    let Ok((process, _)) = runtime.exec(process, WindowSize::default()).await else { return false };
    let result = tokio::select! {
        result = timeout(Duration::from_millis(check.timeout_ms), process.wait()) => result,
        never = process.discard_output() => match never {},
    };
    result == Ok(0)
}

impl Health {
    fn interval(&self, check: &Healthcheck, uptime: Duration) -> Duration {
        let interval = Duration::from_millis(check.interval_ms);
        if self.is_starting(check, uptime) { interval.min(START_INTERVAL) } else { interval }
    }

    /// Records the result of a check that began at `uptime`. Returns the verdict if it has changed.
    fn record(&mut self, check: &Healthcheck, uptime: Duration, has_passed: bool) -> Option<bool> {
        if !has_passed && self.is_starting(check, uptime) {
            return None;
        }
        self.failures = if has_passed { 0 } else { self.failures.saturating_add(1) };
        let is_verdict = has_passed || self.failures >= check.retries;
        (is_verdict && self.is_healthy.replace(has_passed) != Some(has_passed)).then_some(has_passed)
    }

    /// Returns whether the start period applies. The first success ends it.
    fn is_starting(&self, check: &Healthcheck, uptime: Duration) -> bool {
        self.is_healthy.is_none() && uptime < Duration::from_millis(check.start_period_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdicts(results: &[(u64, bool)]) -> Vec<Option<bool>> {
        let check =
            Healthcheck { args: Vec::new(), interval_ms: 1, timeout_ms: 1, start_period_ms: 10_000, retries: 2 };
        let mut health = Health::default();
        results.iter().map(|(second, passed)| health.record(&check, Duration::from_secs(*second), *passed)).collect()
    }

    #[test]
    fn ignores_failures_in_start_period() {
        assert_eq!(verdicts(&[(1, false), (9, false), (10, false), (11, false)]), [None, None, None, Some(false)]);
    }

    #[test]
    fn counts_consecutive_failures_after_first_success() {
        let results = [(1, true), (2, false), (3, true), (4, false), (5, false), (6, false), (7, true)];
        assert_eq!(verdicts(&results), [Some(true), None, None, None, Some(false), None, Some(true)]);
    }
}
