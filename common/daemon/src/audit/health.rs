//! Lock-free health state of an audit log.

use std::fs::File;
use std::io::ErrorKind;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use nix::sys::statvfs::fstatvfs;
use nova_proto::admin::{Problem, ProblemCode};

/// A syscall that takes longer than this is considered stalled: the disk or file server is gone, or the terminal is not
/// being read. A busy disk can take seconds, so records are held in memory until then.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Below this many free bytes, new calls are denied. The reserve is for records of open connections and of denials.
const RESERVED_BYTES: u64 = 64 * 1024 * 1024;
/// Below this many free bytes, operators are warned.
const WARNING_THRESHOLD: u64 = 1024 * 1024 * 1024;

/// The epoch for [`now_ms`].
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The health of an audit log, updated by its writer thread and readable from any thread.
#[derive(Default)]
pub struct LogHealth {
    /// Writes are failing, or the writer has stopped.
    is_failing: AtomicBool,
    /// The most recent I/O error.
    last_error: ArcSwapOption<Problem>,
    /// Why the last attempt to rotate the log or to delete expired files failed.
    maintenance_error: ArcSwapOption<String>,
    /// Start of the syscall in progress, in milliseconds since [`START`] (at least 1), or 0 if there is none.
    syscall_started_ms: AtomicU64,
    /// Whether the current stall has been reported.
    stall_reported: AtomicBool,
    /// Number of records that were discarded.
    lost: AtomicU64,
    pub(super) space: FreeSpace,
}

impl LogHealth {
    /// Returns the free space on the log's file system in bytes, or the maximum value if the log is a device.
    pub fn free_bytes(&self) -> u64 {
        self.space.free()
    }

    pub(super) fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    pub(super) fn count_lost(&self, records: u64) {
        self.lost.fetch_add(records, Ordering::Relaxed);
    }

    pub(super) fn is_healthy(&self) -> bool {
        !self.is_failing.load(Ordering::Relaxed) && !self.is_stalled()
    }

    /// Describes why records cannot be written, if that is the case.
    pub(super) fn problem(&self) -> Option<Problem> {
        if self.is_stalled() {
            return Some(Problem::new(ProblemCode::AuditUnwritable, "a write has stalled"));
        }

        let describe = || match self.last_error.load().as_deref() {
            Some(error) => error.clone(),
            None => Problem::new(ProblemCode::AuditUnwritable, "its writer has stopped"),
        };
        self.is_failing.load(Ordering::Relaxed).then(describe)
    }

    pub(super) fn mark_writer_stopped(&self) {
        self.is_failing.store(true, Ordering::Relaxed);
    }

    /// Records the outcome of a write. Returns the error if it differs from the previous one.
    pub(super) fn record_write(&self, outcome: std::io::Result<()>) -> Option<std::io::Error> {
        let problem = outcome.as_ref().err().map(|error| write_problem(error).into());
        let is_new = self.last_error.swap(problem.clone()) != problem;
        self.is_failing.store(problem.is_some(), Ordering::Relaxed);
        if is_new { outcome.err() } else { None }
    }

    /// Records the outcome of rotation and retention, and logs a new error.
    pub(super) fn record_maintenance(&self, outcome: std::io::Result<()>) {
        let error = outcome.err().map(|error| error.to_string().into());
        if self.maintenance_error.swap(error.clone()) != error
            && let Some(warning) = self.maintenance_warning()
        {
            tracing::warn!("{warning}");
        }
    }

    pub(super) fn has_maintenance_failed(&self) -> bool {
        self.maintenance_error.load().is_some()
    }

    pub(super) fn maintenance_warning(&self) -> Option<String> {
        let remedy = "let this user rename and remove files in its directory, or set [audit] rotate_bytes = 0";
        let error = self.maintenance_error.load_full()?;
        Some(format!("failed to rotate the audit log or delete its old files ({error}): {remedy}"))
    }

    /// Marks the start of a syscall that may stall. Drop the guard when the syscall returns.
    pub(super) fn track_syscall(&self) -> SyscallTimer<'_> {
        self.syscall_started_ms.store(now_ms().max(1), Ordering::Relaxed);
        SyscallTimer(self)
    }

    /// Returns `true` once for each stall.
    pub(super) fn is_newly_stalled(&self) -> bool {
        let is_stalled = self.is_stalled();
        is_stalled != self.stall_reported.load(Ordering::Relaxed)
            && !self.stall_reported.swap(is_stalled, Ordering::Relaxed)
            && is_stalled
    }

    fn is_stalled(&self) -> bool {
        let started_ms = self.syscall_started_ms.load(Ordering::Relaxed);
        started_ms != 0 && u128::from(now_ms().saturating_sub(started_ms)) > STALL_TIMEOUT.as_millis()
    }
}

/// Tracks a blocking syscall until dropped.
pub(super) struct SyscallTimer<'a>(&'a LogHealth);

impl Drop for SyscallTimer<'_> {
    fn drop(&mut self) {
        self.0.syscall_started_ms.store(0, Ordering::Relaxed);
    }
}

/// Free bytes as of the writer's last check.
pub(super) struct FreeSpace(AtomicU64);

impl Default for FreeSpace {
    /// Treats unknown free space as unlimited.
    fn default() -> Self {
        Self(AtomicU64::new(u64::MAX))
    }
}

impl FreeSpace {
    /// Queries the free space with `fstatvfs`. Anything other than a regular file counts as unlimited.
    pub(super) fn refresh(&self, file: &File) {
        let is_file = file.metadata().is_ok_and(|metadata| metadata.is_file());
        let free = match fstatvfs(file) {
            Ok(stats) if is_file => stats.blocks_available().saturating_mul(stats.fragment_size()),
            _ => u64::MAX,
        };
        self.0.store(free, Ordering::Relaxed);
    }

    fn free(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns a problem if free space has dropped below the reserve.
    pub(super) fn problem(&self) -> Option<Problem> {
        let free = self.free();
        (free < RESERVED_BYTES)
            .then(|| Problem::new(ProblemCode::DiskFull, format!("only {} MiB are free on its disk", free >> 20)))
    }

    /// Returns a warning if free space is low, before new calls are denied.
    pub(super) fn warning(&self) -> Option<Problem> {
        let free = self.free();
        if free >= WARNING_THRESHOLD {
            return None;
        }

        Some(Problem::new(
            ProblemCode::DiskLow,
            format!(
                "{} MiB are free on the audit log's disk; new calls are denied below {} MiB: archive or \
             remove old logs, or set [audit] retain_bytes",
                free >> 20,
                RESERVED_BYTES >> 20
            ),
        ))
    }
}

fn write_problem(error: &std::io::Error) -> Problem {
    let code = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => ProblemCode::DiskFull,
        _ => ProblemCode::AuditUnwritable,
    };
    Problem::new(code, error.to_string())
}

fn now_ms() -> u64 {
    u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX)
}
