//! The clock on the wall, which people and NTP set, and the one that only goes on.
//!
//! Certificates and tokens end by the wall clock. Whoever holds a connection by one was let in under a clock that was believed then: a clock
//! that is set afterwards must not end all connections at once.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use rustix::time::{ClockId, clock_gettime};

/// A suspended machine's timers stand still while its clocks go on: they are looked at this often.
const LONGEST_SLEEP: Duration = Duration::from_mins(10);
/// How often the two clocks are compared.
const COMPARE_EVERY: Duration = Duration::from_secs(5);
/// A change of the wall clock that is told.
const JUMP: Duration = Duration::from_secs(30);

/// Time since the machine started, also while it was suspended.
fn uptime() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(u64::try_from(now.tv_sec).unwrap_or_default(), u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// A moment that was given by the wall clock and comes when so much time has passed, whatever is done to that clock meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(Duration);

impl Deadline {
    /// The moment at which the wall clock will show `at` if nobody sets it.
    #[must_use]
    pub fn at(at: SystemTime) -> Self {
        Self(uptime() + at.duration_since(SystemTime::now()).unwrap_or_default())
    }

    /// Whether it has come.
    #[must_use]
    pub fn is_over(self) -> bool {
        uptime() >= self.0
    }

    /// Waits for it. Cancel-safe.
    pub async fn reached(self) {
        while !self.is_over() {
            tokio::time::sleep(self.0.saturating_sub(uptime()).min(LONGEST_SLEEP)).await;
        }
    }
}

/// Tells the log when somebody has set the wall clock, for ever.
pub async fn tell_jumps() -> Infallible {
    let mut before = (SystemTime::now(), uptime());
    loop {
        tokio::time::sleep(COMPARE_EVERY).await;
        let now = (SystemTime::now(), uptime());
        if let Some((seconds, direction)) = jump(before, now) {
            tracing::warn!(
                seconds,
                direction,
                "the clock has jumped: certificates may be refused until new ones come; open connections stay"
            );
        }
        before = now;
    }
}

/// By how many seconds the wall clock was set between two looks at both clocks, and where to.
fn jump(before: (SystemTime, Duration), now: (SystemTime, Duration)) -> Option<(u64, &'static str)> {
    let expected = before.0 + now.1.saturating_sub(before.1);
    let (by, direction) = match now.0.duration_since(expected) {
        Ok(ahead) => (ahead, "forward"),
        Err(behind) => (behind.duration(), "back"),
    };
    (by > JUMP).then_some((by.as_secs(), direction))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_set_is_told_and_one_that_drifts_is_not() {
        let at = |wall: u64, up: u64| (SystemTime::UNIX_EPOCH + Duration::from_secs(wall), Duration::from_secs(up));
        assert_eq!(jump(at(1000, 10), at(1005, 15)), None);
        assert_eq!(jump(at(1000, 10), at(1035, 15)), None, "30 s are still drift");
        assert_eq!(jump(at(1000, 10), at(4605, 15)), Some((3600, "forward")));
        assert_eq!(jump(at(5000, 10), at(1405, 15)), Some((3600, "back")));
        assert_eq!(jump(at(1000, 10), at(8200, 7210)), None, "a suspended machine");
    }

    #[tokio::test]
    async fn a_deadline_comes_in_its_time() {
        let now = SystemTime::now();
        assert!(Deadline::at(now - Duration::from_secs(5)).is_over());
        let soon = Deadline::at(now + Duration::from_millis(50));
        soon.reached().await;
        assert!(soon.is_over() && !Deadline::at(now + Duration::from_secs(3600)).is_over());
    }
}
