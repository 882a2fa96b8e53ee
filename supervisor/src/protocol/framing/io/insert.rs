//! Splices interim responses and trailers into hyper's output.

use std::io;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite};

use super::GatedIo;

impl<S: AsyncRead + AsyncWrite + Unpin> GatedIo<S> {
    /// Returns whether output may have to be inserted before or within the next write.
    pub(super) fn has_inserts(&self) -> bool {
        self.inserts.has_pending() || !self.current_insert.is_empty()
    }

    /// Writes the inserts that must precede hyper's next byte.
    pub(super) fn poll_inserts(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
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
        let can_send = self.exchange.outstanding() == 1 && self.exchange.response_gate().between_messages();
        if can_send && self.unscanned.is_empty() { interim.into() } else { Bytes::new() }
    }

    /// If the queued trailers belong within `buf`, queues `buf` with them spliced in and returns `true`.
    ///
    /// Everything is written at once, because Java's HTTP client closes the connection if the end of a response arrives
    /// in pieces.
    pub(super) fn splice_trailers(&mut self, buf: &[u8]) -> bool {
        if !self.inserts.has_trailers() {
            return false;
        }
        let Some(offset) = self.exchange.trailers_offset(&self.unscanned, buf) else { return false };
        self.current_insert = [&buf[..offset], &self.inserts.take_trailers(), &buf[offset..]].concat().into();
        true
    }
}
