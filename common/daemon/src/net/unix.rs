//! Wrappers for Tokio's Unix stream and listener that add [`Socket`]'s protection against passed descriptors.
//!
//! Daemons use these for every Unix socket, whether accepted or connected.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::net::{Shutdown, SocketAddrUnix, SocketFlags, SocketType, accept_with};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::unix::UCred;

use crate::sys::{self, Socket};

/// The kernel lowers this to `net.core.somaxconn`.
const BACKLOG: i32 = 4096;
/// Maximum read size on an exposed socket, where the buffer must be initialized first.
const MAX_PEEK: usize = 64 * 1024;

/// Creates a listening stream socket at `path`. Does not need a runtime.
pub fn listen(path: &Path) -> io::Result<Socket> {
    let socket = sys::unix_socket(SocketType::STREAM)?;
    rustix::net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// A listening Unix socket.
#[derive(Debug)]
pub struct UnixListener(AsyncFd<Socket>);

impl UnixListener {
    /// Binds a listener to `path` and registers it with the current runtime.
    pub fn bind(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::new(listen(path.as_ref())?)
    }

    /// Registers a non-blocking listening socket with the current runtime.
    pub fn new(socket: Socket) -> io::Result<Self> {
        socket.register().map(Self)
    }

    /// Accepts a connection and registers it with the current runtime.
    pub async fn accept(&self) -> io::Result<UnixStream> {
        UnixStream::new(self.accept_socket().await?)
    }

    /// Accepts a connection without registering it, so that it can move to another runtime.
    pub async fn accept_socket(&self) -> io::Result<Socket> {
        poll_fn(|cx| self.poll_accept(cx)).await
    }

    /// Polls for [`UnixListener::accept_socket`]. Only the most recent caller is woken.
    pub fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Socket>> {
        loop {
            let mut ready = ready!(self.0.poll_read_ready(cx))?;
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            if let Ok(accepted) = ready.try_io(|listener| Ok(accept_with(listener.get_ref(), flags)?)) {
                return Poll::Ready(accepted.map(Socket::from));
            }
        }
    }
}

/// A connected stream socket: `AF_UNIX`, or `AF_VSOCK`, which supports the same syscalls.
///
/// Reads fail with [`io::ErrorKind::InvalidData`] once the peer has passed a descriptor.
#[derive(Debug)]
pub struct UnixStream {
    /// `None` only during drop.
    inner: Option<tokio::net::UnixStream>,
    is_exposed: bool,
}

impl UnixStream {
    /// Connects to the socket at `path`.
    ///
    /// # Errors
    /// Returns errors from connect(2), including `EAGAIN` when the listener's backlog is full.
    pub async fn connect(path: impl AsRef<Path>) -> io::Result<Self> {
        let socket = sys::unix_socket(SocketType::STREAM)?;
        rustix::net::connect(&socket, &SocketAddrUnix::new(path.as_ref())?)?;
        Self::new(socket.into())
    }

    /// Registers a connected non-blocking socket with the current runtime.
    pub fn new(socket: Socket) -> io::Result<Self> {
        let is_exposed = socket.is_exposed();
        let inner = tokio::net::UnixStream::from_std(OwnedFd::from(socket).into())?;
        Ok(Self { inner: Some(inner), is_exposed })
    }

    /// Returns the peer's credentials (`SO_PEERCRED`).
    pub fn peer_cred(&self) -> io::Result<UCred> {
        self.inner().peer_cred()
    }

    /// Returns whether splice(2) should read from this socket. It would release passed descriptors as a plain read does,
    /// and `AF_VSOCK` only emulates it by copying.
    pub fn is_splice_source(&self) -> bool {
        !self.is_exposed && rustix::net::sockopt::socket_domain(self) == Ok(rustix::net::AddressFamily::UNIX)
    }

    /// Polls until a read may succeed.
    pub fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_read_ready(cx)
    }

    /// Polls until a write may succeed.
    pub fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_write_ready(cx)
    }

    /// Runs `write`, a non-blocking write to this socket, and clears the write readiness if it would block.
    ///
    /// # Errors
    /// Returns errors from `write`, or [`io::ErrorKind::WouldBlock`] if the socket is not ready.
    pub fn try_write_with<T>(&self, write: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.inner().try_io(Interest::WRITABLE, write)
    }

    fn inner(&self) -> &tokio::net::UnixStream {
        self.inner.as_ref().expect("present until drop")
    }

    fn pinned(self: Pin<&mut Self>) -> Pin<&mut tokio::net::UnixStream> {
        Pin::new(self.get_mut().inner.as_mut().expect("present until drop"))
    }
}

impl AsFd for UnixStream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.inner().as_fd()
    }
}

impl AsyncRead for UnixStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.is_exposed {
            return self.pinned().poll_read(cx, buf);
        }
        loop {
            ready!(self.inner().poll_read_ready(cx))?;
            let space = buf.initialize_unfilled_to(buf.remaining().min(MAX_PEEK));
            match self.inner().try_io(Interest::READABLE, || sys::recv_without_descriptors(self.as_fd(), space)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                received => return Poll::Ready(received.map(|length| buf.advance(length))),
            }
        }
    }
}

impl AsyncWrite for UnixStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.pinned().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.pinned().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pinned().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pinned().poll_shutdown(cx)
    }
}

impl Drop for UnixStream {
    fn drop(&mut self) {
        let Some(inner) = self.inner.take() else { return };
        if !self.is_exposed {
            return;
        }

        // After the shutdown nothing more can be queued. An empty socket is closed here, so that well-behaved peers
        // never wait in the closer's queue behind hostile ones.
        let is_empty =
            rustix::net::shutdown(&inner, Shutdown::Read).is_ok() && rustix::io::ioctl_fionread(&inner) == Ok(0);
        if !is_empty && let Ok(socket) = inner.into_std() {
            drop(Socket::from(OwnedFd::from(socket)));
        }
    }
}
