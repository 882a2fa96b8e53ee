//! The free space that image data must leave, because supervisors deny all calls while they cannot write audit logs.

use std::io::{self, Write};
use std::path::Path;

use rustix::fs::statvfs;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

const MAX_FLOOR_BYTES: u64 = 512 << 20;
const MAX_FLOOR_INODES: u64 = 10_000;

/// The room that some files take on a file system.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Footprint {
    pub bytes: u64,
    pub inodes: u64,
}

/// A writer that reports a full disk at the [`floor`].
#[derive(Debug)]
pub struct FloorWriter<'a, W> {
    dir: &'a Path,
    inner: W,
}

/// Returns the bytes to keep free on a file system of `total` bytes.
pub fn floor(total: u64) -> u64 {
    MAX_FLOOR_BYTES.min(total / 10)
}

/// Returns the inodes to keep free on a file system that has `total` of them.
pub fn inode_floor(total: u64) -> u64 {
    MAX_FLOOR_INODES.min(total / 10)
}

impl Footprint {
    /// Fails with `ENOSPC` if the files would take the file system of `dir` below its floor.
    pub fn check(self, dir: &Path) -> io::Result<()> {
        let stat = statvfs(dir)?;
        let spare_bytes = (stat.f_bavail * stat.f_frsize).saturating_sub(floor(stat.f_blocks * stat.f_frsize));
        let spare_inodes = stat.f_favail.saturating_sub(inode_floor(stat.f_files));

        // A file system without a limit reports a total of zero.
        let lacks_bytes = stat.f_blocks > 0 && self.bytes > spare_bytes;
        let lacks_inodes = stat.f_files > 0 && self.inodes > spare_inodes;
        if lacks_bytes || lacks_inodes { Err(Errno::NOSPC.into()) } else { Ok(()) }
    }
}

impl<'a, W> FloorWriter<'a, W> {
    /// Wraps a writer whose data ends up in `dir`.
    pub fn new(dir: &'a Path, inner: W) -> Self {
        Self { dir, inner }
    }
}

impl<W: Write> Write for FloorWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Footprint { bytes: bytes.len() as u64, inodes: 0 }.check(self.dir)?;
        self.inner.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
