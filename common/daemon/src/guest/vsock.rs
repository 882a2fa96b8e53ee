//! The host's `AF_VSOCK` listener.

use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, VsockAddr};

use super::GuestSocket;
use super::listen::BACKLOG;

/// The `AF_VSOCK` listener shared by all guests. The peer CID identifies the guest.
pub struct VsockListener(tokio_vsock::VsockListener);

impl VsockListener {
    /// Listens on `port` for connections from any CID.
    ///
    /// # Errors
    /// Fails if the kernel lacks vsock support or the port is in use.
    ///
    /// # Panics
    /// Panics if the socket cannot be registered with the current Tokio runtime.
    pub fn bind(port: u32) -> io::Result<Self> {
        // `tokio_vsock::VsockListener::bind` sets neither the buffer size nor the backlog.
        let socket = socket::socket(AddressFamily::Vsock, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
        nova_linux::sys::vsock::shrink_buffer(&socket)?;
        socket::bind(socket.as_raw_fd(), &VsockAddr::new(tokio_vsock::VMADDR_CID_ANY, port))?;
        socket::listen(&socket, Backlog::new(BACKLOG)?)?;
        Ok(Self(socket.into()))
    }

    /// Accepts a connection and returns it with the peer CID reported by the host kernel.
    pub async fn accept(&self) -> io::Result<(u32, GuestSocket)> {
        // The stream stays unregistered, because it moves to the runtime of a data-plane thread.
        let (stream, peer) = poll_fn(|cx| self.0.poll_accept_std(cx)).await?;
        stream.set_nonblocking(true)?;
        Ok((peer.cid(), OwnedFd::from(stream).into()))
    }
}
