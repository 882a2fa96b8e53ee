//! Binds a listener in a pod's directory. The app can write to that directory, so any entry may be replaced at any
//! time.
//!
//! The socket is bound and given its mode in a private subdirectory, then renamed into position. Clients therefore
//! always find either the old socket or the fully initialized new one, and `rename(2)` replaces a symlink without
//! following it.
//!
//! The socket is also marked with an extended attribute. The app can rename it but cannot remove the mark, which
//! survives a broker restart.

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

/// Large enough to queue a busy app's connections while a supervisor is replaced.
const BACKLOG: i32 = 4096;
/// Socket mode. The socket inherits the app's group from the directory.
const SOCKET_MODE: u32 = 0o660;
/// Name of the socket in the staging directory.
const STAGING_NAME: &str = "s";
/// Extended attribute that marks the broker's sockets. Only root on the host can read or change `trusted.*` attributes.
const MARKER_XATTR: &str = "trusted.nova.call";

/// A file's device and inode number.
pub(super) type Inode = (u64, u64);

/// Returns the inode of an open file.
pub(super) fn inode_of(fd: BorrowedFd<'_>) -> Option<Inode> {
    let stat = fstat(fd).ok()?;
    Some((stat.st_dev, stat.st_ino))
}

/// Returns whether this or an earlier broker process created the file.
pub(super) fn is_marked(fd: BorrowedFd<'_>) -> bool {
    getxattr_query(format!("/proc/self/fd/{}", fd.as_raw_fd()), MARKER_XATTR).is_ok()
}

/// Returns the inode currently linked as `file`, without following symlinks.
pub(super) fn inode_at(dir: BorrowedFd<'_>, file: &SocketFile) -> Option<Inode> {
    let stat = statat(dir, file.as_str(), AtFlags::SYMLINK_NOFOLLOW).ok()?;
    Some((stat.st_dev, stat.st_ino))
}

/// Unlinks `file` if it still refers to `inode`.
pub(super) fn remove(dir: BorrowedFd<'_>, file: &SocketFile, inode: Inode) {
    if inode_at(dir, file) == Some(inode) {
        // The race is harmless: at worst this unlinks a file that the app put in its own directory.
        let _ = unlinkat(dir, file.as_str(), AtFlags::empty());
    }
}

/// Binds a listener as `file`, replacing an existing socket.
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

    let bound = bind_through_staging(dir, &staging_name, file);
    let _ = unlinkat(dir, &staging_name, AtFlags::REMOVEDIR);
    bound.map_err(to_broker_error)
}

/// Binds a listener in the staging directory and moves it to `file`, leaving the staging directory empty.
fn bind_through_staging(
    dir: BorrowedFd<'_>,
    staging_name: &str,
    file: &SocketFile,
) -> rustix::io::Result<(OwnedFd, Inode)> {
    let staging = open_staging_dir(dir, staging_name)?;
    let bound = bind_and_move(&staging, dir, file);
    if bound.is_err() {
        let _ = unlinkat(&staging, STAGING_NAME, AtFlags::empty());
    }
    bound
}

/// Opens the staging directory, verifying that the app has not replaced it.
fn open_staging_dir(dir: BorrowedFd<'_>, staging_name: &str) -> rustix::io::Result<OwnedFd> {
    let resolve =
        ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let staging = openat2(dir, staging_name, flags, Mode::empty(), resolve)?;
    let is_ours = fstat(&staging)?.st_uid == rustix::process::geteuid().as_raw();
    if is_ours { Ok(staging) } else { Err(Errno::LOOP) }
}

fn bind_and_move(staging: &OwnedFd, dir: BorrowedFd<'_>, file: &SocketFile) -> rustix::io::Result<(OwnedFd, Inode)> {
    // `O_NONBLOCK` is shared by all holders, and none may block in accept(2) after another took the connection.
    let socket = unix_socket(SocketType::STREAM)?;
    let path = format!("/proc/self/fd/{}/{STAGING_NAME}", staging.as_raw_fd());
    let address = SocketAddrUnix::new(&path)?;
    bind(&socket, &address)?;

    match lsetxattr(&path, MARKER_XATTR, &[], XattrFlags::empty()) {
        // The kernel lacks xattr support, or the driver is only root in a user namespace. `Listeners` then tracks the
        // socket by inode for a while.
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::PERM) => {}
        // This includes a volume that the app has filled up, because an unmarked socket could be dialled.
        Err(error) => return Err(error),
    }

    chmodat(staging, STAGING_NAME, Mode::from_raw_mode(SOCKET_MODE), AtFlags::empty())?;
    let stat = statat(staging, STAGING_NAME, AtFlags::SYMLINK_NOFOLLOW)?;
    rustix::net::listen(&socket, BACKLOG)?;

    renameat(staging, STAGING_NAME, dir, file.as_str())?;
    Ok((socket, (stat.st_dev, stat.st_ino)))
}

fn to_broker_error(error: Errno) -> BrokerError {
    match error {
        Errno::NOENT => BrokerError::Absent,
        Errno::LOOP | Errno::XDEV => BrokerError::Symlink,
        Errno::ISDIR => BrokerError::NotASocket,
        Errno::NOSPC => BrokerError::DirFull,
        other => {
            tracing::warn!(error = %other, "failed to create a socket in the pod directory");
            BrokerError::Failed
        }
    }
}
