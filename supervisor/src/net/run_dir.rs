//! The directory in which the instances of a node keep their locks and coordination sockets.
//!
//! Only the supervisor's user can enter it, so no other user can take a name first or connect to a socket. Abstract
//! socket names would have no such permissions.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::libc;
use nix::unistd::geteuid;
use nova_daemon::files;
use nova_daemon::process::privileges;

/// An error opening or validating the run directory.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot use {path}: {cause}\ncreate it for uid {uid} with mode 0700, or set [node] run_dir",
    path = path.display()
)]
pub struct RunDirError {
    path: PathBuf,
    uid: u32,
    cause: io::Error,
}

/// An open run directory.
#[derive(Debug, Clone)]
pub struct RunDir(Arc<File>);

impl RunDir {
    /// Opens `path`, creating it for the user `run_as` if needed. Only root can create it for another user.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or is accessible to another user.
    pub fn open(path: &Path, run_as: Option<(u32, u32)>) -> Result<Self, RunDirError> {
        let uid = privileges::final_uid(run_as);
        Self::open_private(path, run_as, uid).map_err(|cause| RunDirError { path: path.to_owned(), uid, cause })
    }

    fn open_private(path: &Path, run_as: Option<(u32, u32)>, uid: u32) -> io::Result<Self> {
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent)?;
        }

        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let directory = OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path)?;

        // The other instance may have created it a moment ago.
        if let Some((uid, gid)) = run_as
            && is_unclaimed(path)
        {
            fchown(&directory, Some(uid), Some(gid))?;
        }

        require_private(&directory.metadata()?, uid)?;
        Ok(Self(Arc::new(directory)))
    }

    /// Checks that [`RunDir::open`] would succeed, without modifying anything.
    pub fn check(path: &Path, run_as: Option<(u32, u32)>) -> Result<(), RunDirError> {
        let uid = privileges::final_uid(run_as);
        let result = match fs::symlink_metadata(path) {
            Ok(_) if run_as.is_some() && is_unclaimed(path) => Ok(()),
            Ok(metadata) => require_private(&metadata, uid),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                files::check_writable(path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(Path::new(".")))
            }
            Err(error) => Err(error),
        };
        result.map_err(|cause| RunDirError { path: path.to_owned(), uid, cause })
    }

    /// Returns a path to the entry `name` that is valid in this process, and short enough for a socket address.
    pub fn join(&self, name: &str) -> PathBuf {
        format!("/proc/self/fd/{}/{name}", self.0.as_raw_fd()).into()
    }
}

/// Opens a lock file in a run directory, creating it if needed. Lock files are never removed: that would race with opening.
pub(super) fn open_lock(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(libc::O_CREAT | libc::O_NOFOLLOW | libc::O_NONBLOCK).mode(0o644);

    // On NFS, an exclusive lock needs write access. Elsewhere, the supervisor's user can lock a file that root created.
    match options.clone().write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => options.open(path),
        result => result,
    }
}

/// Takes an exclusive flock(2), which ends with the process. Returns false if another process holds it.
pub(super) fn try_lock(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Returns whether `path` is an empty private directory of the user that started this process.
fn is_unclaimed(path: &Path) -> bool {
    fs::symlink_metadata(path).and_then(|metadata| require_private(&metadata, geteuid().as_raw())).is_ok()
        && fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none())
}

fn require_private(metadata: &Metadata, uid: u32) -> io::Result<()> {
    if !metadata.is_dir() {
        Err(ErrorKind::NotADirectory.into())
    } else if metadata.uid() != uid {
        Err(io::Error::other(format!("it belongs to uid {}", metadata.uid())))
    } else if metadata.mode() & 0o077 != 0 {
        Err(io::Error::other(format!("its mode is {:o}", metadata.mode() & 0o7777)))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn rejects_non_private_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("guests/run");
        let link = dir.path().join("link");
        RunDir::check(&path, None).unwrap();
        RunDir::open(&path, None).unwrap();
        symlink(&path, &link).unwrap();
        let is_rejected = |path, run_as| RunDir::check(path, run_as).is_err() && RunDir::open(path, run_as).is_err();
        assert!(is_rejected(&link, None));

        fs::write(path.join("lock"), "").unwrap();
        assert!(is_rejected(&path, Some((geteuid().as_raw() + 1, 1))), "directory belongs to another user");

        fs::set_permissions(&path, fs::Permissions::from_mode(0o750)).unwrap();
        assert!(is_rejected(&path, None));
    }
}
