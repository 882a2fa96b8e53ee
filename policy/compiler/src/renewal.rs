//! Decides when a publisher signs an unchanged bundle again, and with which serial.
//!
//! A supervisor accepts a bundle that has not expired and has a higher serial than the active one. It ignores the time
//! of signing. A clock that is set back therefore has two effects:
//!
//! - The time no longer gives a usable serial, so [`next_serial`] continues from the highest one so far.
//! - Bundles that were signed before the step stay valid for longer than their lifetime, so they are
//!   [due](Renewal::is_due) at once.
//!
//! This module does no I/O and reads no clock. Each publisher stores its own serials and schedules.

use serde::{Deserialize, Serialize};

use crate::publish::MAX_SERIAL;

/// Seconds by which the clock may be behind the time of signing. The clocks of two replicas differ slightly, and a new
/// leader must not sign every bundle again for that.
const MAX_CLOCK_SKEW: u64 = 60;

/// The schedule of one signed bundle. All times are in Unix seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewal {
    #[serde(rename = "start")]
    signed_at: u64,
    #[serde(rename = "end")]
    due_at: u64,
}

impl Renewal {
    /// Schedules a renewal after a quarter to a half of the bundle's `lifetime`, which is in seconds.
    ///
    /// `jitter` is any number, and selects the time in that range. It keeps bundles that were signed together from
    /// being renewed together. Zero selects the earliest time.
    pub fn new(signed_at: u64, lifetime: u64, jitter: u64) -> Self {
        Self { signed_at, due_at: signed_at.saturating_add(delay(lifetime, jitter)) }
    }

    /// Restores a schedule from [`Self::due_at`], and the `lifetime` and `jitter` that it was created with.
    pub fn restore(due_at: u64, lifetime: u64, jitter: u64) -> Self {
        Self { signed_at: due_at.saturating_sub(delay(lifetime, jitter)), due_at }
    }

    /// Returns the time of the renewal, unless the clock is set back before then.
    pub fn due_at(self) -> u64 {
        self.due_at
    }

    /// Returns whether the bundle must be signed again, even if its contents have not changed.
    #[must_use]
    pub fn is_due(self, now: u64) -> bool {
        let was_set_back = now.saturating_add(MAX_CLOCK_SKEW) < self.signed_at;
        now >= self.due_at || was_set_back
    }
}

/// Returns the serial that follows `highest`. It is at least the Unix time in milliseconds, so that serials keep rising
/// after a publisher has lost its state.
pub fn next_serial(highest: u64, now_ms: u64) -> u64 {
    now_ms.max(highest.saturating_add(1))
}

/// Returns a serial that was read from a published bundle, or 0 if it is so high that following it could use up the
/// range.
pub fn plausible_serial(serial: u64) -> u64 {
    if serial < MAX_SERIAL / 2 { serial } else { 0 }
}

fn delay(lifetime: u64, jitter: u64) -> u64 {
    let quarter = (lifetime / 4).max(1);
    quarter + jitter % quarter
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;
    const DAY: u64 = 24 * 3600;

    #[test]
    fn renews_in_second_quarter() {
        for jitter in [0, 1, DAY / 4 - 1, DAY / 4, u64::MAX] {
            let renewal = Renewal::new(NOW, DAY, jitter);
            let due_at = renewal.due_at();

            assert!((NOW + DAY / 4..NOW + DAY / 2).contains(&due_at), "{jitter}");
            assert!(!renewal.is_due(due_at - 1));
            assert!(renewal.is_due(due_at));
        }
    }

    #[test]
    fn short_lifetime_is_not_due_at_once() {
        assert!(!Renewal::new(NOW, 1, 7).is_due(NOW));
    }

    #[test]
    fn tolerates_skew_but_not_clock_step() {
        let renewal = Renewal::new(NOW, DAY, 7);
        assert!(!renewal.is_due(NOW - MAX_CLOCK_SKEW));
        assert!(renewal.is_due(NOW - MAX_CLOCK_SKEW - 1));
    }

    #[test]
    fn restores_stored_schedules() {
        let renewal = Renewal::new(100, 40, 7);
        assert_eq!(Renewal::restore(117, 40, 7), renewal);
        assert_eq!(serde_json::from_str::<Renewal>(r#"{"start": 100, "end": 117}"#).unwrap(), renewal);
    }

    #[test]
    fn serial_rises_with_any_clock() {
        for (now_ms, expected) in [(2000, 2000), (1000, 1001), (0, 1001)] {
            assert_eq!(next_serial(1000, now_ms), expected);
        }
    }

    #[test]
    fn ignores_implausible_serial() {
        assert_eq!(plausible_serial(NOW * 1000), NOW * 1000);
        assert_eq!(plausible_serial(MAX_SERIAL / 2), 0);
    }
}
