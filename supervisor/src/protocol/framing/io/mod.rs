//! The gate around a stream: what hyper reads has passed it, and what hyper writes tells it which answers are out.
//!
//! Nobody has to call anything while a connection runs. The wrapper sees both directions, so it knows by itself when a
//! CONNECT or an upgrade was accepted (the rest passes unscanned) or not (HTTP goes on after an upgrade, the connection
//! ends after a CONNECT), and which answer belongs to a HEAD.
//!
//! On a refused request at a message boundary the wrapper waits until every earlier request is answered, writes the `400`
//! itself, closes its side and drains what the client still sends for a moment, so that a reset does not overtake the
//! answer; only then the reader gets the end of the stream. (It cannot leave that to the reader: hyper drops a stream
//! without closing it when any request on it named an upgrade.) In the middle of a body the reader gets an error. An answer
//! that did not wait for the end of its request, such as a denial, is protected from a reset in the same way.
//!
//! A server that refuses an upload answers, closes and does not care about the rest. So that its answer is read although
//! writing fails, what can no longer be written to it is dropped; the connection is never used again.

mod insert;
mod patience;
mod write;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::closing::LingeringClose;
use super::deadline::LazyTimer;
use super::{ExchangeTracker, RejectionDiagnostic, Gate, GateHandle, InsertQueue, MessageLimits, ReadState, RejectReason, rejection_response};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Reads requests, writes answers.
    Server,
    /// Reads answers, writes requests.
    Client,
}

/// Makes the last answer of a refused client, as bytes, and the decision id in it.
pub type RejectionResponder = fn(&RejectionDiagnostic) -> (String, Vec<u8>);

/// A stream behind a gate. See the module's text.
#[derive(Debug)]
pub struct GatedIo<S> {
    inner: S,
    role: Role,
    exchange: ExchangeTracker,
    limits: MessageLimits,
    handle: GateHandle,
    /// Bytes read and not passed on; the first `ready` of them may be.
    read_buf: BytesMut,
    released: usize,
    /// Written bytes that begin a head or chunk line whose end is still to come.
    unscanned: BytesMut,
    inserts: InsertQueue,
    /// The part of `inserts` that is being written.
    current_insert: Bytes,
    head_timer: LazyTimer,
    /// Runs while nothing is written to a client that has ended its side.
    half_close_timer: LazyTimer,
    /// The peer made no room for what was written last.
    write_blocked: bool,
    read_waker: Option<Waker>,
    closing: Option<LingeringClose>,
    /// The server takes no more bytes.
    peer_stopped_reading: bool,
    /// An answer is under way that ends only with the connection.
    is_close_delimited: bool,
    close_delimited_hook: Option<fn(&S, bool)>,
    rejection_responder: RejectionResponder,
    /// Bytes that were taken from the writer and go out in another spelling, before anything else.
    replacement: Bytes,
}

impl<S: AsyncRead + AsyncWrite + Unpin> GatedIo<S> {
    /// Around a stream that a server serves.
    pub fn server(inner: S, limits: MessageLimits) -> Self {
        Self::new(inner, Role::Server, limits)
    }

    /// Around a stream that a client opened.
    pub fn client(inner: S, limits: MessageLimits) -> Self {
        Self::new(inner, Role::Client, limits)
    }

    /// An answer that ends only with the connection looks whole whenever the stream ends. `mark` is called when such an
    /// answer begins, and with `false` once all of it is written. If the stream ends between the two, it must not look
    /// like an end in good order.
    #[must_use]
    pub fn with_close_delimited_hook(self, hook: fn(&S, bool)) -> Self {
        Self { close_delimited_hook: Some(hook), ..self }
    }

    /// A refused client is told so by `last_answer`, instead of in general words.
    #[must_use]
    pub fn with_rejection_responder(self, rejection_responder: RejectionResponder) -> Self {
        Self { rejection_responder, ..self }
    }

