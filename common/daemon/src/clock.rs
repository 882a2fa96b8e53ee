//! The clock on the wall, which people and NTP set, and the one that only goes on.
//!
//! Certificates and tokens end by the wall clock. Whoever holds a connection by one was let in under a clock that was believed then: a clock
//! that is set afterwards must not end all connections at once.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use rustix::time::{ClockId, clock_gettime};

/// A suspended machine's timers stand still while its clocks go on: they are looked at this often.
const MAX_SLEEP: Duration = Duration::from_mins(10);
/// How often the two clocks are compared.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A change of the wall clock that is told.
const JUMP_THRESHOLD: Duration = Duration::from_secs(30);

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
    pub fn is_expired(self) -> bool {
        uptime() >= self.0
    }

    /// Waits for it. Cancel-safe.
    pub async fn reached(self) {
        while !self.is_expired() {
            tokio::time::sleep(self.0.saturating_sub(uptime()).min(MAX_SLEEP)).await;
        }
    }
}

/// Tells the log when somebody has set the wall clock, for ever.
pub async fn log_clock_jumps() -> Infallible {
    let mut previous = (SystemTime::now(), uptime());
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let now = (SystemTime::now(), uptime());
        if let Some((seconds, direction)) = detect_jump(previous, now) {
            tracing::warn!(
                seconds,
                direction,
                "the clock has jumped: certificates may be refused until new ones come; open connections stay"
            );
        }
        previous = now;
    }
}

/// By how many seconds the wall clock was set between two looks at both clocks, and where to.
fn detect_jump(previous: (SystemTime, Duration), now: (SystemTime, Duration)) -> Option<(u64, &'static str)> {
    let expected = previous.0 + now.1.saturating_sub(previous.1);
    let (offset, direction) = match now.0.duration_since(expected) {
        Ok(ahead) => (ahead, "forward"),
        Err(behind) => (behind.duration(), "back"),
    };
    (offset > JUMP_THRESHOLD).then_some((offset.as_secs(), direction))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_steps_but_not_drift() {
        let sample = |wall: u64, up: u64| (SystemTime::UNIX_EPOCH + Duration::from_secs(wall), Duration::from_secs(up));
        assert_eq!(detect_jump(sample(1000, 10), sample(1005, 15)), None);
        assert_eq!(detect_jump(sample(1000, 10), sample(1035, 15)), None, "30 s are still drift");
        assert_eq!(detect_jump(sample(1000, 10), sample(4605, 15)), Some((3600, "forward")));
        assert_eq!(detect_jump(sample(5000, 10), sample(1405, 15)), Some((3600, "back")));
        assert_eq!(detect_jump(sample(1000, 10), sample(8200, 7210)), None, "a suspended machine");
    }

    #[tokio::test]
    async fn deadline_expires_on_time() {
        let now = SystemTime::now();
        assert!(Deadline::at(now - Duration::from_secs(5)).is_expired());
        let soon = Deadline::at(now + Duration::from_millis(50));
        soon.reached().await;
        assert!(soon.is_expired() && !Deadline::at(now + Duration::from_secs(3600)).is_expired());
    }
}
