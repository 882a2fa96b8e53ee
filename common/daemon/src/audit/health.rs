//! Whether a log takes lines, as every thread may ask at any time.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;

use super::space::FreeSpace;

/// A call to the kernel that takes longer is stuck: its disk or server is gone, or nobody reads its terminal. A disk that others keep busy
/// can take seconds; until then lines wait in memory.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// What times are counted from.
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Written by the writer, read by all.
#[derive(Default)]
pub struct LogHealth {
    /// Lines are refused, or come faster than they can be written.
    is_failing: AtomicBool,
    /// What the kernel said.
    last_error: ArcSwapOption<String>,
    /// When the call began that is in the kernel, in milliseconds since [`START`] and at least 1; 0: none is.
    syscall_started_ms: AtomicU64,
    /// Whether it was reported that this call is stuck.
    stall_reported: AtomicBool,
    /// Free space on the disk of the log.
    pub(super) space: FreeSpace,
}

impl LogHealth {
    /// Bytes that are free on its disk; the most there could be for a device.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.space.free()
    }

    pub(super) fn is_healthy(&self) -> bool {
        !self.is_failing.load(Ordering::Relaxed) && !self.is_stalled()
    }

    /// What keeps lines from being written, for people.
    pub(super) fn problem(&self) -> Option<String> {
        if self.is_stalled() {
            return Some("a write to it does not return".to_owned());
        }
        let describe = || self.last_error.load().as_deref().cloned().unwrap_or_else(|| "lines come too fast".to_owned());
        self.is_failing.load(Ordering::Relaxed).then(describe)
    }

    /// Notes that too many lines wait, or that the writer is gone.
    pub(super) fn mark_overrun(&self) {
        self.is_failing.store(true, Ordering::Relaxed);
    }

    /// Notes how a write went; the problem, when it is a new one.
    pub(super) fn record_write(&self, outcome: std::io::Result<()>) -> Option<String> {
        let problem = outcome.err().map(|error| error.to_string());
        let is_new = problem.is_some() && *self.last_error.load() != problem.clone().map(Into::into);
        self.last_error.store(problem.clone().map(Into::into));
        self.is_failing.store(problem.is_some(), Ordering::Relaxed);
        problem.filter(|_| is_new)
    }

    /// Notes that a call begins that may get stuck. It has returned when the value is dropped.
    pub(super) fn track_syscall(&self) -> SyscallTimer<'_> {
        self.syscall_started_ms.store(now_ms().max(1), Ordering::Relaxed);
        SyscallTimer(self)
    }

    /// Whether a call is stuck, and that was not reported yet.
    pub(super) fn is_newly_stalled(&self) -> bool {
        let is_stalled = self.is_stalled();
        is_stalled != self.stall_reported.load(Ordering::Relaxed) && !self.stall_reported.swap(is_stalled, Ordering::Relaxed) && is_stalled
    }

    fn is_stalled(&self) -> bool {
        let started_ms = self.syscall_started_ms.load(Ordering::Relaxed);
        started_ms != 0 && u128::from(now_ms().saturating_sub(started_ms)) > STALL_TIMEOUT.as_millis()
    }
}

/// A call to the kernel.
pub(super) struct SyscallTimer<'a>(&'a LogHealth);

impl Drop for SyscallTimer<'_> {
    fn drop(&mut self) {
        self.0.syscall_started_ms.store(0, Ordering::Relaxed);
    }
}

fn now_ms() -> u64 {
    u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX)
}
