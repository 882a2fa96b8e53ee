//! What the supervisors of one workload leave behind, their logs and their store: the next one of that workload gets it, whatever its user
//! is, and nobody else who gets the former user.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::Path;

use crate::folders;

/// The folder that a supervisor has to itself, in that of its workload.
pub(super) const OWN: &str = "own";

/// Whose folder it is, if it is there.
pub(super) fn owner(own: &Path) -> Option<u32> {
    fs::symlink_metadata(own).ok().map(|meta| meta.uid())
}

/// Takes from a user the folders that it has below `dir`, so that they are closed to whoever gets the user next. It must have no processes.
pub(super) fn take_back(dir: &Path, user: u32) -> io::Result<()> {
    let all = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path().join(OWN));
    all.filter(|own| owner(own) == Some(user)).try_for_each(|own| close(&own))
}

/// Makes a folder ours alone. Who has it open can change nothing in it any more.
pub(super) fn close(folder: &Path) -> io::Result<()> {
    lchown(folder, Some(ours()), None)?;
    fs::set_permissions(folder, Permissions::from_mode(0o700))
}

/// Makes `own` the folder of a user and its group, with what is in it.
pub(super) fn hand_over(own: &Path, uid: u32, gid: u32) -> io::Result<()> {
    let last = owner(own).unwrap_or(uid);
    if last != uid {
        if last != ours() {
            // Who still runs as that one could lead us out of the folder while we give away what is in it.
            let remedy = format!("end what runs as user {last}, then `chown root {}`", own.display());
            return Err(io::Error::other(remedy));
        }
        give_all(own, uid, gid)?;
    }
    folders::make(own, 0o700, Some(uid), Some(gid))
}

/// A link is given itself, and never what it leads to. A file with another name elsewhere may be somebody else's there, and is not given.
fn give_all(folder: &Path, uid: u32, gid: u32) -> io::Result<()> {
    // Or somebody could put a link in the place of a folder before we go into that.
    close(folder)?;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let meta = entry.metadata()?;
        if meta.is_dir() {
            give_all(&entry.path(), uid, gid)?;
        }
        if meta.is_dir() || meta.nlink() == 1 {
            lchown(entry.path(), Some(uid), Some(gid))?;
        }
    }
    Ok(())
}

fn ours() -> u32 {
    nix::unistd::geteuid().as_raw()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const USERS: [u32; 2] = [64_301, 64_302];

    #[test]
    #[ignore = "root: needs root"]
    fn what_a_user_had_is_closed_to_whoever_gets_it_next_and_handed_to_the_workloads_next_supervisor() {
        assert_eq!(ours(), 0, "this test needs root");
        let dir = tempfile::tempdir().expect("a folder");
        let [own, others] = ["a/own", "others"].map(|name| dir.path().join(name));
        hand_over(&own, USERS[0], USERS[0]).expect("it is new");
        let (log, store) = (own.join("audit.jsonl"), own.join("store"));
        fs::write(&log, "").and_then(|()| lchown(&log, Some(USERS[0]), None)).expect("its log");
        fs::write(&others, "").and_then(|()| fs::hard_link(&others, own.join("name"))).expect("another name");
        symlink(&others, own.join("link")).expect("a link");
        let refused = hand_over(&own, USERS[1], USERS[1]).expect_err("somebody may run as the first");
        assert!(refused.to_string().contains(&USERS[0].to_string()), "{refused}");
        fs::create_dir(&store).expect("its store");
        for open in [&own, &store] {
            fs::set_permissions(open, Permissions::from_mode(0o777)).expect("as a hostile one leaves it");
        }
        take_back(dir.path(), USERS[0]).expect("taken");
        let closed = fs::metadata(&own).expect("it is there");
        assert_eq!((closed.uid(), closed.mode() & 0o777), (0, 0o700));
        hand_over(&own, USERS[1], USERS[1]).expect("handed over");
        let owners = [&own, &log, &store, &others].map(|path| owner(path));
        assert_eq!(owners, [Some(USERS[1]), Some(USERS[1]), Some(USERS[1]), Some(0)]);
        let mode = fs::metadata(&store).expect("it is there").mode();
        assert_eq!(mode & 0o777, 0o700, "somebody else could have led us out of it");
    }
}
