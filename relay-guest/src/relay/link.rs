//! The only transport between guest and host: `AF_VSOCK` in a microVM, or Unix sockets in a container or a process
//! guest.
//!
//! Only the host may connect to the relay. On `AF_VSOCK` this is enforced with the kernel-reported peer CID.

use std::fs::Permissions;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, UnixAddr, VsockAddr, bind, connect, listen, socket,
};
use nova_linux::files::remove_if_exists;
use nova_linux::sys::vsock;
use nova_proto::guest::HostLink;
use nova_proto::link::{GUEST_SOCKET_DIR, HOST_SOCKET_DIR};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::sleep;
use tokio_vsock::{VMADDR_CID_ANY, VsockListener, VsockStream};

use super::stream::Stream;
use super::unix_link::UnixLink;
use crate::sys::disable_fd_passing;

/// Listen backlog. A full backlog stalls the whole VM on hybrid vsock, and tokio-vsock's default of 128 fills in one
/// burst.
pub(crate) const BACKLOG: i32 = 4096;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Retry delay when a Unix socket's backlog is full.
pub(super) const BACKLOG_RETRY_DELAY: Duration = Duration::from_millis(20);
/// For the host's sockets, the delay doubles up to this value, because thousands of connections may be waiting.
const MAX_HOST_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Connects to `port` on the host. If the port is closed, some muxers take two seconds to report it.
pub(super) async fn dial(link: &HostLink, port: u32) -> io::Result<Stream> {
    match link {
        HostLink::Vsock { host_cid } => dial_vsock(*host_cid, port).await,
        HostLink::Unix { dir } => dial_unix(&dir.join(format!("host_{port}"))).await,
        HostLink::Direct { dir } => dial_unix(&dir.join(HOST_SOCKET_DIR).join(port.to_string())).await,
    }
}

async fn dial_vsock(cid: u32, port: u32) -> io::Result<Stream> {
    let stream = VsockStream::connect(tokio_vsock::VsockAddr::new(cid, port)).await?;
    // The host sends nothing before the hello, so it learns the new size in time.
    vsock::shrink_buffer(&stream)?;
    Ok(Stream::Vsock(stream))
}

async fn dial_unix(path: &Path) -> io::Result<Stream> {
    let socket = connect_with_retry(path, MAX_HOST_RETRY_DELAY).await?;
    UnixLink::new(socket).map(Stream::UnixLink)
}

/// A listener for connections from the host.
#[derive(Debug)]
pub(crate) enum LinkListener {
    /// In a microVM.
    Vsock {
        listener: VsockListener,
        /// The only CID that may connect.
        host_cid: u32,
    },
    /// In a container or a process guest.
    Unix {
        listener: UnixListener,
        /// Removed on drop.
        path: PathBuf,
    },
}

impl LinkListener {
    /// Listens on `port` for connections from the host.
    pub(crate) fn bind(link: &HostLink, port: u32) -> io::Result<Self> {
        match link {
            HostLink::Vsock { host_cid } => Ok(Self::Vsock { listener: listen_vsock(port)?, host_cid: *host_cid }),
            HostLink::Unix { .. } | HostLink::Direct { .. } => {
                Self::bind_for_any_user(&Self::socket_path(link, port).unwrap_or_default())
            }
        }
    }

    /// Returns the path of the socket for `port`, or `None` on vsock.
    pub(super) fn socket_path(link: &HostLink, port: u32) -> Option<PathBuf> {
        match link {
            HostLink::Vsock { .. } => None,
            HostLink::Unix { dir } => Some(dir.join(format!("guest_{port}"))),
            HostLink::Direct { dir } => Some(dir.join(GUEST_SOCKET_DIR).join(port.to_string())),
        }
    }

    fn bind_for_any_user(path: &Path) -> io::Result<Self> {
        let listener = Self::bind_unix(path)?;

        // The host's processes are other users without capabilities. As on vsock, each connection needs a token.
        std::fs::set_permissions(path, Permissions::from_mode(0o666))?;
        Ok(listener)
    }

    /// Listens on the Unix socket at `path`.
    pub(crate) fn bind_unix(path: &Path) -> io::Result<Self> {
        Ok(Self::Unix { listener: listen_unix(path)?, path: path.to_owned() })
    }

    /// Accepts the next connection from the host, silently closing those from other peers.
    pub(crate) async fn accept(&self) -> io::Result<Stream> {
        match self {
            Self::Vsock { listener, host_cid } => loop {
                let (stream, peer) = listener.accept().await?;
                if peer.cid() == *host_cid {
                    return Ok(Stream::Vsock(stream));
                }
                tracing::debug!(cid = peer.cid(), "closed connection from a CID other than the host");
            },
            Self::Unix { listener, .. } => {
                let (stream, _) = listener.accept().await?;
                UnixLink::new(stream.into_std()?.into()).map(Stream::UnixLink)
            }
        }
    }

    /// Like [`Self::accept`], but retries after an error.
    pub(crate) async fn accept_with_retry(&self) -> Stream {
        loop {
            match self.accept().await {
                Ok(stream) => return stream,
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    }
}

impl Drop for LinkListener {
    fn drop(&mut self) {
        if let Self::Unix { path, .. } = self {
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Connects to a Unix socket of the app. The caller must apply a timeout.
pub(super) async fn connect_unix(path: &Path) -> io::Result<UnixStream> {
    let socket = connect_with_retry(path, BACKLOG_RETRY_DELAY).await?;
    UnixStream::from_std(socket.into())
}

/// Connects to a Unix socket, retrying while its backlog is full, since a non-blocking Unix connect fails where TCP
/// would wait.
async fn connect_with_retry(path: &Path, max_delay: Duration) -> io::Result<OwnedFd> {
    let address = UnixAddr::new(path)?;
    let fd = unix_socket()?;

    let mut delay = BACKLOG_RETRY_DELAY;
    loop {
        match connect(fd.as_raw_fd(), &address) {
            Ok(()) => return Ok(fd),
            Err(Errno::EAGAIN) => sleep(delay).await,
            Err(error) => return Err(error.into()),
        }
        delay = (delay * 2).min(max_delay);
    }
}

/// Creates a socket that rejects descriptors, because the peer could pass one whose `close` blocks.
fn unix_socket() -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    disable_fd_passing(fd.as_fd());
    Ok(fd)
}

fn listen_vsock(port: u32) -> io::Result<VsockListener> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(AddressFamily::Vsock, SockType::Stream, flags, None)?;
    vsock::shrink_buffer(&fd)?;
    bind(fd.as_raw_fd(), &VsockAddr::new(VMADDR_CID_ANY, port))?;
    listen(&fd, Backlog::new(BACKLOG)?)?;
    Ok(VsockListener::from(fd))
}

/// Binds `path`, replacing any stale socket. This is safe because a guest runs only one relay.
fn listen_unix(path: &Path) -> io::Result<UnixListener> {
    remove_if_exists(path)?;

    let fd = unix_socket()?;
    bind(fd.as_raw_fd(), &UnixAddr::new(path)?)?;
    listen(&fd, Backlog::new(BACKLOG)?)?;
    UnixListener::from_std(fd.into())
}
