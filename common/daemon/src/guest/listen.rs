//! Listeners for guest-initiated connections.
//!
//! On hybrid vsock a full backlog stalls every stream of the VM. Accept loops therefore pause only briefly, while
//! earlier connections are dispatched, so that a backlog fills only when its own guest floods it.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::GuestSocket;
use crate::net::peer;
use crate::net::unix::UnixListener;
use crate::sys::unix_socket;

/// Large enough to hold a burst of connections from an entire VM.
pub(super) const BACKLOG: i32 = 4096;

/// The hybrid vsock listener of one VM, at `<socket>_<port>`. The path identifies the guest.
pub struct HybridListener {
    socket: UnixListener,
    path: PathBuf,
    vmm_uid: u32,
}

/// The result of [`HybridListener::accept`].
pub enum AcceptOutcome {
    /// A connection from the VM.
    Guest(GuestSocket),
    /// The peer was not the VM's VMM, and the connection was closed.
    WrongPeer,
}

impl HybridListener {
    /// Binds `<vm_socket>_<port>`, replacing a stale socket left by a previous process.
    ///
    /// # Errors
    /// Fails if the path cannot be bound or is an existing file other than a socket.
    pub fn bind(vm_socket: &Path, port: u32, vmm_uid: u32) -> io::Result<Self> {
        let mut name = vm_socket.as_os_str().to_owned();
        name.push(format!("_{port}"));
        let path = PathBuf::from(name);
        remove_stale_socket(&path)?;
        let socket = socket2::Socket::from(unix_socket(rustix::net::SocketType::STREAM)?);
        socket.bind(&socket2::SockAddr::unix(&path)?)?;

        if vmm_uid != 0 && vmm_uid != nix::unistd::geteuid().as_raw() {
            make_world_connectable(&path)?;
        }

        socket.listen(BACKLOG)?;
        Ok(Self { socket: UnixListener::new(OwnedFd::from(socket).into())?, path, vmm_uid })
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
        if peer::uid(&stream)? != self.vmm_uid {
            return Ok(AcceptOutcome::WrongPeer);
        }
        Ok(AcceptOutcome::Guest(stream))
    }
}

/// Sets mode 0666, because the VMM runs as a separate user that shares no group with us.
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
