//! The write half of the validated stream. Tracks the messages sent, splices interim responses and trailers into
//! hyper's output, and tolerates a server that has stopped reading.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use memchr::memchr;
use tokio::io::{AsyncRead, AsyncWrite};
use zeroize::Zeroizing;

use super::{LingeringClose, RejectReason, Role, ValidatedIo};
use crate::uri::unescape_head;

impl<S: AsyncRead + AsyncWrite + Unpin> ValidatedIo<S> {
    /// Writes to the peer and records whether the write was blocked.
    fn poll_inner<T>(&mut self, write: impl FnOnce(Pin<&mut S>) -> Poll<T>) -> Poll<T> {
        let written = write(Pin::new(&mut self.inner));
        self.write_blocked = written.is_pending();
        written
    }

    /// Feeds written bytes to the outbound validator.
    fn track_written(&mut self, written: &[u8]) -> io::Result<()> {
        self.half_close_timer.stop();
        self.handle.set_request_sent(false);

        if self.unscanned.is_empty() {
            let consumed = self.scan_outbound(written)?;
            self.unscanned.extend_from_slice(&written[consumed..]);
        } else {
            let mut unscanned = std::mem::take(&mut self.unscanned);
            unscanned.extend_from_slice(written);
            let consumed = self.scan_outbound(&unscanned)?;
            unscanned.advance(consumed);
            self.unscanned = if unscanned.is_empty() { BytesMut::new() } else { unscanned };
        }

        if self.unscanned.len() > self.limits.for_forwarding().head_bytes {
            return Err(self.reject_outbound(RejectReason::HeadTooLarge));
        }
        if let Some(waker) = self.read_waker.take() {
            waker.wake();
        }

        Ok(())
    }

    fn scan_outbound(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut consumed = 0;
        while consumed < bytes.len() {
            let result = match self.role {
                Role::Server => self.exchange.scan_responses(&bytes[consumed..]),
                Role::Client => self.exchange.scan_requests(&bytes[consumed..]),
            };

            // These bytes have already been written, so it is too late to replace them.
            drop(self.exchange.take_replacement());
            match result {
                Ok(0) => break,
                Ok(released) => consumed += released,
                Err(reason) => return Err(self.reject_outbound(reason)),
            }
        }

        self.update_state(0);
        if self.role == Role::Server {
            self.set_close_delimited(self.exchange.response_validator().is_close_delimited());
        }

        Ok(consumed)
    }

    /// If `buf` starts with a request line whose target must be restored to its wire form, queues the restored copy and
    /// returns `true`.
    ///
    /// The copy is zeroized because the target may contain a credential. The rest of `buf` is copied too, so that no
    /// part of a complete head ends up in `unscanned`.
    fn queue_wire_form(&mut self, buf: &[u8]) -> io::Result<bool> {
        let at_request_start = self.role == Role::Client
            && self.unscanned.is_empty()
            && !self.exchange.is_raw()
            && self.exchange.request_validator().between_messages();

        let line = if at_request_start { memchr(b'\n', buf).map(|end| &buf[..=end]) } else { None };
        let Some(line) = line.filter(|line| !line.is_ascii()) else { return Ok(false) };
        let mut restored = Zeroizing::new(Vec::with_capacity(buf.len()));
        restored.extend_from_slice(&Zeroizing::new(unescape_head(line)));
        restored.extend_from_slice(&buf[line.len()..]);
        self.track_written(&restored)?;
        self.replacement = Bytes::from_owner(restored);
        Ok(true)
    }

    fn poll_replacement(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.replacement.is_empty() && !self.handle.has_peer_stopped_reading() {
            let written = ready!(Pin::new(&mut self.inner).poll_write(cx, &self.replacement));
            self.handle.count_write();
            match written {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Ok(written) => self.replacement.advance(written),
                Err(error) => _ = self.handle_write_error(error, 0)?,
            }
        }
        Poll::Ready(Ok(()))
    }

    fn set_close_delimited(&mut self, is_close_delimited: bool) {
        if self.is_close_delimited != is_close_delimited {
            self.is_close_delimited = is_close_delimited;
            if let Some(hook) = self.close_delimited_hook {
                hook(&self.inner, is_close_delimited);
            }
        }
    }

    /// Handles a write error. As an HTTP client, reports `len` bytes as written so that the response can still be read.
    /// Otherwise returns the error.
    fn handle_write_error(&mut self, error: io::Error, len: usize) -> io::Result<usize> {
        if self.role == Role::Server || self.exchange.is_raw() {
            return Err(error);
        }
        self.handle.mark_peer_stopped_reading();
        Ok(len)
    }

    /// Returns whether the client may still be sending a request that already has a response, such as a denied upload.
    fn is_client_still_sending(&self) -> bool {
        let is_complete = self.inbound().between_messages() && self.read_buf.is_empty();
        self.role == Role::Server && !self.exchange.is_raw() && !is_complete
    }

