//! Gives a dedicated supervisor the directory with its workload's SVID files and credentials.
//!
//! The supervisor's user owns the files, because a supervisor refuses keys that others can read. The directories keep
//! their owner and only admit its group, so it cannot redirect the agent or the files' writer with a symlink.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use nova_daemon::file_watch::{FileVersions, FileWatcher, versions_in};
use nova_daemon::files::unless_missing;

use crate::host::dirs;

/// The subdirectory that becomes `[identity] dir`.
pub(super) const SVIDS: &str = "svids";
/// The subdirectory that becomes `[credentials] dir`.
pub(super) const CREDENTIALS: &str = "credentials";
const DIR_MODE: u32 = 0o750;

/// One workload's directory, and the IDs of its supervisor.
pub(super) struct SecretsDir {
    pub(super) path: PathBuf,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl SecretsDir {
    /// Creates the directories, which the supervisor's sandbox needs at startup, and grants access to their files.
    pub(super) fn prepare(&self) -> io::Result<()> {
        for name in [SVIDS, CREDENTIALS] {
            let dir = self.path.join(name);
            if !dir.exists() {
                dirs::create(&dir, DIR_MODE, None, Some(self.gid))?;
            }
        }
        self.grant(&self.path)
    }

    /// Grants access to files that are added or replaced, until the future is dropped.
    pub(super) async fn follow(self) {
        let mut watcher = FileWatcher::default();
        loop {
            watcher.next(|| versions_beneath(&self.path)).await;
            if let Err(error) = self.grant(&self.path) {
                tracing::warn!(%error, "failed to give {} to its supervisor; retrying", self.path.display());
                watcher.schedule_retry();
            }
        }
    }

    /// Follows no symlink. Skips files with several hard links, since another link may be another workload's.
    fn grant(&self, path: &Path) -> io::Result<()> {
        let meta = fs::symlink_metadata(path)?;
        if meta.is_file() && meta.nlink() == 1 && meta.uid() != self.uid {
            lchown(path, Some(self.uid), Some(self.gid))?;
        }
        if !meta.is_dir() {
            return Ok(());
        }

        if meta.gid() != self.gid || meta.mode() & 0o777 != DIR_MODE {
            // The mode comes first, so that the group never has write access.
            fs::set_permissions(path, Permissions::from_mode(0o700))?;
            lchown(path, None, Some(self.gid))?;
            fs::set_permissions(path, Permissions::from_mode(DIR_MODE))?;
        }

        for entry in fs::read_dir(path)? {
            // A temporary file may have been renamed since the listing.
            unless_missing(self.grant(&entry?.path()))?;
        }
        Ok(())
    }
}

/// Closes the workloads' directories in `parent` that admit `gid`, before the ID passes to another workload.
pub(super) fn revoke(parent: &Path, gid: u32) -> io::Result<()> {
    for entry in unless_missing(fs::read_dir(parent))?.into_iter().flatten() {
        let entry = entry?;
        let meta = entry.metadata()?;
        if meta.is_dir() && meta.gid() == gid {
            fs::set_permissions(entry.path(), Permissions::from_mode(0o700))?;
        }
    }
    Ok(())
}

fn versions_beneath(dir: &Path) -> FileVersions {
    let mut versions = versions_in(dir);
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            versions.extend(versions_beneath(&entry.path()));
        }
    }
    versions
}
