//! An I/O wrapper that applies the validator to a stream. hyper reads only validated bytes, and its writes tell the
//! validator which responses have been sent.
//!
//! The wrapper sees both directions, so it needs no outside input. It knows which response belongs to a HEAD request
//! and whether a CONNECT or upgrade succeeded. After a success, all bytes pass unscanned. HTTP resumes after a declined
//! upgrade, and the connection closes after a failed CONNECT.
//!
//! When a request is rejected at a message boundary, the wrapper waits for all earlier responses, writes the `400`
//! itself and performs a lingering close, so that a reset cannot overtake the response. Only then does the reader see
//! EOF. This cannot be left to hyper, which drops a stream without shutting it down if any request on it asked for an
//! upgrade. A rejection within a body surfaces as a read error. An early response, such as a denial sent before the
//! request is complete, gets the same lingering close.
//!
//! A server that rejects an upload may respond and close without reading the rest. So that its response can still be
//! read, data that can no longer be written is discarded, and the connection is not reused.

mod timeouts;
mod write;

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::closing::LingeringClose;
use crate::deadline::LazyTimer;
use crate::{
    ExchangeTracker, InsertQueue, MessageLimits, ReadState, RejectReason, RejectionDiagnostic, Validator,
    ValidatorHandle, rejection_response,
};

/// Size of the first read after an idle period. Most request heads fit.
const PEEK_LEN: usize = 2048;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Reads requests and writes responses.
    Server,
    /// Reads responses and writes requests.
    Client,
}

/// Builds the final response for a rejected client. Returns the decision ID and the serialized response.
pub type RejectionResponder = fn(&RejectionDiagnostic) -> (String, Vec<u8>);

