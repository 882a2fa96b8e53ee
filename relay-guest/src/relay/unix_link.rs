//! A Unix connection to the host that does not wake the relay when the host reads from it.
//!
//! Unlike TCP, a Unix socket reports that it is writable each time its peer consumes a message. Tokio's stream always
//! subscribes to that event, which costs an `epoll_wait` and a context switch per message. This one subscribes only once
//! a write has blocked.

use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use rustix::io::{Errno, read, write, writev};
use rustix::net::{Shutdown, shutdown};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

use crate::sys::register_for;

#[derive(Debug)]
pub(crate) struct UnixLink {
    /// `None` if the second registration has failed, which closes the socket.
    socket: Option<AsyncFd<OwnedFd>>,
    has_write_interest: bool,
    /// The last task that read. A new registration does not inherit its waker.
    reader: Waker,
}

impl UnixLink {
    /// Adopts a connected, non-blocking socket.
    pub(super) fn new(socket: OwnedFd) -> io::Result<Self> {
        let socket = register_for(socket, Interest::READABLE)?;
        Ok(Self { socket: Some(socket), has_write_interest: false, reader: Waker::noop().clone() })
    }

    fn socket(&self) -> io::Result<&AsyncFd<OwnedFd>> {
        Ok(self.socket.as_ref().ok_or(io::ErrorKind::NotConnected)?)
    }

    /// Registers the socket again, because Tokio cannot change the interest of a registration.
    fn add_write_interest(&mut self) -> io::Result<()> {
        let socket = self.socket.take().ok_or(io::ErrorKind::NotConnected)?;
        self.reader.wake_by_ref();

        self.socket = Some(register_for(socket.into_inner(), Interest::READABLE | Interest::WRITABLE)?);
        self.has_write_interest = true;
        Ok(())
    }
}

impl AsyncRead for UnixLink {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.reader.clone_from(cx.waker());

        loop {
            let mut readiness = ready!(self.socket()?.poll_read_ready(cx))?;
            let Ok(result) = readiness.try_io(|socket| Ok(read(socket, buf.initialize_unfilled())?)) else { continue };
            let length = result?;

            // A short read has emptied the socket, so the next one would only return `EAGAIN`.
            if 0 < length && length < buf.remaining() {
                readiness.clear_ready();
            }

            buf.advance(length);
            return Poll::Ready(Ok(()));
        }
    }
}

impl AsyncWrite for UnixLink {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        // An empty write tests whether the peer has closed, and an empty `writev` never reaches the socket.
        if buf.is_empty() {
            return Poll::Ready(Ok(write(self.socket()?, buf)?));
        }

        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.has_write_interest {
            match writev(self.socket()?, bufs) {
                Err(Errno::AGAIN) => self.add_write_interest()?,
                result => return Poll::Ready(Ok(result?)),
            }
        }

        loop {
            let mut readiness = ready!(self.socket()?.poll_write_ready(cx))?;
            if let Ok(result) = readiness.try_io(|socket| Ok(writev(socket, bufs)?)) {
                return Poll::Ready(result);
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        shutdown(self.socket()?, Shutdown::Write)?;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use nova_testkit::TIMEOUT;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink, split};
    use tokio::net::UnixStream;
    use tokio::time::timeout;

    use super::*;

    /// More than a socket's buffer holds.
    const LENGTH: usize = 8 << 20;

    #[tokio::test]
    async fn blocked_write_keeps_waiting_reader() {
        let (guest, mut host) = UnixStream::pair().unwrap();
        let link = UnixLink::new(guest.into_std().unwrap().into()).unwrap();
        let (mut reader, mut writer) = split(link);

        let response = tokio::spawn(async move { reader.read_u64().await.unwrap() });
        tokio::spawn(async move {
            writer.write_all(&vec![0; LENGTH]).await.unwrap();
            writer.shutdown().await.unwrap();
        });
        tokio::spawn(async move {
            let received = copy(&mut host, &mut sink()).await.unwrap();
            host.write_u64(received).await.unwrap();
        });

        assert_eq!(timeout(TIMEOUT, response).await.unwrap().unwrap(), LENGTH as u64);
    }
}
