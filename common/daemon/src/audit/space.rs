//! What is free on the disk of a log.

use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::sys::statvfs::fstatvfs;

/// With less than this free no new call is allowed: what is left is for the lines of what is open, and of what is refused.
const RESERVED_BYTES: u64 = 64 * 1024 * 1024;
/// With less than this free an operator is told.
const WARNING_THRESHOLD: u64 = 1024 * 1024 * 1024;

/// Free bytes, as they were when the writer looked last.
pub(super) struct FreeSpace(AtomicU64);

impl Default for FreeSpace {
    /// Unknown, as for a device: as much as there could be.
    fn default() -> Self {
        Self(AtomicU64::new(u64::MAX))
    }
}

impl FreeSpace {
    /// Looks again. Anything but a regular file, such as a device, counts as endless.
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

    /// Why no new call is allowed, for people.
    pub(super) fn problem(&self) -> Option<String> {
        let free = self.free();
        (free < RESERVED_BYTES).then(|| format!("only {} MiB are free on its disk", free >> 20))
    }

    /// Warns an operator before new calls are refused.
    pub(super) fn warning(&self) -> Option<String> {
        let free = self.free();
        (free < WARNING_THRESHOLD).then(|| {
            format!(
                "{} MiB are free on the disk of the audit log; below {} MiB new calls are refused: move old logs away",
                free >> 20,
                RESERVED_BYTES >> 20
            )
        })
    }
}
