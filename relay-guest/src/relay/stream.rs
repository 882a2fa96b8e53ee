//! A single stream type for all relay connections, so that the copy loop is compiled only once.

use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, sleep};
use tokio_vsock::VsockStream;

use super::unix_link::UnixLink;
use crate::sys::unacked_bytes;

/// Time without progress after which the relay stops waiting for the app to receive buffered data.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks of the socket's send queue.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Largest write to a vsock, in bytes. From just below 32 KiB, Linux 6.17 and recent 6.12 kernels spread a packet over
/// several virtio descriptors, and vhost-device-vsock drops it. Other VMMs have had the same bug
/// (cloud-hypervisor#7672, libkrun#535).
const MAX_VSOCK_WRITE: usize = 31 * 1024;

/// A connection to the app or to the host.
#[derive(Debug)]
pub(crate) enum Stream {
    /// A TCP connection to the app.
    Tcp(TcpStream),
    /// A Unix connection to the app.
    Unix(UnixStream),
    /// The link of a container or a process guest.
    UnixLink(UnixLink),
    /// The link of a microVM.
    Vsock(VsockStream),
}

impl Stream {
    /// Makes dropping a TCP stream send RST, so that an abort cannot be mistaken for a clean close.
    pub(crate) fn reset_on_drop(&self) {
        if let Self::Tcp(tcp) = self {
            // Only fails if the socket is already closed.
            let _ = tcp.set_zero_linger();
        }
    }

    /// Waits until the peer has received all written data, or has made no progress for `DRAIN_TIMEOUT`.
    pub(crate) async fn drain(&self) {
        let mut remaining = u32::MAX;
        let mut last_progress = Instant::now();
        while last_progress.elapsed() < DRAIN_TIMEOUT {
            match self.undelivered() {
                0 => return,
                queued if queued < remaining => (remaining, last_progress) = (queued, Instant::now()),
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the size of the TCP send queue, or zero if the peer has disconnected.
    fn undelivered(&self) -> u32 {
        match self {
            Self::Tcp(tcp) if tcp.peer_addr().is_ok() => unacked_bytes(tcp.as_fd()),
            _ => 0,
        }
    }
}

macro_rules! delegate {
    ($stream:expr, $inner:ident => $call:expr) => {
        match $stream {
            Stream::Tcp($inner) => $call,
            Stream::Unix($inner) => $call,
            Stream::UnixLink($inner) => $call,
            Stream::Vsock($inner) => $call,
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        delegate!(self.get_mut(), inner => Pin::new(inner).poll_read(cx, buf))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let buf = if matches!(*self, Self::Vsock(_)) { &buf[..buf.len().min(MAX_VSOCK_WRITE)] } else { buf };
        delegate!(self.get_mut(), inner => Pin::new(inner).poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if matches!(*self, Self::Vsock(_)) {
            return self.poll_write(cx, bufs.iter().find(|buf| !buf.is_empty()).map_or(&[], |buf| buf));
        }
        delegate!(self.get_mut(), inner => Pin::new(inner).poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        delegate!(self, inner => inner.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.get_mut(), inner => Pin::new(inner).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.get_mut(), inner => Pin::new(inner).poll_shutdown(cx))
    }
}
