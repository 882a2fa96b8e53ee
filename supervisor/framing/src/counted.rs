//! An I/O wrapper that tracks HTTP/2 frames for flood protection.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use nova_daemon::net::authority_rewrite::AuthorityRewriter;
use nova_proto::coop;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::closing::LingeringClose;
use crate::frames::{FloodReason, FrameTracker, PeerActivity, PeerRole, StreamBudget, StreamRejection};

/// Handling this many frames takes about as long as a read.
const FRAMES_PER_BUDGET_UNIT: usize = 8;

/// An HTTP/2 transport that counts frames and stops reading once it detects a flood.
///
/// A flooding client gets a GOAWAY and is disconnected. A connection to a flooding server fails.
pub struct CountedIo<S> {
    inner: S,
    peer: PeerRole,
    frames: Rc<RefCell<FrameTracker>>,
    flood_signal: FloodSignal,
    closing: Option<LingeringClose>,
    /// The error of a write to a client that has closed. It is reported at the end of the input.
    write_error: Option<io::ErrorKind>,
    socket_names: Option<Box<AuthorityRewriter>>,
    /// Dropped after the stream.
    guard: Option<Box<dyn Any>>,
}

/// A handle for observing flood detection on a connection. Check it after each poll of that connection.
#[derive(Clone, Default)]
pub struct FloodSignal(Rc<Cell<Option<FloodReason>>>);

impl FloodSignal {
    /// Returns the exhausted budget, if any.
    #[inline]
    pub fn get(&self) -> Option<FloodReason> {
        self.0.get()
    }
}

/// Reports client streams that h2 rejected before they became requests.
pub struct RejectedStreams {
    frames: Rc<RefCell<FrameTracker>>,
}

impl RejectedStreams {
    /// Records that `stream` was delivered as a request.
    #[inline]
    pub fn mark_delivered(&self, stream: u32) {
        self.frames.borrow_mut().mark_delivered(stream);
    }

    /// Returns the next rejection that has already been sent to the client.
    #[inline]
    pub fn try_next(&self) -> Option<StreamRejection> {
        self.frames.borrow_mut().pop_rejection()
    }

    /// Returns a stream that was neither delivered nor rejected. Call this after the connection has closed.
    #[inline]
    pub fn next_dropped(&self) -> Option<u32> {
        self.frames.borrow_mut().pop_dropped()
    }
}

/// Tracks the streams opened to a server.
#[derive(Clone)]
pub struct OpenedStreams(Rc<RefCell<FrameTracker>>);

impl OpenedStreams {
    /// Returns the ID of the last stream whose HEADERS were sent, or 0. If it is unchanged, no new request has been
    /// sent.
    #[inline]
    pub fn last_id(&self) -> u32 {
        self.0.borrow().highest_stream_id()
    }

    /// Returns the number of RST_STREAM frames sent to the server.
    #[inline]
    pub fn resets_sent(&self) -> u32 {
        self.0.borrow().resets_sent()
    }

    /// Returns the server's activity since the previous call.
    #[inline]
    pub fn take_activity(&self) -> PeerActivity {
        self.0.borrow_mut().take_activity()
    }

    /// Returns whether the server's GOAWAY arrived before the HEADERS of `stream` were written.
    #[inline]
    pub fn follows_goaway(&self, stream: u32) -> bool {
        self.0.borrow().follows_goaway(stream)
    }

    /// Returns whether the server has ended `stream`.
    #[inline]
    pub fn has_ended(&self, stream: u32) -> bool {
        self.0.borrow().has_ended(stream)
    }

    /// Starts tracking the request body of `stream`, until [`Self::forget_upload`]. Call it before queuing any data.
    #[inline]
    pub fn watch_upload(&self, stream: u32) {
        self.0.borrow_mut().watch_upload(stream);
    }

    /// Returns whether the end of a tracked body has yet to be written. h2 reports only that it has been queued.
    #[inline]
    pub fn is_upload_unsent(&self, stream: u32) -> bool {
        self.0.borrow().is_upload_unsent(stream)
    }

    /// Resolves to `true` once the end of a tracked body has been written, or to `false` if the connection closes first.
    pub fn poll_upload_sent(&self, stream: u32, cx: &Context<'_>) -> Poll<bool> {
        self.0.borrow_mut().poll_upload_sent(stream, cx.waker())
    }

    /// Stops tracking the request body of `stream`.
    #[inline]
    pub fn forget_upload(&self, stream: u32) {
        self.0.borrow_mut().forget_upload(stream);
    }

