//! The only transport between guest and host: `AF_VSOCK` in a microVM, or Unix sockets served by an emulated muxer in a
//! process guest.
//!
//! Only the host may connect to the relay. On `AF_VSOCK` this is enforced with the kernel-reported peer CID.

use std::fs::Permissions;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::socket::{AddressFamily, Backlog, SockFlag, SockType, VsockAddr, bind, listen, socket};
use nova_linux::files::remove_if_exists;
use nova_proto::guest::HostLink;
use tokio::net::{UnixListener, UnixSocket, UnixStream};
use tokio::time::sleep;
use tokio_vsock::{VMADDR_CID_ANY, VsockListener, VsockStream};

use super::stream::Stream;
use crate::sys::disable_fd_passing;

/// Listen backlog. A full backlog stalls the whole VM on hybrid vsock, and tokio-vsock's default of 128 fills in one
/// burst.
pub(crate) const BACKLOG: i32 = 4096;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Retry delay when a Unix socket's backlog is full.
pub(super) const BACKLOG_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Connects to `port` on the host. If the port is closed, some muxers take two seconds to report it.
pub(super) async fn dial(link: &HostLink, port: u32) -> io::Result<Stream> {
    match link {
        HostLink::Vsock { host_cid } => {
            Ok(Stream::Vsock(VsockStream::connect(tokio_vsock::VsockAddr::new(*host_cid, port)).await?))
        }
        HostLink::Unix { dir } => Ok(Stream::Unix(connect_unix(&dir.join(format!("host_{port}"))).await?)),
    }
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
    /// In a process guest.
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
            HostLink::Unix { dir } => {
                let path = dir.join(format!("guest_{port}"));
                let listener = Self::bind_unix(&path)?;

                // The muxer is another user and has no capabilities. As on vsock, each connection needs a token.
                std::fs::set_permissions(&path, Permissions::from_mode(0o666))?;
                Ok(listener)
            }
        }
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
            Self::Unix { listener, .. } => Ok(Stream::Unix(listener.accept().await?.0)),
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

/// Connects to a Unix socket, retrying while its backlog is full, since a non-blocking Unix connect fails where TCP
/// would wait. The caller must apply a timeout.
pub(super) async fn connect_unix(path: &Path) -> io::Result<UnixStream> {
    loop {
        let socket = UnixSocket::new_stream()?;
        // The peer may be the app, which is untrusted.
        disable_fd_passing(socket.as_fd());
        match socket.connect(path).await {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => sleep(BACKLOG_RETRY_DELAY).await,
            connected => return connected,
        }
    }
}

fn listen_vsock(port: u32) -> io::Result<VsockListener> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(AddressFamily::Vsock, SockType::Stream, flags, None)?;
    bind(fd.as_raw_fd(), &VsockAddr::new(VMADDR_CID_ANY, port))?;
    listen(&fd, Backlog::new(BACKLOG)?)?;
    Ok(VsockListener::from(fd))
}

/// Binds `path`, replacing any stale socket. This is safe because a guest runs only one relay.
fn listen_unix(path: &Path) -> io::Result<UnixListener> {
    remove_if_exists(path)?;
    let listener = UnixListener::bind(path)?;
    // Tokio's default backlog is shorter.
    listen(&listener, Backlog::new(BACKLOG)?)?;
    Ok(listener)
}