/// A stream whose HTTP/1 framing is validated in both directions.
#[derive(Debug)]
pub struct ValidatedIo<S> {
    inner: S,
    role: Role,
    exchange: ExchangeTracker,
    limits: MessageLimits,
    handle: ValidatorHandle,
    /// Bytes read but not yet delivered. The first `released` of them have passed the validator.
    read_buf: BytesMut,
    released: usize,
    /// Bytes already written that form an incomplete head or chunk-size line.
    unscanned: BytesMut,
    inserts: InsertQueue,
    /// The queued insert that is currently being written.
    current_insert: Bytes,
    head_timer: LazyTimer,
    /// Measures the time since the last write to a half-closed client.
    half_close_timer: LazyTimer,
    /// Whether the last write was blocked by the peer.
    write_blocked: bool,
    read_waker: Option<Waker>,
    closing: Option<LingeringClose>,
    /// Whether a close-delimited response is in progress.
    is_close_delimited: bool,
    close_delimited_hook: Option<fn(&S, bool)>,
    rejection_responder: RejectionResponder,
    /// Normalized bytes that were accepted from the writer and must be written before anything else.
    replacement: Bytes,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ValidatedIo<S> {
    /// Wraps the server side of a connection.
    pub fn server(inner: S, limits: MessageLimits) -> Self {
        Self::new(inner, Role::Server, limits)
    }

    /// Wraps the client side of a connection.
    pub fn client(inner: S, limits: MessageLimits) -> Self {
        Self::new(inner, Role::Client, limits)
    }

    /// Sets a hook that is called with `true` when a close-delimited response starts and with `false` once it is fully
    /// written.
    ///
    /// Such a response looks complete whenever the stream ends, so between the two calls the stream must not appear to
    /// close gracefully.
    #[must_use]
    pub fn with_close_delimited_hook(self, hook: fn(&S, bool)) -> Self {
        Self { close_delimited_hook: Some(hook), ..self }
    }

    /// Replaces the generic response that is sent to a rejected client.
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
            handle: ValidatorHandle::default(),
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
            is_close_delimited: false,
            close_delimited_hook: None,
            rejection_responder: |diagnostic| (String::new(), rejection_response(diagnostic.reason)),
            replacement: Bytes::new(),
        }
    }

    /// Returns a handle for the services behind the validator.
    pub fn handle(&self) -> ValidatorHandle {
        self.handle.clone()
    }

    /// Returns the queue for output that hyper cannot send.
    pub fn inserts(&self) -> InsertQueue {
        self.inserts.clone()
    }

    /// Returns the wrapped stream.
    pub fn get_ref(&self) -> &S {
        &self.inner
    }

    /// Returns the wrapped stream. Reading from it or writing to it bypasses the validator.
    pub fn inner_mut(&mut self) -> &mut S {
        &mut self.inner
    }

    /// Returns whether a CONNECT or an upgrade has succeeded.
    pub fn is_upgraded(&self) -> bool {
        self.exchange.is_raw()
    }

    /// Prepares the stream for [`crate::direct::Connection::new`]. Does nothing unless every exchange is complete and
    /// all validated input has been read.
    pub fn start_index(&mut self) {
        if self.is_idle() && self.released == 0 {
            self.inbound_mut().start_index();
        }
    }

    /// Returns the stream and any bytes read but not delivered. After a successful CONNECT or upgrade, those are the
    /// start of the tunnel.
    pub fn into_parts(self) -> (S, Bytes) {
        (self.inner, self.read_buf.freeze())
    }

    /// Returns the stream, discarding any undelivered bytes.
    pub fn into_inner(self) -> S {
        self.inner
    }

    /// Performs a lingering close. For a stream recovered from hyper after a failed CONNECT.
    ///
    /// # Errors
    /// Fails if the shutdown fails or times out.
    pub async fn close(mut self) -> io::Result<()> {
        let mut closing = self.closing.take().unwrap_or_else(|| LingeringClose::with_response(Bytes::new()));
        std::future::poll_fn(|cx| closing.poll(&mut self.inner, cx)).await
    }

    /// Polls until a read would complete, without keeping a buffer meanwhile. A failed connection counts as
    /// readable, and then reports an error or EOF. Between messages, hyper treats both alike.
    pub fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut bytes = [MaybeUninit::uninit(); PEEK_LEN];
        let mut buf = ReadBuf::uninit(&mut bytes);
        let _ = ready!(Pin::new(&mut *self).poll_read(cx, &mut buf));
        self.unread(buf.filled());
        Poll::Ready(())
    }

    /// Puts back `bytes`, which must be the last ones that were read.
    pub fn unread(&mut self, bytes: &[u8]) {
        let rest = std::mem::replace(&mut self.read_buf, bytes.into());
        self.read_buf.unsplit(rest);
        self.released += bytes.len();
    }

    fn is_idle(&self) -> bool {
        let is_done = self.exchange.outstanding() == 0 && self.inbound().between_messages();
        is_done && !self.write_blocked && self.closing.is_none()
    }

    fn inbound(&self) -> &Validator {
        match self.role {
            Role::Server => self.exchange.request_validator(),
            Role::Client => self.exchange.response_validator(),
        }
    }

    pub(crate) fn inbound_mut(&mut self) -> &mut Validator {
        match self.role {
            Role::Server => self.exchange.request_validator_mut(),
            Role::Client => self.exchange.response_validator_mut(),
        }
    }

    pub(crate) fn exchange(&self) -> &ExchangeTracker {
        &self.exchange
    }

    /// Returns whether input has been received that the reader has not seen.
    pub(crate) fn has_buffered_input(&self) -> bool {
        !self.read_buf.is_empty()
    }

    /// Passes inbound bytes to the validator and returns how many it releases, or `None` if it rejects them.
    fn scan_inbound(&mut self, bytes: &[u8]) -> Option<usize> {
        let result = match self.role {
            Role::Server => self.exchange.scan_requests(bytes),
            Role::Client => self.exchange.scan_responses(bytes),
        };
        match result {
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

    /// Records the first rejection. `bytes` start at the rejected data.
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

    /// Applies the validator's replacement, if any, to the end of the released bytes.
    fn apply_replacement(&mut self) {
        let Some(replacement) = self.exchange.take_replacement() else { return };
        let start = self.released - replacement.length;

        // Every chunk can have an extension to remove, so the cost must not depend on the input that follows it.
        if let Some(removed) = replacement.length.checked_sub(replacement.text.len()) {
            self.read_buf.copy_within(..start, removed);
            self.read_buf[start + removed..self.released].copy_from_slice(&replacement.text);
            self.read_buf.advance(removed);
            self.released -= removed;
            return;
        }

        let rest = self.read_buf.split_off(self.released);
        self.read_buf.truncate(start);
        self.read_buf.extend_from_slice(&replacement.text);
        self.released = self.read_buf.len();
        self.read_buf.extend_from_slice(&rest);
    }

    /// Copies released bytes from the read buffer into `buf`. Returns `false` if there are none.
    fn deliver_buffered(&mut self, buf: &mut ReadBuf<'_>) -> bool {
        if self.read_buf.is_empty() {
            return false;
        }

        if self.released == 0 && self.handle.rejection().is_none() {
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
            // Free the buffer while the connection is idle.
            self.read_buf = BytesMut::new();
        }

        count > 0
    }

    /// Scans the bytes read into `buf` after `before` and moves the unreleased ones to the read buffer. Returns whether
    /// any remain in `buf`.
    fn filter_read(&mut self, buf: &mut ReadBuf<'_>, before: usize) -> bool {
        let mut release = 0;
        if self.read_buf.is_empty() {
            release = self.scan_inbound(&buf.filled()[before..]).unwrap_or(0);
        }

        if let Some(replacement) = self.exchange.take_same_length_replacement() {
            buf.filled_mut()[before + release - replacement.length..before + release]
                .copy_from_slice(&replacement.text);
        } else if self.exchange.has_replacement() {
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

    /// Returns the reader's result if the input is rejected or closed, or `None` if more may follow.
    fn poll_terminal(&mut self, cx: &mut Context<'_>) -> Option<Poll<io::Result<()>>> {
        let reason = self.handle.rejection();
        let is_closed = self.role == Role::Server && self.exchange.read_state() == ReadState::Closed;
        if reason.is_none() && !is_closed {
            return None;
        }
        if let Some(reason) = reason
            && (self.role == Role::Client || self.inbound().rejected_in_body())
        {
            return Some(Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, reason))));
        }

        if self.exchange.outstanding() > 0 {
            // hyper would abort in-flight requests if it saw EOF now.
            return Some(self.park(cx));
        }

        let handle = &self.handle;
        let rejection_responder = self.rejection_responder;
        let response = || {
            let Some(diagnostic) = handle.diagnostic() else { return Bytes::new() };
            let (id, response) = rejection_responder(diagnostic);
            handle.set_decision_id(id);
            response.into()
        };

        let closing = self.closing.get_or_insert_with(|| LingeringClose::with_response(response()));
        // Report EOF even if the close fails.
        Some(closing.poll(&mut self.inner, cx).map(|_| Ok(())))
    }

    fn park(&mut self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        self.read_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Returns whether reading is paused until a response is sent.
    ///
    /// While the response to a CONNECT or upgrade is pending, one read stays active to detect a client disconnect.
    fn is_read_paused(&self) -> bool {
        self.role == Role::Server
            && self.exchange.read_state() == ReadState::Waiting
            && !(self.read_buf.is_empty() && self.exchange.request_validator().is_held())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ValidatedIo<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.handle.set_idle(false);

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
                Poll::Pending => {
                    let polled = this.poll_head_timeout(cx);
                    this.handle.set_idle(this.is_idle());
                    return polled;
                }
            }
        }
    }
}
