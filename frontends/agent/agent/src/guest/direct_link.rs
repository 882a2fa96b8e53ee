//! The directories of a direct link, which connects a container or a runc pod to its supervisors.
//!
//! | In `<guest root>/<pod>` | Listeners | In the guest's `/run/nova/link` |
//! |---|---|---|
//! | `host/<port>` | The network and syscall supervisors | Read-only |
//! | `guest/<port>` | `nova-init` and the relay | Writable |
//!
//! The two sides share no user or group, so both directories are open to all. On the host, the pod's directory restricts
//! access to them. In the guest, the app's mount namespace does not contain them.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::{fs, io};

use nova_daemon::files::remove_tree;
use nova_proto::link::{GUEST_SOCKET_DIR, HOST_SOCKET_DIR};
use rustix::fs::{Mode, OFlags, fchmod, mkdirat, open, openat};
use rustix::io::Errno;

/// Supervisors can write to the pod's directory, and a planted symlink must not redirect a change of mode.
const REAL_DIR: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Creates both directories. Removes the previous boot's sockets, but leaves the supervisors' in place.
pub(super) fn create_dirs(pod_dir: &Path) -> io::Result<()> {
    let parent = open(pod_dir, REAL_DIR, Mode::empty())?;

    let host_dir = pod_dir.join(HOST_SOCKET_DIR);
    if host_dir.is_symlink() {
        fs::remove_file(host_dir)?;
    }
    create_dir(&parent, HOST_SOCKET_DIR, 0o777)?;

    // The sticky bit keeps the relay from replacing the sockets of `nova-init`.
    remove_tree(&pod_dir.join(GUEST_SOCKET_DIR))?;
    create_dir(&parent, GUEST_SOCKET_DIR, 0o1777)
}

fn create_dir(parent: &OwnedFd, name: &str, mode: u32) -> io::Result<()> {
    match mkdirat(parent, name, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }

    let dir = openat(parent, name, REAL_DIR, Mode::empty())?;
    Ok(fchmod(dir, Mode::from_raw_mode(mode))?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn keeps_only_supervisor_sockets() {
        let pod = tempfile::tempdir().unwrap();
        let sockets = ["host/15001", "guest/15080"].map(|name| pod.path().join(name));
        create_dirs(pod.path()).unwrap();
        for socket in &sockets {
            fs::write(socket, "").unwrap();
        }

        create_dirs(pod.path()).unwrap();
        assert_eq!(sockets.map(|socket| socket.exists()), [true, false]);
    }

    #[test]
    fn replaces_planted_symlinks() {
        let pod = tempfile::tempdir().unwrap();
        let victim = tempfile::tempdir().unwrap();
        let permissions = victim.path().metadata().unwrap().permissions();
        for name in ["host", "guest"] {
            symlink(victim.path(), pod.path().join(name)).unwrap();
        }

        create_dirs(pod.path()).unwrap();
        assert_eq!(victim.path().metadata().unwrap().permissions(), permissions);
    }
}
