//! Listeners for guest-initiated connections.
//!
//! On hybrid vsock a full backlog stalls every stream of the VM. Accept loops therefore pause only briefly, while
//! earlier connections are dispatched, so that a backlog fills only when its own guest floods it.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nova_proto::link::HOST_SOCKET_DIR;

use super::GuestSocket;
use crate::net::peer;
use crate::net::unix::UnixListener;
use crate::sys::unix_socket;

/// Large enough to hold a burst of connections from an entire VM.
pub(super) const BACKLOG: i32 = 4096;

/// A listener in one pod's directory. The path identifies the guest.
pub struct PodListener {
    socket: UnixListener,
    path: PathBuf,
    peer: ExpectedPeer,
}

/// The process that may connect to a [`PodListener`], with its UID.
#[derive(Clone, Copy)]
enum ExpectedPeer {
    Vmm(u32),
    /// A container's relay. Its `nova-init` also connects, as root.
    Relay(u32),
}

/// The result of [`PodListener::accept`].
pub enum AcceptOutcome {
    /// A connection from the guest.
    Guest(GuestSocket),
    /// The peer was another user, and the connection was closed.
    WrongPeer,
}

impl PodListener {
    /// Binds `<vm_socket>_<port>` for hybrid vsock, replacing a stale socket left by a previous process.
    ///
    /// # Errors
    /// Fails if the path cannot be bound or is an existing file other than a socket.
    pub fn bind_hybrid(vm_socket: &Path, port: u32, vmm_uid: u32) -> io::Result<Self> {
        let mut name = vm_socket.as_os_str().to_owned();
        name.push(format!("_{port}"));
        Self::bind(Path::new(&name), ExpectedPeer::Vmm(vmm_uid))
    }

    /// Binds `<pod_dir>/host/<port>` for a direct link. The container must not be able to write to that directory.
    ///
    /// # Errors
    /// As for [`Self::bind_hybrid`].
    pub fn bind_direct(pod_dir: &Path, port: u32, relay_uid: u32) -> io::Result<Self> {
        let path = pod_dir.join(HOST_SOCKET_DIR).join(port.to_string());
        Self::bind(&path, ExpectedPeer::Relay(relay_uid))
    }

    fn bind(path: &Path, peer: ExpectedPeer) -> io::Result<Self> {
        match listen(path, peer) {
            Ok(socket) => Ok(Self { socket, path: path.to_owned(), peer }),
            Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        }
    }

    /// Returns the socket's path. The endpoint's owner is responsible for removing it.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Accepts a connection and checks the peer's UID.
    ///
    /// # Errors
    /// Returns errors from accept(2). The caller should back off when out of descriptors.
    pub async fn accept(&self) -> io::Result<AcceptOutcome> {
        let stream = self.socket.accept_socket().await?;
        if !self.peer.admits(peer::uid(&stream)?) {
            return Ok(AcceptOutcome::WrongPeer);
        }
        Ok(AcceptOutcome::Guest(stream))
    }
}

impl ExpectedPeer {
    fn admits(self, uid: u32) -> bool {
        match self {
            Self::Vmm(vmm_uid) => uid == vmm_uid,
            Self::Relay(relay_uid) => uid == relay_uid || uid == 0,
        }
    }

    fn needs_world_access(self) -> bool {
        match self {
            Self::Vmm(uid) => uid != 0 && uid != nix::unistd::geteuid().as_raw(),
            Self::Relay(_) => true,
        }
    }
}

fn listen(path: &Path, peer: ExpectedPeer) -> io::Result<UnixListener> {
    remove_stale_socket(path)?;
    let socket = socket2::Socket::from(unix_socket(rustix::net::SocketType::STREAM)?);
    socket.bind(&socket2::SockAddr::unix(path)?)?;

    if peer.needs_world_access() {
        make_world_connectable(path)?;
    }

    socket.listen(BACKLOG)?;
    UnixListener::new(OwnedFd::from(socket).into())
}

/// Sets mode 0666, because the peer runs as a separate user that shares no group with us.
///
/// Access is restricted by the directory's permissions and the peer UID check. The VMM can write to the directory, so
/// the mode is set through an `O_PATH | O_NOFOLLOW` descriptor that cannot be redirected by a symlink.
fn make_world_connectable(path: &Path) -> io::Result<()> {
    let flags = nix::libc::O_PATH | nix::libc::O_NOFOLLOW;
    let file = std::fs::OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    if !file.metadata()?.file_type().is_socket() {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, "socket was replaced by another file"));
    }
    let proc_path = format!("/proc/self/fd/{}", file.as_raw_fd());
    std::fs::set_permissions(proc_path, std::fs::Permissions::from_mode(0o666))
}

fn remove_stale_socket(path: &Path) -> io::Result<()> {
    match std::fs::symlink_metadata(path) {
        Ok(meta) if meta.file_type().is_socket() => std::fs::remove_file(path),
        Ok(_) => Err(io::Error::new(io::ErrorKind::AlreadyExists, "path exists and is not a socket")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admits_only_relay_and_init() {
        assert_eq!([7, 0, 8].map(|uid| ExpectedPeer::Relay(7).admits(uid)), [true, true, false]);
        assert_eq!([7, 0, 8].map(|uid| ExpectedPeer::Vmm(7).admits(uid)), [true, false, false]);
    }
}
