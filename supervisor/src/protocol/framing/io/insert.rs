//! Adds to the output of a server what its library cannot send.

use std::io;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite};

use super::GatedIo;

impl<S: AsyncRead + AsyncWrite + Unpin> GatedIo<S> {
    /// Whether something may have to go out before or within the next write.
    pub(super) fn has_inserts(&self) -> bool {
        self.inserts.has_pending() || !self.current_insert.is_empty()
    }

    /// Writes what belongs before the next byte of the library.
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

    /// Interim answers, if the only request without an answer is the one that they belong to: the library may still hold the
    /// answer to another one.
    fn take_sendable_interim(&self) -> Bytes {
        let interim = self.inserts.take_interim();
        let can_send = self.exchange.outstanding() == 1 && self.exchange.response_gate().between_messages();
        if can_send && self.unscanned.is_empty() { interim.into() } else { Bytes::new() }
    }

    /// Takes `buf` if the trailers that wait belong into it. All of it is written at once: Java's client closes a
    /// connection on which the end of an answer comes in pieces.
    pub(super) fn splice_trailers(&mut self, buf: &[u8]) -> bool {
        if !self.inserts.has_trailers() {
            return false;
        }
        let Some(offset) = self.exchange.trailers_offset(&self.unscanned, buf) else { return false };
        self.current_insert = [&buf[..offset], &self.inserts.take_trailers(), &buf[offset..]].concat().into();
        true
    }
}
