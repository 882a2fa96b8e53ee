//! Puts a listening socket into the folder of a pod. Its app may write that folder, so at any moment something else can stand under any name.
//!
//! The socket is made in a folder inside that nobody else may enter, gets its mode there, and is moved to its name in one step. So a caller
//! finds the old socket or the new one, never none and never one that is not ready; and moving replaces a link, but never follows it.
//!
//! It also gets a mark there. The app can give it another name, but not take the mark away, and the next broker reads it too.

use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::time::{SystemTime, UNIX_EPOCH};

use nova_daemon::sys::unix_socket;
use nova_proto::broker::BrokerError;
use nova_proto::uds::SocketFile;
use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, ResolveFlags, XattrFlags, chmodat, fstat, getxattr_query, lsetxattr, mkdirat,
    openat2, renameat, statat, unlinkat,
};
use rustix::io::Errno;
use rustix::net::{SocketAddrUnix, SocketType, bind};

/// Deep enough that the callers of a busy app wait here while a supervisor is replaced by another.
const BACKLOG: i32 = 4096;
/// The folder gives the socket its group, which is the app's.
const SOCKET_MODE: u32 = 0o660;
/// The socket's name until it is moved.
const STAGING_NAME: &str = "s";
/// The attribute by which a socket is known that was made here. Only root of the node can change or read it.
const MARKER_XATTR: &str = "trusted.nova.call";

/// What stands under a name, by device and number.
pub(super) type Inode = (u64, u64);

/// What was opened.
pub(super) fn inode_of(fd: BorrowedFd<'_>) -> Option<Inode> {
    let stat = fstat(fd).ok()?;
    Some((stat.st_dev, stat.st_ino))
}

/// Whether a broker has made this, be it an earlier one.
pub(super) fn is_marked(fd: BorrowedFd<'_>) -> bool {
    getxattr_query(format!("/proc/self/fd/{}", fd.as_raw_fd()), MARKER_XATTR).is_ok()
}

/// What stands there now.
pub(super) fn inode_at(dir: BorrowedFd<'_>, file: &SocketFile) -> Option<Inode> {
    let stat = statat(dir, file.as_str(), AtFlags::SYMLINK_NOFOLLOW).ok()?;
    Some((stat.st_dev, stat.st_ino))
}

/// Removes the name, if this still stands there.
pub(super) fn remove(dir: BorrowedFd<'_>, file: &SocketFile, inode: Inode) {
    if inode_at(dir, file) == Some(inode) {
        // Only a name in the folder of the pod: whatever the app has put there in the meantime was its own.
        let _ = unlinkat(dir, file.as_str(), AtFlags::empty());
    }
}

/// Listens there, in place of a socket that somebody has left.
pub(super) fn listen(dir: BorrowedFd<'_>, file: &SocketFile) -> Result<(OwnedFd, Inode), BrokerError> {
    match statat(dir, file.as_str(), AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => {}
        Err(error) => return Err(to_broker_error(error)),
        Ok(stat) => match FileType::from_raw_mode(stat.st_mode) {
            FileType::Socket => {}
            FileType::Symlink => return Err(BrokerError::Symlink),
            _ => return Err(BrokerError::NotASocket),
        },
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let staging_name = format!(".mesh-{:x}", now.as_nanos());
    mkdirat(dir, &staging_name, Mode::RWXU).map_err(to_broker_error)?;
    let bound = open_staging_dir(dir, &staging_name).and_then(|staging| {
        let bound = bind_staged(&staging).and_then(|bound| renameat(&staging, STAGING_NAME, dir, file.as_str()).map(|()| bound));
        if bound.is_err() {
            let _ = unlinkat(&staging, STAGING_NAME, AtFlags::empty());
        }
        bound
    });
    let _ = unlinkat(dir, &staging_name, AtFlags::REMOVEDIR);
    bound.map_err(to_broker_error)
}

/// Opens the folder that was just made, and no other that the app has put in its place.
fn open_staging_dir(dir: BorrowedFd<'_>, staging_name: &str) -> rustix::io::Result<OwnedFd> {
    let resolve =
        ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let staging = openat2(dir, staging_name, flags, Mode::empty(), resolve)?;
    let is_ours = fstat(&staging)?.st_uid == rustix::process::geteuid().as_raw();
    if is_ours { Ok(staging) } else { Err(Errno::LOOP) }
}

fn bind_staged(staging: &OwnedFd) -> rustix::io::Result<(OwnedFd, Inode)> {
    // Whether a socket blocks is the same for all that hold it: nobody may wait in accept(2) for a caller that another one took.
    let socket = unix_socket(SocketType::STREAM)?;
    let path = format!("/proc/self/fd/{}/{STAGING_NAME}", staging.as_raw_fd());
    bind(&socket, &SocketAddrUnix::new(&path)?)?;
    match lsetxattr(&path, MARKER_XATTR, &[], XattrFlags::empty()) {
        // The kernel has no such attributes, or we are root of a user namespace only. `Listeners` know the socket for a while.
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::PERM) => {}
        // Also where the app has left too little room: a socket without the mark could be called.
        Err(error) => return Err(error),
    }
    chmodat(staging, STAGING_NAME, Mode::from_raw_mode(SOCKET_MODE), AtFlags::empty())?;
    let stat = statat(staging, STAGING_NAME, AtFlags::SYMLINK_NOFOLLOW)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok((socket, (stat.st_dev, stat.st_ino)))
}

fn to_broker_error(error: Errno) -> BrokerError {
    match error {
        Errno::NOENT => BrokerError::Absent,
        Errno::LOOP | Errno::XDEV => BrokerError::Symlink,
        Errno::ISDIR => BrokerError::NotASocket,
        Errno::NOSPC => BrokerError::DirFull,
        other => {
            tracing::warn!(error = %other, "cannot make a socket in the folder of a pod");
            BrokerError::Failed
        }
    }
}