    fn reject_outbound(&self, reason: RejectReason) -> io::Error {
        self.handle.set_outbound_rejection(reason);
        io::Error::new(io::ErrorKind::InvalidData, reason)
    }

    /// Returns whether output may have to be inserted before or within the next write.
    fn has_inserts(&self) -> bool {
        self.inserts.has_pending() || !self.current_insert.is_empty()
    }

    /// Writes the inserts that must precede hyper's next byte.
    fn poll_inserts(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.current_insert.is_empty() && self.inserts.has_pending() {
            self.current_insert = self.take_sendable_interim();
        }

        while !self.current_insert.is_empty() {
            let insert = self.current_insert.clone();
            let written = ready!(self.poll_inner(|inner| inner.poll_write(cx, &insert)))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }

            let part = self.current_insert.slice(..written);
            self.current_insert.advance(written);
            self.track_written(&part)?;
        }

        Poll::Ready(Ok(()))
    }

    /// Takes the queued interim responses, discarding them unless their request is the only outstanding one. Otherwise
    /// hyper may still be buffering the response to another request.
    fn take_sendable_interim(&self) -> Bytes {
        let interim = self.inserts.take_interim();
        let can_send = self.exchange.outstanding() == 1 && self.exchange.response_validator().between_messages();
        if can_send && self.unscanned.is_empty() { interim.into() } else { Bytes::new() }
    }

    /// If the queued trailers belong within `buf`, queues `buf` with them spliced in and returns `true`.
    ///
    /// Everything is written at once, because Java's HTTP client closes the connection if the end of a response arrives
    /// in pieces.
    fn splice_trailers(&mut self, buf: &[u8]) -> bool {
        if !self.inserts.has_trailers() {
            return false;
        }
        let Some(offset) = self.exchange.trailers_offset(&self.unscanned, buf) else { return false };
        self.current_insert = [&buf[..offset], &self.inserts.take_trailers(), &buf[offset..]].concat().into();
        true
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ValidatedIo<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_replacement(cx))?;

        if this.queue_wire_form(buf)? {
            return Poll::Ready(Ok(buf.len()));
        }

        if this.has_inserts() {
            ready!(this.poll_inserts(cx))?;
            if this.splice_trailers(buf) {
                // Anything not written now is written on the next flush.
                return match this.poll_inserts(cx) {
                    Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
                    Poll::Ready(Ok(())) | Poll::Pending => Poll::Ready(Ok(buf.len())),
                };
            }
        }

        let written = if this.handle.has_peer_stopped_reading() {
            buf.len()
        } else {
            let written = ready!(this.poll_inner(|inner| inner.poll_write(cx, buf)));
            this.handle.count_write();
            written.or_else(|error| this.handle_write_error(error, buf.len()))?
        };

        if !this.exchange.is_raw() {
            this.track_written(&buf[..written])?;
        }

        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_replacement(cx))?;

        let first = bufs.iter().find(|buf| !buf.is_empty());
        if this.has_inserts() {
            return Pin::new(this).poll_write(cx, first.map_or(&[][..], |first| first));
        }

        if let Some(first) = first
            && this.queue_wire_form(first)?
        {
            return Poll::Ready(Ok(first.len()));
        }

        let total = bufs.iter().map(|buf| buf.len()).sum();
        let written = if this.handle.has_peer_stopped_reading() {
            total
        } else {
            let written = ready!(this.poll_inner(|inner| inner.poll_write_vectored(cx, bufs)));
            this.handle.count_write();
            written.or_else(|error| this.handle_write_error(error, total))?
        };

        let mut remaining = written;
        for buf in bufs {
            if remaining == 0 || this.exchange.is_raw() {
                break;
            }
            let part = &buf[..remaining.min(buf.len())];
            this.track_written(part)?;
            remaining -= part.len();
        }

        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_replacement(cx))?;

        if this.handle.has_peer_stopped_reading() {
            return Poll::Ready(Ok(()));
        }
        if this.has_inserts() {
            ready!(this.poll_inserts(cx))?;
        }

        let flushed = ready!(this.poll_inner(|inner| inner.poll_flush(cx)));
        if flushed.is_ok() && this.role == Role::Client {
            this.handle.set_request_sent(this.unscanned.is_empty() && !this.exchange.request_validator().is_in_body());
        }

        Poll::Ready(flushed.or_else(|error| this.handle_write_error(error, 0).map(drop)))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // hyper shuts down only after a complete response. After a failed one it drops the stream.
        this.set_close_delimited(false);
        this.handle.set_idle(false);
        let still_sending = this.is_client_still_sending();
        let closing = this.closing.get_or_insert_with(|| match (still_sending, this.handle.lingers_long()) {
            (true, true) => LingeringClose::after_allowed_upload(),
            (true, false) => LingeringClose::with_response(Bytes::new()),
            (false, _) => LingeringClose::shutdown_only(),
        });
        closing.poll(&mut this.inner, cx)
    }
}