    fn new(inner: S, role: Role, limits: MessageLimits) -> Self {
        let outbound_limits = limits.for_forwarding();
        let exchange = match role {
            Role::Server => ExchangeTracker::with_limits(limits, outbound_limits),
            Role::Client => ExchangeTracker::with_limits(outbound_limits, limits),
        };
        Self {
            inner,
            role,
            exchange,
            limits,
            handle: GateHandle::default(),
            read_buf: BytesMut::new(),
            released: 0,
            unscanned: BytesMut::new(),
            inserts: InsertQueue::default(),
            current_insert: Bytes::new(),
            head_timer: LazyTimer::default(),
            half_close_timer: LazyTimer::default(),
            write_blocked: false,
            read_waker: None,
            closing: None,
            peer_stopped_reading: false,
            is_close_delimited: false,
            close_delimited_hook: None,
            rejection_responder: |diagnostic| (String::new(), rejection_response(diagnostic.reason)),
            replacement: Bytes::new(),
        }
    }

    /// A view for the services behind the gate.
    pub fn handle(&self) -> GateHandle {
        self.handle.clone()
    }

    /// Where the services behind the gate leave what their library cannot send.
    pub fn inserts(&self) -> InsertQueue {
        self.inserts.clone()
    }

    /// The stream itself.
    pub fn get_ref(&self) -> &S {
        &self.inner
    }

    /// The stream, and the bytes that were read from it and not passed on: after an accepted CONNECT or upgrade they are
    /// the first bytes of the tunnel.
    pub fn into_parts(self) -> (S, Bytes) {
        (self.inner, self.read_buf.freeze())
    }

    /// The stream alone; bytes that were read and not passed on are lost.
    pub fn into_inner(self) -> S {
        self.inner
    }

    /// Closes this side and reads and forgets what the peer still sends, each for a bounded time. For a stream that comes back
    /// from hyper after a CONNECT was refused.
    ///
    /// # Errors
    /// When this side cannot be closed, or not in time.
    pub async fn close(mut self) -> io::Result<()> {
        let mut closing = self.closing.take().unwrap_or_else(|| LingeringClose::with_response(Bytes::new()));
        std::future::poll_fn(|cx| closing.poll(&mut self.inner, cx)).await
    }

    fn inbound(&self) -> &Gate {
        match self.role {
            Role::Server => self.exchange.request_gate(),
            Role::Client => self.exchange.response_gate(),
        }
    }

    /// Shows inbound bytes to the gate: how many of them may be passed on.
    fn scan(exchange: &mut ExchangeTracker, role: Role, bytes: &[u8]) -> Result<usize, RejectReason> {
        match role {
            Role::Server => exchange.scan_requests(bytes),
            Role::Client => exchange.scan_responses(bytes),
        }
    }

    fn scan_inbound(&mut self, bytes: &[u8]) -> Option<usize> {
        match Self::scan(&mut self.exchange, self.role, bytes) {
            Ok(release) => {
                self.update_state(release);
                Some(release)
            }
            Err(reason) => {
                self.record_rejection(reason, bytes);
                None
            }
        }
    }

    fn update_state(&mut self, release: usize) {
        if release > 0 {
            self.head_timer.stop();
        }
        if !self.exchange.is_reusable() {
            self.handle.mark_unusable();
        }
        self.handle.set_awaits_request_body(self.exchange.awaits_request_body());
    }

    /// `bytes` begin with what was refused.
    fn record_rejection(&mut self, reason: RejectReason, bytes: &[u8]) {
        if self.handle.rejection().is_some() {
            return;
        }
        self.handle.set_rejection(reason);
        if self.role == Role::Server {
            let is_body = self.inbound().rejected_in_body();
            self.handle.set_diagnostic(RejectionDiagnostic::for_request(reason, bytes, is_body, &self.limits));
        }
    }

    /// Writes the end of the ready bytes in the spelling that the reader accepts.
    fn apply_replacement(&mut self) {
        let Some(replacement) = self.exchange.take_replacement() else { return };
        let rest = self.read_buf.split_off(self.released);
        self.read_buf.truncate(self.released - replacement.length);
        self.read_buf.extend_from_slice(&replacement.text);
        self.released = self.read_buf.len();
        self.read_buf.extend_from_slice(&rest);
    }

