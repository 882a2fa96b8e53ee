//! What the supervisors of one workload leave behind, their logs and their store: the next one of that workload gets it, whatever its user
//! is, and nobody else who gets the former user.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::Path;

use crate::folders;

/// The folder that a supervisor has to itself, in that of its workload.
pub(super) const PRIVATE_DIR: &str = "own";

/// Whose folder it is, if it is there.
pub(super) fn owner(path: &Path) -> Option<u32> {
    fs::symlink_metadata(path).ok().map(|meta| meta.uid())
}

/// Takes from a user the folders that it has below `dir`, so that they are closed to whoever gets the user next. It must have no processes.
pub(super) fn reclaim(dir: &Path, user: u32) -> io::Result<()> {
    let dirs = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path().join(PRIVATE_DIR));
    dirs.filter(|private_dir| owner(private_dir) == Some(user)).try_for_each(|private_dir| lock_down(&private_dir))
}

/// Makes a folder ours alone. Who has it open can change nothing in it any more.
pub(super) fn lock_down(dir: &Path) -> io::Result<()> {
    lchown(dir, Some(agent_uid()), None)?;
    fs::set_permissions(dir, Permissions::from_mode(0o700))
}

/// Makes `own` the folder of a user and its group, with what is in it.
pub(super) fn hand_over(private_dir: &Path, uid: u32, gid: u32) -> io::Result<()> {
    let previous_uid = owner(private_dir).unwrap_or(uid);
    if previous_uid != uid {
        if previous_uid != agent_uid() {
            // Who still runs as that one could lead us out of the folder while we give away what is in it.
            let remedy = format!("end what runs as user {previous_uid}, then `chown root {}`", private_dir.display());
            return Err(io::Error::other(remedy));
        }
        chown_recursive(private_dir, uid, gid)?;
    }
    folders::create(private_dir, 0o700, Some(uid), Some(gid))
}

/// A link is given itself, and never what it leads to. A file with another name elsewhere may be somebody else's there, and is not given.
fn chown_recursive(dir: &Path, uid: u32, gid: u32) -> io::Result<()> {
    // Or somebody could put a link in the place of a folder before we go into that.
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
    #[ignore = "root: needs root"]
    fn transfers_dir_only_after_reclaim() {
        assert_eq!(agent_uid(), 0, "this test needs root");
        let dir = tempfile::tempdir().expect("a folder");
        let [private_dir, foreign] = ["a/own", "others"].map(|name| dir.path().join(name));
        hand_over(&private_dir, USERS[0], USERS[0]).expect("it is new");
        let (log, store) = (private_dir.join("audit.jsonl"), private_dir.join("store"));
        fs::write(&log, "").and_then(|()| lchown(&log, Some(USERS[0]), None)).expect("its log");
        fs::write(&foreign, "").and_then(|()| fs::hard_link(&foreign, private_dir.join("name"))).expect("another name");
        symlink(&foreign, private_dir.join("link")).expect("a link");
        let error = hand_over(&private_dir, USERS[1], USERS[1]).expect_err("somebody may run as the first");
        assert!(error.to_string().contains(&USERS[0].to_string()), "{error}");
        fs::create_dir(&store).expect("its store");
        for path in [&private_dir, &store] {
            fs::set_permissions(path, Permissions::from_mode(0o777)).expect("as a hostile one leaves it");
        }
        reclaim(dir.path(), USERS[0]).expect("taken");
        let meta = fs::metadata(&private_dir).expect("it is there");
        assert_eq!((meta.uid(), meta.mode() & 0o777), (0, 0o700));
        hand_over(&private_dir, USERS[1], USERS[1]).expect("handed over");
        let owners = [&private_dir, &log, &store, &foreign].map(|path| owner(path));
        assert_eq!(owners, [Some(USERS[1]), Some(USERS[1]), Some(USERS[1]), Some(0)]);
        let mode = fs::metadata(&store).expect("it is there").mode();
        assert_eq!(mode & 0o777, 0o700, "somebody else could have led us out of it");
    }
}
