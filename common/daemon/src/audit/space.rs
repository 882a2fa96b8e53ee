//! Free space tracking for the file system that holds an audit log.

use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::sys::statvfs::fstatvfs;

/// Below this many free bytes, new calls are denied. The reserve is for records of open connections and of denials.
const RESERVED_BYTES: u64 = 64 * 1024 * 1024;
/// Below this many free bytes, operators are warned.
const WARNING_THRESHOLD: u64 = 1024 * 1024 * 1024;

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
        let free = fstatvfs(file).ok().filter(|_| is_file);
        self.set(free.map_or(u64::MAX, |free| free.blocks_available().saturating_mul(free.fragment_size())));
    }

    pub(super) fn free(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn set(&self, free: u64) {
        self.0.store(free, Ordering::Relaxed);
    }

    /// Returns an error message if free space has dropped below the reserve.
    pub(super) fn problem(&self) -> Option<String> {
        let free = self.free();
        (free < RESERVED_BYTES).then(|| format!("only {} MiB are free on its disk", free >> 20))
    }

    /// Returns a warning if free space is low, before new calls are denied.
    pub(super) fn warning(&self) -> Option<String> {
        let free = self.free();
        (free < WARNING_THRESHOLD).then(|| {
            format!(
                "{} MiB are free on the audit log's disk; new calls are denied below {} MiB: archive or \
                 remove old logs",
                free >> 20,
                RESERVED_BYTES >> 20
            )
        })
    }
}