    /// Discards the end-of-stream state of `stream`.
    #[inline]
    pub fn forget(&self, stream: u32) {
        self.0.borrow_mut().forget(stream);
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> CountedIo<S> {
    /// Wraps a new HTTP/2 connection to `peer`.
    pub fn new(inner: S, peer: PeerRole) -> Self {
        let frames = Rc::new(RefCell::new(FrameTracker::new(peer, Instant::now())));
        Self {
            inner,
            peer,
            frames,
            flood_signal: FloodSignal::default(),
            closing: None,
            write_error: None,
            socket_names: None,
            guard: None,
        }
    }

    /// Rewrites authorities that contain a socket path, which clients on a Unix socket may send instead of a host.
    #[must_use]
    pub fn with_socket_name_rewriting(mut self) -> Self {
        self.socket_names = Some(Box::default());
        self
    }

    /// Scales the frame budgets to a client's streams.
    #[must_use]
    pub fn with_stream_budget(self, budget: StreamBudget) -> Self {
        self.frames.borrow_mut().set_stream_budget(budget);
        self
    }

    /// Ties the lifetime of `guard` to this transport, which h2 owns in a separate task.
    #[must_use]
    pub fn with_guard(mut self, guard: impl Any) -> Self {
        self.guard = Some(Box::new(guard));
        self
    }

    /// Returns a handle to the streams that never reached the service.
    pub fn rejected_streams(&self) -> RejectedStreams {
        RejectedStreams { frames: Rc::clone(&self.frames) }
    }

    /// Returns a handle to the state of the streams.
    pub fn opened_streams(&self) -> OpenedStreams {
        OpenedStreams(Rc::clone(&self.frames))
    }

    /// Returns a handle that tells whether a flood has ended the connection.
    pub fn flood_signal(&self) -> FloodSignal {
        self.flood_signal.clone()
    }

    /// Polls a write or a flush, or returns `discarded` if the client has closed.
    ///
    /// A client may close once it has an early response and has sent its request. h2 would give up at the next
    /// WINDOW_UPDATE, with the end of that request unread.
    fn poll_output<T>(
        &mut self,
        discarded: T,
        poll: impl FnOnce(Pin<&mut S>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.write_error.is_none() {
            match ready!(poll(Pin::new(&mut self.inner))) {
                Err(error) if self.peer == PeerRole::Client && is_closed(&error) => {
                    self.write_error = Some(error.kind())
                }
                result => return Poll::Ready(result),
            }
        }

        Poll::Ready(Ok(discarded))
    }
}

fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
}

impl<S> Drop for CountedIo<S> {
    fn drop(&mut self) {
        self.frames.borrow_mut().on_closed();
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for CountedIo<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(flood) = this.flood_signal.get() {
            return match this.peer {
                PeerRole::Client => Poll::Pending,
                PeerRole::Server => {
                    Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, flood.detail().as_str())))
                }
            };
        }

        if this.frames.borrow_mut().should_delay_read() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let before = buf.filled().len();
        ready!(Pin::new(&mut this.inner).poll_read(cx, buf))?;
        if let Some(kind) = this.write_error.filter(|_| buf.filled().len() == before) {
            return Poll::Ready(Err(kind.into()));
        }

        if let Some(names) = &mut this.socket_names {
            names.rewrite(&mut buf.filled_mut()[before..]);
        }

        let mut frames = this.frames.borrow_mut();
        if let Err(flood) = frames.on_received(&buf.filled()[before..], Instant::now()) {
            this.flood_signal.0.set(Some(flood));
        }

        frames.discard_idle_resets(&mut buf.filled_mut()[before..]);
        coop::spend(frames.take_frame_count() / FRAMES_PER_BUDGET_UNIT);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for CountedIo<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(this.poll_output(buf.len(), |inner| inner.poll_write(cx, buf)))?;
        this.frames.borrow_mut().on_sent(&buf[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let total = bufs.iter().map(|buf| buf.len()).sum();
        let written = ready!(this.poll_output(total, |inner| inner.poll_write_vectored(cx, bufs)))?;

        let mut remaining = written;
        for buf in bufs {
            let part = &buf[..remaining.min(buf.len())];
            this.frames.borrow_mut().on_sent(part);
            remaining -= part.len();
        }

        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_output((), |inner| inner.poll_flush(cx))
    }

    /// Uses a lingering close for clients, which may still be sending, so that a reset cannot overtake the GOAWAY.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let closing = this.closing.get_or_insert_with(|| match this.peer {
            PeerRole::Client => LingeringClose::with_response(Bytes::new()),
            PeerRole::Server => LingeringClose::shutdown_only(),
        });
        closing.poll(&mut this.inner, cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn reads_closed_client_to_its_end() {
        let (mut client, io) = duplex(64);
        client.write_all(b"PRI").await.unwrap();
        drop(client);

        let mut io = CountedIo::new(io, PeerRole::Client);
        io.write_all(&[0; 9]).await.unwrap();

        let mut input = Vec::new();
        assert_eq!(io.read_to_end(&mut input).await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        assert_eq!(input, b"PRI");
    }

    #[tokio::test]
    async fn tiny_frames_spend_budget() {
        for (len, has_budget) in [(255, true), (1, false)] {
            let data_frame = [&[0, 0, len, 0, 0, 0, 0, 0, 1][..], &vec![0; len.into()]].concat();
            let (mut server, io) = duplex(16_384);
            server.write_all(&data_frame.repeat(16_384 / data_frame.len())).await.unwrap();

            let mut io = CountedIo::new(io, PeerRole::Server);
            assert!(io.read(&mut [0; 16_384]).await.unwrap() > 0);
            assert_eq!(tokio::task::coop::has_budget_remaining(), has_budget);
        }
    }
}
