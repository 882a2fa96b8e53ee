//! Schedules credential fetches: all keys every `refresh`, new keys immediately, and failed keys with exponential
//! backoff. Failed keys go last, so that a broken path does not delay other workloads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::{Cache, CacheKey};

/// Initial retry delay, capped at `refresh`.
pub(super) const MIN_RETRY_DELAY: Duration = Duration::from_secs(5);

pub(super) struct RefreshSchedule {
    refresh: Duration,
    next_refresh: Instant,
    next_retry: Instant,
    retry_delay: Duration,
    /// Consecutive failures per key.
    failures: BTreeMap<CacheKey, u32>,
}

/// The keys to fetch in one pass.
pub(super) struct RefreshRound {
    pub(super) keys: Vec<CacheKey>,
    /// Whether this round covers every listed key.
    pub(super) is_full: bool,
}

impl RefreshSchedule {
    pub(super) fn new(refresh: Duration, now: Instant) -> Self {
        let retry_delay = MIN_RETRY_DELAY.min(refresh);
        Self { refresh, next_refresh: now, next_retry: now, retry_delay, failures: BTreeMap::new() }
    }

    /// Returns the keys in `wanted` that are due, if any.
    pub(super) fn next(&mut self, wanted: BTreeSet<CacheKey>, cache: &Cache, now: Instant) -> Option<RefreshRound> {
        self.failures.retain(|key, _| wanted.contains(key));
        let is_full = self.next_refresh <= now;
        let is_retry_due = self.next_retry <= now;
        let is_due = |key: &CacheKey| {
            is_full || if self.failures.contains_key(key) { is_retry_due } else { !cache.entries.contains_key(key) }
        };
        let mut keys: Vec<CacheKey> = wanted.into_iter().filter(is_due).collect();
        keys.sort_by_key(|key| self.failures.get(key).copied().unwrap_or_default());
        (is_full || !keys.is_empty()).then_some(RefreshRound { keys, is_full })
    }

    /// Records a completed round in which fetching `failed` gave no result.
    pub(super) fn finish_round(&mut self, round: &RefreshRound, failed: &BTreeSet<CacheKey>, now: Instant) {
        for key in &round.keys {
            if failed.contains(key) {
                *self.failures.entry(key.clone()).or_default() += 1;
            } else {
                self.failures.remove(key);
            }
        }

        if round.is_full {
            self.next_refresh = now + self.refresh;
        }

        if self.failures.is_empty() {
            self.retry_delay = MIN_RETRY_DELAY.min(self.refresh);
        } else if !failed.is_empty() {
            self.next_retry = now + self.retry_delay;
            self.retry_delay = (self.retry_delay * 2).min(self.refresh);
        }
    }

    /// Moves the next full refresh forward to `at`, if that is earlier.
    pub(super) fn refresh_by(&mut self, at: Instant) {
        self.next_refresh = self.next_refresh.min(at);
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const REFRESH: Duration = Duration::from_secs(30);

    fn key(tenant: &str) -> CacheKey {
        CacheKey { tenant: tenant.parse().unwrap(), workload: "x".parse().unwrap(), name: "db".to_owned() }
    }

    #[test]
    fn retries_failed_keys_last_with_backoff() {
        let now = Instant::now();
        let all = BTreeSet::from([key("a"), key("b")]);
        let mut schedule = RefreshSchedule::new(REFRESH, now);

        let mut cache = Cache::default();
        let failing = BTreeSet::from([key("a")]);
        let mut run_at = |schedule: &mut RefreshSchedule, seconds: u64| {
            let now = now + Duration::from_secs(seconds);
            let round = schedule.next(all.clone(), &cache, now)?;
            schedule.finish_round(&round, &failing, now);
            cache.record_failure(&key("a"), "busy".to_owned());
            cache.record_failure(&key("b"), String::new());
            Some(round.keys.iter().map(|key| key.tenant.to_string()).collect::<String>())
        };
        assert_eq!(run_at(&mut schedule, 0).as_deref(), Some("ab"));

        let rounds: Vec<(u64, String)> = (1..=60).filter_map(|at| Some((at, run_at(&mut schedule, at)?))).collect();
        let expected = [(5, "a"), (15, "a"), (30, "ba"), (60, "ba")].map(|(at, keys)| (at, keys.to_owned()));
        assert_eq!(rounds, expected);
    }
}
