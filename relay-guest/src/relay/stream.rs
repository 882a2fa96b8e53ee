//! One type for every connection of the relay, so that the copy loop exists once.

use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, sleep};
use tokio_vsock::VsockStream;

use crate::sys::unacked_bytes;

/// For an app to take what it was told last. If it takes nothing for so long, it is not waited for.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two looks at what the kernel has not delivered yet.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Largest write to a vsock, in bytes. From just below 32 KiB, Linux 6.17 and recent 6.12 kernels spread a packet over several virtio
/// descriptors, and vhost-device-vsock drops it. Other VMMs have had the same bug (cloud-hypervisor#7672, libkrun#535).
const MAX_VSOCK_WRITE: usize = 31 * 1024;

/// A connection to the app or to the host.
#[derive(Debug)]
pub enum Stream {
    /// The app's.
    Tcp(TcpStream),
    /// The app's, or the link of a process guest.
    Unix(UnixStream),
    /// The link of a microVM.
    Vsock(VsockStream),
}

impl Stream {
    /// Makes dropping the stream a reset where the transport knows one, so that a cut never looks like an end.
    pub fn reset_on_drop(&self) {
        if let Self::Tcp(tcp) = self {
            // Fails only on a socket that is gone already.
            let _ = tcp.set_zero_linger();
        }
    }

    /// Waits until the other end has got all that was written, or takes nothing of it for too long.
    pub async fn drain(&self) {
        let (mut remaining, mut last_progress) = (u32::MAX, Instant::now());
        while last_progress.elapsed() < DRAIN_TIMEOUT {
            match self.undelivered() {
                0 => return,
                queued if queued < remaining => (remaining, last_progress) = (queued, Instant::now()),
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// An end that is gone gets nothing any more.
    fn undelivered(&self) -> u32 {
        match self {
            Self::Tcp(tcp) if tcp.peer_addr().is_ok() => unacked_bytes(tcp.as_fd()),
            _ => 0,
        }
    }
}

macro_rules! each {
    ($stream:expr, $inner:ident => $call:expr) => {
        match $stream {
            Stream::Tcp($inner) => $call,
            Stream::Unix($inner) => $call,
            Stream::Vsock($inner) => $call,
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        each!(self.get_mut(), inner => Pin::new(inner).poll_read(cx, buf))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let buf = if matches!(*self, Self::Vsock(_)) { &buf[..buf.len().min(MAX_VSOCK_WRITE)] } else { buf };
        each!(self.get_mut(), inner => Pin::new(inner).poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if matches!(*self, Self::Vsock(_)) {
            return self.poll_write(cx, bufs.iter().find(|buf| !buf.is_empty()).map_or(&[], |buf| buf));
        }
        each!(self.get_mut(), inner => Pin::new(inner).poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        each!(self, inner => inner.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self.get_mut(), inner => Pin::new(inner).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self.get_mut(), inner => Pin::new(inner).poll_shutdown(cx))
    }
}
