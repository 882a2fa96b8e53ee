//! Puts a listening socket into the folder of a pod. Its app may write that folder, so at any moment something else can stand under any name.
//!
//! The socket is made in a folder inside that nobody else may enter, gets its mode there, and is moved to its name in one step. So a caller
//! finds the old socket or the new one, never none and never one that is not ready; and moving replaces a link, but never follows it.
//!
//! It also gets a mark there. The app can give it another name, but not take the mark away, and the next broker reads it too.

use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::time::{SystemTime, UNIX_EPOCH};

use nova_daemon::sys::unix_socket;
use nova_proto::broker::Refusal;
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
const MODE: u32 = 0o660;
/// The socket's name until it is moved.
const EARLY: &str = "s";
/// The attribute by which a socket is known that was made here. Only root of the node can change or read it.
const MARK: &str = "trusted.nova.call";

/// What stands under a name, by device and number.
pub(super) type Inode = (u64, u64);

/// What was opened.
pub(super) fn of(opened: BorrowedFd<'_>) -> Option<Inode> {
    let found = fstat(opened).ok()?;
    Some((found.st_dev, found.st_ino))
}

/// Whether a broker has made this, be it an earlier one.
pub(super) fn is_marked(opened: BorrowedFd<'_>) -> bool {
    getxattr_query(format!("/proc/self/fd/{}", opened.as_raw_fd()), MARK).is_ok()
}

/// What stands there now.
pub(super) fn at(folder: BorrowedFd<'_>, file: &SocketFile) -> Option<Inode> {
    let found = statat(folder, file.as_str(), AtFlags::SYMLINK_NOFOLLOW).ok()?;
    Some((found.st_dev, found.st_ino))
}

/// Removes the name, if this still stands there.
pub(super) fn remove(folder: BorrowedFd<'_>, file: &SocketFile, inode: Inode) {
    if at(folder, file) == Some(inode) {
        // Only a name in the folder of the pod: whatever the app has put there in the meantime was its own.
        let _ = unlinkat(folder, file.as_str(), AtFlags::empty());
    }
}

/// Listens there, in place of a socket that somebody has left.
pub(super) fn listen(folder: BorrowedFd<'_>, file: &SocketFile) -> Result<(OwnedFd, Inode), Refusal> {
    match statat(folder, file.as_str(), AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => {}
        Err(error) => return Err(refusal(error)),
        Ok(found) => match FileType::from_raw_mode(found.st_mode) {
            FileType::Socket => {}
            FileType::Symlink => return Err(Refusal::Link),
            _ => return Err(Refusal::NotASocket),
        },
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let own = format!(".mesh-{:x}", now.as_nanos());
    mkdirat(folder, &own, Mode::RWXU).map_err(refusal)?;
    let made = enter(folder, &own).and_then(|own| {
        let made = make(&own).and_then(|made| renameat(&own, EARLY, folder, file.as_str()).map(|()| made));
        if made.is_err() {
            let _ = unlinkat(&own, EARLY, AtFlags::empty());
        }
        made
    });
    let _ = unlinkat(folder, &own, AtFlags::REMOVEDIR);
    made.map_err(refusal)
}

/// Opens the folder that was just made, and no other that the app has put in its place.
fn enter(folder: BorrowedFd<'_>, own: &str) -> rustix::io::Result<OwnedFd> {
    let nowhere_else =
        ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let own = openat2(folder, own, flags, Mode::empty(), nowhere_else)?;
    let is_ours = fstat(&own)?.st_uid == rustix::process::geteuid().as_raw();
    if is_ours { Ok(own) } else { Err(Errno::LOOP) }
}

fn make(own: &OwnedFd) -> rustix::io::Result<(OwnedFd, Inode)> {
    // Whether a socket blocks is the same for all that hold it: nobody may wait in accept(2) for a caller that another one took.
    let socket = unix_socket(SocketType::STREAM)?;
    let path = format!("/proc/self/fd/{}/{EARLY}", own.as_raw_fd());
    bind(&socket, &SocketAddrUnix::new(&path)?)?;
    match lsetxattr(&path, MARK, &[], XattrFlags::empty()) {
        // The kernel has no such attributes, or we are root of a user namespace only. `Listeners` know the socket for a while.
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::PERM) => {}
        // Also where the app has left too little room: a socket without the mark could be called.
        Err(error) => return Err(error),
    }
    chmodat(own, EARLY, Mode::from_raw_mode(MODE), AtFlags::empty())?;
    let made = statat(own, EARLY, AtFlags::SYMLINK_NOFOLLOW)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok((socket, (made.st_dev, made.st_ino)))
}

fn refusal(error: Errno) -> Refusal {
    match error {
        Errno::NOENT => Refusal::Absent,
        Errno::LOOP | Errno::XDEV => Refusal::Link,
        Errno::ISDIR => Refusal::NotASocket,
        Errno::NOSPC => Refusal::FolderFull,
        other => {
            tracing::warn!(error = %other, "cannot make a socket in the folder of a pod");
            Refusal::Failed
        }
    }
}