    /// Passes on what is released of the held bytes, or says that there is nothing.
    fn deliver_buffered(&mut self, buf: &mut ReadBuf<'_>) -> bool {
        if self.released == 0 && !self.read_buf.is_empty() && self.handle.rejection().is_none() {
            let read_buf = std::mem::take(&mut self.read_buf);
            self.released = self.scan_inbound(&read_buf).unwrap_or(0);
            self.read_buf = read_buf;
            self.apply_replacement();
        }
        let count = self.released.min(buf.remaining());
        buf.put_slice(&self.read_buf[..count]);
        self.read_buf.advance(count);
        self.released -= count;
        if self.read_buf.is_empty() {
            // An idle connection holds no buffer.
            self.read_buf = BytesMut::new();
        }
        count > 0
    }

    /// Keeps of the bytes that were read into `buf` behind `before` only what is released; true if that is any.
    fn filter_read(&mut self, buf: &mut ReadBuf<'_>, before: usize) -> bool {
        let mut release = 0;
        if self.read_buf.is_empty() {
            release = self.scan_inbound(&buf.filled()[before..]).unwrap_or(0);
        }
        if self.exchange.has_replacement() {
            self.read_buf.extend_from_slice(&buf.filled()[before..]);
            buf.set_filled(before);
            self.released = release;
            self.apply_replacement();
            return self.deliver_buffered(buf);
        }
        self.read_buf.extend_from_slice(&buf.filled()[before + release..]);
        buf.set_filled(before + release);
        release > 0
    }

    /// What the reader gets when nothing more will come; `None` while more may come.
    fn poll_terminal(&mut self, cx: &mut Context<'_>) -> Option<Poll<io::Result<()>>> {
        let reason = self.handle.rejection();
        let is_closed = self.role == Role::Server && self.exchange.read_state() == ReadState::Closed;
        if reason.is_none() && !is_closed {
            return None;
        }
        if let Some(reason) = reason.filter(|_| self.role == Role::Client || self.inbound().rejected_in_body()) {
            return Some(Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, reason))));
        }
        if self.exchange.outstanding() > 0 {
            // hyper would give up the requests in progress if it saw the end now.
            return Some(self.park(cx));
        }
        let (handle, rejection_responder) = (&self.handle, self.rejection_responder);
        let response = || {
            let Some(diagnostic) = handle.diagnostic() else { return Bytes::new() };
            let (id, response) = rejection_responder(diagnostic);
            handle.set_decision_id(id);
            response.into()
        };
        let closing = self.closing.get_or_insert_with(|| LingeringClose::with_response(response()));
        // If closing fails, the stream has ended all the same.
        Some(closing.poll(&mut self.inner, cx).map(|_| Ok(())))
    }

    fn park(&mut self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        self.read_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Whether the client has to wait for an answer before more of its bytes are read. While the answer to a CONNECT or
    /// an upgrade is due one read stays open, so that a client that goes away is noticed.
    fn is_read_paused(&self) -> bool {
        self.role == Role::Server
            && self.exchange.read_state() == ReadState::Waiting
            && !(self.read_buf.is_empty() && self.exchange.request_gate().is_held())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for GatedIo<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.exchange.is_raw() && this.read_buf.is_empty() {
            return Pin::new(&mut this.inner).poll_read(cx, buf);
        }
        loop {
            if this.deliver_buffered(buf) {
                return Poll::Ready(Ok(()));
            }
            if let Some(result) = this.poll_terminal(cx) {
                return result;
            }
            if this.is_read_paused() {
                return this.park(cx);
            }
            if this.inbound().is_held() {
                this.read_waker = Some(cx.waker().clone());
            }
            let before = buf.filled().len();
            match Pin::new(&mut this.inner).poll_read(cx, buf) {
                Poll::Ready(Ok(())) if buf.filled().len() > before => {
                    if this.filter_read(buf, before) {
                        return Poll::Ready(Ok(()));
                    }
                }
                Poll::Ready(Ok(())) if this.may_be_half_close() => return this.poll_half_close(cx),
                Poll::Ready(result) => return Poll::Ready(result),
                Poll::Pending => return this.poll_head_timeout(cx),
            }
        }
    }
}
