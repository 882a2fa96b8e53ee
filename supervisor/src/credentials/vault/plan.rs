//! When which credentials are asked for: all of them every `refresh`, new ones at once, and those without an answer after a pause that
//! doubles. Who was asked for in vain comes behind everybody else, so that paths in trouble keep no other workload from its values.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::{Key, State};

/// First pause after a question without an answer, unless `refresh` is shorter.
pub(super) const RETRY: Duration = Duration::from_secs(5);

pub(super) struct Plan {
    refresh: Duration,
    /// When all are asked for.
    whole: Instant,
    /// When those without an answer are asked for.
    again: Instant,
    pause: Duration,
    /// How often each was asked for in vain since its last answer.
    misses: BTreeMap<Key, u32>,
}

/// What is asked for now.
pub(super) struct Round {
    pub(super) keys: Vec<Key>,
    /// All that endpoints list, not only some of it.
    pub(super) is_whole: bool,
}

impl Plan {
    pub(super) fn new(refresh: Duration, now: Instant) -> Self {
        Self { refresh, whole: now, again: now, pause: RETRY.min(refresh), misses: BTreeMap::new() }
    }

    /// What of `wanted` is to be asked for.
    pub(super) fn next(&mut self, wanted: BTreeSet<Key>, state: &State, now: Instant) -> Option<Round> {
        self.misses.retain(|key, _| wanted.contains(key));
        let (is_whole, is_again) = (self.whole <= now, self.again <= now);
        let is_due = |key: &Key| {
            is_whole || if self.misses.contains_key(key) { is_again } else { !state.known.contains_key(key) }
        };
        let mut keys: Vec<Key> = wanted.into_iter().filter(is_due).collect();
        keys.sort_by_key(|key| self.misses.get(key).copied().unwrap_or_default());
        (is_whole || !keys.is_empty()).then_some(Round { keys, is_whole })
    }

    /// A round has ended, in which the store said nothing of `missed`.
    pub(super) fn ended(&mut self, round: &Round, missed: &BTreeSet<Key>, now: Instant) {
        for key in &round.keys {
            if missed.contains(key) {
                *self.misses.entry(key.clone()).or_default() += 1;
            } else {
                self.misses.remove(key);
            }
        }
        if round.is_whole {
            self.whole = now + self.refresh;
        }
        if self.misses.is_empty() {
            self.pause = RETRY.min(self.refresh);
        } else if !missed.is_empty() {
            self.again = now + self.pause;
            self.pause = (self.pause * 2).min(self.refresh);
        }
    }

    /// Asks for all at `at`, if that is earlier.
    pub(super) fn not_later_than(&mut self, at: Instant) {
        self.whole = self.whole.min(at);
    }
}

#[cfg(test)]
mod tests {
    use nova_proto::ids::{TenantId, WorkloadId};

    use super::*;

    const REFRESH: Duration = Duration::from_secs(30);

    fn key(tenant: &str) -> Key {
        Key {
            tenant: TenantId::new(tenant).expect("an id"),
            workload: WorkloadId::new("x").expect("an id"),
            name: "db".to_owned(),
        }
    }

    #[test]
    fn who_gets_no_answer_is_asked_for_last_and_less_and_less_often() {
        let (now, all) = (Instant::now(), BTreeSet::from([key("a"), key("b")]));
        let (mut plan, mut state) = (Plan::new(REFRESH, now), State::default());
        let bad = BTreeSet::from([key("a")]);
        let mut first = |plan: &mut Plan, seconds: u64| {
            let now = now + Duration::from_secs(seconds);
            let round = plan.next(all.clone(), &state, now)?;
            plan.ended(&round, &bad, now);
            state.silent(&key("a"), "busy".to_owned());
            state.silent(&key("b"), String::new());
            Some(round.keys.iter().map(|key| key.tenant.to_string()).collect::<String>())
        };
        assert_eq!(first(&mut plan, 0).as_deref(), Some("ab"));
        let asked: Vec<(u64, String)> = (1..=60).filter_map(|at| Some((at, first(&mut plan, at)?))).collect();
        let wanted = [(5, "a"), (15, "a"), (30, "ba"), (60, "ba")].map(|(at, keys)| (at, keys.to_owned()));
        assert_eq!(asked, wanted);
    }
}
