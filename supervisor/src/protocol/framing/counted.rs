//! A stream of HTTP/2 that counts its frames.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use nova_daemon::socket_names::AuthorityRewriter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

use super::closing::LingeringClose;
use super::frames::{FloodKind, FrameTracker, PeerRole, StreamRejection};

/// A stream of HTTP/2 whose frames are counted. After a flood nothing is read from it any more: a caller gets a GOAWAY
/// and is disconnected, a connection to an app fails.
pub struct CountedIo<S> {
    inner: S,
    peer: PeerRole,
    frames: Rc<RefCell<FrameTracker>>,
    flood_signal: FloodSignal,
    rejection_notify: Rc<Notify>,
    closing: Option<LingeringClose>,
    socket_names: Option<Box<AuthorityRewriter>>,
    #[allow(dead_code, reason = "held for its Drop, which comes after the stream's")]
    guard: Option<Box<dyn Any>>,
}

/// Tells of a flood.
#[derive(Clone, Default)]
pub struct FloodSignal(Rc<(Cell<Option<FloodKind>>, Notify)>);

impl FloodSignal {
    /// The budget that ran out, if one did.
    #[must_use]
    pub fn get(&self) -> Option<FloodKind> {
        self.0.0.get()
    }

    /// Resolves when a budget runs out. Cancel-safe.
    pub async fn wait(&self) -> FloodKind {
        loop {
            if let Some(flood) = self.get() {
                return flood;
            }
            self.0.1.notified().await;
        }
    }

    fn set(&self, flood: FloodKind) {
        self.0.0.set(Some(flood));
        self.0.1.notify_one();
    }
}

/// Tells of streams of a caller that the library refused before they were requests.
pub struct RejectedStreams {
    frames: Rc<RefCell<FrameTracker>>,
    rejection_notify: Rc<Notify>,
}

impl RejectedStreams {
    /// Notes that the stream has become a request.
    pub fn mark_delivered(&self, stream: u32) {
        self.frames.borrow_mut().mark_delivered(stream);
    }

    /// The next refusal that was sent already.
    #[must_use]
    pub fn try_next(&self) -> Option<StreamRejection> {
        self.frames.borrow_mut().pop_rejection()
    }

    /// A stream that never became a request and was not refused either. To be asked when the connection is over.
    #[must_use]
    pub fn next_dropped(&self) -> Option<u32> {
        self.frames.borrow_mut().pop_dropped()
    }

    /// Resolves with the next refusal. Cancel-safe.
    pub async fn next(&self) -> StreamRejection {
        loop {
            if let Some(rejection) = self.try_next() {
                return rejection;
            }
            self.rejection_notify.notified().await;
        }
    }
}

/// Knows of the streams that were opened towards an app.
#[derive(Clone)]
pub struct OpenedStreams(Rc<RefCell<FrameTracker>>);

impl OpenedStreams {
    /// The last stream whose head was sent; 0: none. While it is the same, no other request has left.
    #[must_use]
    pub fn last_id(&self) -> u32 {
        self.0.borrow().highest_stream_id()
    }

    /// Whether the app has sent the end of this stream.
    #[must_use]
    pub fn has_ended(&self, stream: u32) -> bool {
        self.0.borrow().has_ended(stream)
    }

    /// Forgets whether this stream has ended.
    pub fn forget(&self, stream: u32) {
        self.0.borrow_mut().forget(stream);
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> CountedIo<S> {
    /// Around a stream to `peer`.
    pub fn new(inner: S, peer: PeerRole) -> Self {
        let frames = Rc::new(RefCell::new(FrameTracker::new(peer, Instant::now())));
        let (flood_signal, rejection_notify) = (FloodSignal::default(), Rc::default());
        Self { inner, peer, frames, flood_signal, rejection_notify, closing: None, socket_names: None, guard: None }
    }

    /// The same for a caller on a Unix socket, which may name that socket where others name a host.
    #[must_use]
    pub fn with_socket_name_rewriting(self) -> Self {
        Self { socket_names: Some(Box::default()), ..self }
    }

    /// The same, and drops `kept` only when it is dropped itself: the library holds it in a task of its own.
    #[must_use]
    pub fn with_guard(self, guard: impl Any) -> Self {
        Self { guard: Some(Box::new(guard)), ..self }
    }

    /// Tells of streams that never became requests.
    #[must_use]
    pub fn rejected_streams(&self) -> RejectedStreams {
        RejectedStreams { frames: Rc::clone(&self.frames), rejection_notify: Rc::clone(&self.rejection_notify) }
    }

    /// Tells which streams were opened.
    #[must_use]
    pub fn opened_streams(&self) -> OpenedStreams {
        OpenedStreams(Rc::clone(&self.frames))
    }

    fn on_sent(&self, bytes: &[u8]) {
        if self.frames.borrow_mut().on_sent(bytes) {
            self.rejection_notify.notify_one();
        }
    }

    /// Tells of a flood.
    #[must_use]
    pub fn flood_signal(&self) -> FloodSignal {
        self.flood_signal.clone()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for CountedIo<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(flood) = this.flood_signal.get() {
            return match this.peer {
                PeerRole::Client => Poll::Pending,
                PeerRole::Server => Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, flood.as_str()))),
            };
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.inner).poll_read(cx, buf))?;
        if let Some(names) = &mut this.socket_names {
            names.rewrite(&mut buf.filled_mut()[before..]);
        }
        if let Err(flood) = this.frames.borrow_mut().on_received(&buf.filled()[before..], Instant::now()) {
            this.flood_signal.set(flood);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for CountedIo<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.inner).poll_write(cx, buf))?;
        this.on_sent(&buf[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.inner).poll_write_vectored(cx, bufs))?;
        let mut remaining = written;
        for buf in bufs {
            let part = &buf[..remaining.min(buf.len())];
            this.on_sent(part);
            remaining -= part.len();
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_flush(cx)
    }

    /// A caller may still be sending: a reset must not overtake the GOAWAY that tells it why.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let closing = this.closing.get_or_insert_with(|| match this.peer {
            PeerRole::Client => LingeringClose::with_response(Bytes::new()),
            PeerRole::Server => LingeringClose::shutdown_only(),
        });
        closing.poll(&mut this.inner, cx)
    }
}
