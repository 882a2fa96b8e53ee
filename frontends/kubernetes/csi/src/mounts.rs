//! Removes mounts. The kernel's mount table is the driver's only state and survives driver restarts.

use std::path::Path;
use std::{fs, io};

use nova_daemon::files::unless_missing;
use rustix::io::Errno;
use rustix::mount::UnmountFlags;

/// Unmounts everything at `path`. A busy mount is detached lazily.
pub(crate) fn unmount(path: &Path) -> io::Result<()> {
    loop {
        match rustix::mount::unmount(path, UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            // Nothing is mounted there, or the directory does not exist.
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(Errno::BUSY) => {
                tracing::warn!(path = %path.display(), "volume is still in use; detaching it lazily");
                rustix::mount::unmount(path, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH)?;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Removes an empty directory if it exists.
pub(crate) fn remove_dir(path: &Path) -> io::Result<()> {
    unless_missing(fs::remove_dir(path)).map(drop)
}
