//! Converts wall-clock times to monotonic deadlines and detects clock steps.
//!
//! Certificates and tokens expire by the wall clock, and a connection is admitted under the clock that was trusted at
//! the time. A later step by an operator or NTP must not close all connections at once.

use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, SystemTime};

use rustix::io::Errno;
use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime, timerfd_create,
    timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Upper bound on one sleep. Timers pause during system suspend, while `CLOCK_BOOTTIME` keeps running.
const MAX_SLEEP: Duration = Duration::from_mins(10);
/// Interval between comparisons of the wall clock with `CLOCK_BOOTTIME`.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Wall-clock steps larger than this are logged.
const JUMP_THRESHOLD: Duration = Duration::from_secs(30);

/// Returns the time since boot, including time spent suspended.
fn uptime() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(u64::try_from(now.tv_sec).unwrap_or_default(), u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// A wall-clock time pinned to `CLOCK_BOOTTIME`, so that later clock steps do not move it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(Duration);

impl Deadline {
    /// Returns the deadline at which the wall clock will read `at`, assuming that it is not stepped.
    pub fn at(at: SystemTime) -> Self {
        Self(uptime() + at.duration_since(SystemTime::now()).unwrap_or_default())
    }

    /// Returns `true` if the deadline has passed.
    pub fn is_expired(self) -> bool {
        uptime() >= self.0
    }

    /// Waits until the deadline. This method is cancel safe.
    pub async fn reached(self) {
        while !self.is_expired() {
            tokio::time::sleep(self.0.saturating_sub(uptime()).min(MAX_SLEEP)).await;
        }
    }
}

/// Notifications that the wall clock was set, or that the system has resumed from suspend. See timerfd_create(2).
#[derive(Debug)]
pub struct ClockSteps(AsyncFd<OwnedFd>);

impl ClockSteps {
    /// Starts watching the clock.
    pub fn new() -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Realtime, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        let never =
            Itimerspec { it_interval: Timespec::default(), it_value: Timespec { tv_sec: i64::MAX, tv_nsec: 0 } };
        timerfd_settime(&timer, TimerfdTimerFlags::ABSTIME | TimerfdTimerFlags::CANCEL_ON_SET, &never)?;

        crate::sys::register(timer).map(Self)
    }

    /// Waits until there has been a step since the previous call. This method is cancel safe.
    pub async fn next(&self) -> io::Result<()> {
        let read = |timer: &OwnedFd| match rustix::io::read(timer, &mut [0; 8]) {
            Ok(_) | Err(Errno::CANCELED) => Ok(()),
            Err(error) => Err(error.into()),
        };
        self.0.async_io(Interest::READABLE, read).await
    }
}

/// Logs a warning whenever the wall clock is stepped. Never returns.
pub async fn log_clock_jumps() -> Infallible {
    let mut previous = (SystemTime::now(), uptime());
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let now = (SystemTime::now(), uptime());
        if let Some((seconds, direction)) = detect_jump(previous, now) {
            tracing::warn!(
                seconds,
                direction,
                "system clock jumped: certificates may be rejected until they are renewed; open connections \
                 are unaffected"
            );
        }

        previous = now;
    }
}

/// Returns the size (in seconds) and direction of the step between two samples of both clocks, if it exceeds the
/// threshold.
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
        assert_eq!(detect_jump(sample(1000, 10), sample(1035, 15)), None, "30 s is within the threshold");
        assert_eq!(detect_jump(sample(1000, 10), sample(4605, 15)), Some((3600, "forward")));
        assert_eq!(detect_jump(sample(5000, 10), sample(1405, 15)), Some((3600, "back")));
        assert_eq!(detect_jump(sample(1000, 10), sample(8200, 7210)), None, "suspend is not a jump");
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
