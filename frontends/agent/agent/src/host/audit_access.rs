//! Lets a group read the audit log in a daemon's private directory.
//!
//! In a setgid directory, the daemon creates its log files with mode 0640. Its other files stay closed to the group.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use nova_daemon::audit::rotations;
use nova_daemon::files::unless_missing;
use rustix::fs::{Mode, OFlags};

/// Lets `gid` read `audit.jsonl` in `dir`, and its present and future rotations. The daemon may be running, and need
/// not be trusted. The ancestors of `dir` must be.
///
/// # Errors
/// Fails if a group or a mode cannot be changed.
pub fn grant(dir: &Path, gid: u32) -> io::Result<()> {
    grant_dir(dir, gid)?;

    let owner = fs::metadata(dir)?.uid();
    let log = dir.join("audit.jsonl");
    unless_missing(grant_file(&log, owner, gid))?;

    // If the log is a symlink, its rotations are elsewhere.
    for path in rotations(&log).iter().filter(|path| path.parent() == Some(dir)) {
        unless_missing(grant_file(path, owner, gid))?;
    }

    Ok(())
}

/// Lets `gid` list `dir`, and makes it the group of new files.
pub(crate) fn grant_dir(dir: &Path, gid: u32) -> io::Result<()> {
    chown(dir, None, Some(gid))?;
    fs::set_permissions(dir, Permissions::from_mode(0o2750))
}

/// Skips anything but a regular file of `owner`, since a link could lead to another user's key.
fn grant_file(path: &Path, owner: u32, gid: u32) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);

    let log_meta = file.metadata()?;
    let is_own_log = log_meta.is_file() && log_meta.uid() == owner;
    if !is_own_log {
        return Ok(());
    }

    let pinned = format!("/proc/self/fd/{}", file.as_raw_fd());
    chown(&pinned, None, Some(gid))?;
    fs::set_permissions(&pinned, Permissions::from_mode(0o640))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const OWNER: u32 = 64_311;
    const GROUP: u32 = 64_312;

    #[test]
    #[ignore = "needs root"]
    fn grants_only_own_logs() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        chown(&dir, Some(OWNER), None).unwrap();

        let files = [
            ("audit.jsonl", OWNER, true),
            ("audit.jsonl.1", OWNER, true),
            ("key", OWNER, false),
            ("foreign", 0, false),
        ];
        for (name, owner, _) in files {
            File::create(path(name)).unwrap().set_permissions(Permissions::from_mode(0o600)).unwrap();
            chown(path(name), Some(owner), None).unwrap();
        }
        symlink("key", path("audit.jsonl.2")).unwrap();
        fs::hard_link(path("foreign"), path("audit.jsonl.3")).unwrap();

        grant(dir.path(), GROUP).unwrap();

        for (name, _, is_granted) in files {
            let meta = fs::metadata(path(name)).unwrap();
            assert_eq!(meta.gid() == GROUP, is_granted, "{name}");
            assert_eq!(meta.mode() & 0o777, if is_granted { 0o640 } else { 0o600 }, "{name}");
        }
    }
}
