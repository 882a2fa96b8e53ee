//! Ownership transfer for a dedicated supervisor's logs and store.
//!
//! They pass to the workload's next supervisor regardless of its UID, and never to another process that is assigned the
//! old UID.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::Path;

use crate::host::{audit_access, dirs};

/// Name of a supervisor's private directory within its workload's directory.
pub(super) const PRIVATE_DIR: &str = "own";

/// Returns the owner of `path`, if it exists.
pub(super) fn owner(path: &Path) -> Option<u32> {
    fs::symlink_metadata(path).ok().map(|meta| meta.uid())
}

/// Reclaims the private directories under `dir` that `user` owns, so that the UID's next holder cannot access them. The
/// user must have no running processes. `audit_gid` can still read the logs, which it may not have exported yet.
pub(super) fn reclaim(dir: &Path, user: u32, audit_gid: Option<u32>) -> io::Result<()> {
    let Ok(entries) = fs::read_dir(dir) else { return Ok(()) };
    for entry in entries.flatten() {
        let private_dir = entry.path().join(PRIVATE_DIR);
        if owner(&private_dir) == Some(user) {
            tracing::debug!(dir = %private_dir.display(), user, "reclaiming a previous supervisor's state");
            lock_down(&private_dir)?;

            if let Some(gid) = audit_gid {
                audit_access::grant_dir(&private_dir, gid)?;
            }
        }
    }
    Ok(())
}

/// Restricts a directory to the agent. Open descriptors can no longer be used to modify it.
pub(super) fn lock_down(dir: &Path) -> io::Result<()> {
    lchown(dir, Some(agent_uid()), None)?;
    fs::set_permissions(dir, Permissions::from_mode(0o700))
}

/// Transfers `private_dir` and its contents to `uid` and `gid`, creating it if necessary.
pub(super) fn hand_over(private_dir: &Path, uid: u32, gid: u32) -> io::Result<()> {
    let previous_uid = owner(private_dir).unwrap_or(uid);
    if previous_uid != uid {
        if previous_uid != agent_uid() {
            // A surviving process of the old owner could redirect the recursive chown out of the directory.
            let remedy =
                format!("stop all processes of user {previous_uid}, then run `chown root {}`", private_dir.display());
            return Err(io::Error::other(remedy));
        }
        tracing::debug!(dir = %private_dir.display(), uid, "handing state over to the next supervisor");
        chown_recursive(private_dir, uid, gid)?;
    }

    dirs::create(private_dir, 0o700, Some(uid), Some(gid))
}

/// Changes ownership recursively without following symlinks. Files with multiple hard links are skipped, since another
/// link may belong to a different user.
fn chown_recursive(dir: &Path, uid: u32, gid: u32) -> io::Result<()> {
    // Lock the directory first, so that a subdirectory cannot be swapped for a symlink mid-walk.
    lock_down(dir)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let meta = entry.metadata()?;
        if meta.is_dir() {
            chown_recursive(&entry.path(), uid, gid)?;
        }
        if meta.is_dir() || meta.nlink() == 1 {
            lchown(entry.path(), Some(uid), Some(gid))?;
        }
    }

    Ok(())
}

fn agent_uid() -> u32 {
    nix::unistd::geteuid().as_raw()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const USERS: [u32; 2] = [64_301, 64_302];

    #[test]
    #[ignore = "needs root"]
    fn transfers_dir_only_after_reclaim() {
        assert_eq!(agent_uid(), 0, "this test needs root");
        let dir = tempfile::tempdir().unwrap();
        let [private_dir, foreign] = ["a/own", "others"].map(|name| dir.path().join(name));
        hand_over(&private_dir, USERS[0], USERS[0]).unwrap();
        let log = private_dir.join("audit.jsonl");
        let store = private_dir.join("store");
        fs::write(&log, "").and_then(|()| lchown(&log, Some(USERS[0]), None)).unwrap();
        fs::write(&foreign, "").and_then(|()| fs::hard_link(&foreign, private_dir.join("name"))).unwrap();
        symlink(&foreign, private_dir.join("link")).unwrap();
        let error = hand_over(&private_dir, USERS[1], USERS[1]).expect_err("the first user may still have processes");
        assert!(error.to_string().contains(&USERS[0].to_string()), "{error}");

        fs::create_dir(&store).unwrap();
        for path in [&private_dir, &store] {
            fs::set_permissions(path, Permissions::from_mode(0o777)).unwrap();
        }

        reclaim(dir.path(), USERS[0], None).unwrap();
        let meta = fs::metadata(&private_dir).unwrap();
        assert_eq!((meta.uid(), meta.mode() & 0o777), (0, 0o700));

        hand_over(&private_dir, USERS[1], USERS[1]).unwrap();
        let owners = [&private_dir, &log, &store, &foreign].map(|path| owner(path));
        assert_eq!(owners, [Some(USERS[1]), Some(USERS[1]), Some(USERS[1]), Some(0)]);

        let mode = fs::metadata(&store).unwrap().mode();
        assert_eq!(mode & 0o777, 0o700, "a writable subdirectory would allow a symlink swap");
    }
}
