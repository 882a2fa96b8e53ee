//! Accepts the connections of guests. An acceptor waits only for the next one and, for moments, until others are taken
//! up: a full backlog stalls every stream of a VM on hybrid links, so only a guest that floods its own may fill it.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, VsockAddr};
use tokio::io::unix::AsyncFd;

use super::GuestSocket;
use crate::peer;
use crate::sys::unix_socket;
use crate::unix::UnixListener;

/// Deep enough that a burst of a whole VM's connections fits.
const BACKLOG: i32 = 4096;

/// The hybrid listener of one VM: `<socket>_<port>`. The path says which guest calls.
pub struct HybridListener {
    socket: UnixListener,
    path: PathBuf,
    vmm_uid: u32,
}

/// What [`Listener::accept`] saw.
pub enum AcceptOutcome {
    /// A connection of the VM.
    Guest(GuestSocket),
    /// Somebody other than the VM's own VMM connected; the connection is closed.
    WrongPeer,
}

impl HybridListener {
    /// Binds `<vm socket>_<port>`, replacing a socket that a former process left.
    ///
    /// # Errors
    /// When the path cannot be bound, or holds something that is not a socket.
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

    /// Where the socket is. Whoever owns the endpoint removes it.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The next connection.
    ///
    /// # Errors
    /// Those of `accept`; the caller backs off on a lack of descriptors.
    pub async fn accept(&self) -> io::Result<AcceptOutcome> {
        let stream = self.socket.accept_socket().await?;
        if peer::uid(&stream)? != self.vmm_uid {
            return Ok(AcceptOutcome::WrongPeer);
        }
        Ok(AcceptOutcome::Guest(stream))
    }
}

/// The VMM has a user of its own, and no group with us. Who gets here is for the folder to say, and who connects is looked at. The VMM may
/// write the folder, so the mode is set through a handle that cannot be a link of its making.
fn make_world_connectable(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt};
    let flags = nix::libc::O_PATH | nix::libc::O_NOFOLLOW;
    let file = std::fs::OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    if !file.metadata()?.file_type().is_socket() {
        return Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "somebody has put another file in the socket's place",
        ));
    }
    let proc_path = format!("/proc/self/fd/{}", file.as_raw_fd());
    std::fs::set_permissions(proc_path, std::fs::Permissions::from_mode(0o666))
}

fn remove_stale_socket(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::FileTypeExt;
    match std::fs::symlink_metadata(path) {
        Ok(meta) if meta.file_type().is_socket() => std::fs::remove_file(path),
        Ok(_) => Err(io::Error::new(io::ErrorKind::AlreadyExists, "the path holds something that is not a socket")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// The AF_VSOCK listener of all guests. The peer's CID says which guest calls.
pub struct VsockListener {
    socket: AsyncFd<OwnedFd>,
}

impl VsockListener {
    /// Listens on `port` for every CID.
    ///
    /// # Errors
    /// When the kernel has no vsock or the port is taken.
    pub fn bind(port: u32) -> io::Result<Self> {
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let socket = socket::socket(AddressFamily::Vsock, SockType::Stream, flags, None)?;
        crate::sys::set_vsock_buffer_size(&socket, super::VSOCK_BUFFER_SIZE)?;
        socket::bind(socket.as_raw_fd(), &VsockAddr::new(nix::libc::VMADDR_CID_ANY, port))?;
        socket::listen(&socket, Backlog::new(BACKLOG)?)?;
        Ok(Self { socket: crate::sys::register(socket)? })
    }

    /// The next connection and the CID that the host's kernel says it came from.
    ///
    /// # Errors
    /// Those of `accept`.
    pub async fn accept(&self) -> io::Result<(u32, GuestSocket)> {
        loop {
            let mut ready = self.socket.readable().await?;
            let accepted = ready.try_io(|socket| crate::sys::accept_nonblocking(socket.get_ref()));
            let Ok(accepted) = accepted else { continue };
            let stream: OwnedFd = accepted?;
            let peer = socket::getpeername::<VsockAddr>(stream.as_raw_fd())?;
            return Ok((peer.cid(), stream.into()));
        }
    }
}
