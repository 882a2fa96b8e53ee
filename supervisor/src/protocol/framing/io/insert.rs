//! Adds to the output of a server what its library cannot send.

use std::io;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite};

use super::GatedIo;

impl<S: AsyncRead + AsyncWrite + Unpin> GatedIo<S> {
    /// Whether something may have to go out before or within the next write.
    pub(super) fn has_inserts(&self) -> bool {
        self.inserts.any() || !self.inserting.is_empty()
    }

    /// Writes what belongs before the next byte of the library.
    pub(super) fn poll_inserts(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.inserting.is_empty() && self.inserts.any() {
            self.inserting = self.interim();
        }
        while !self.inserting.is_empty() {
            let inserting = self.inserting.clone();
            let written = ready!(self.poll_inner(|inner| inner.poll_write(cx, &inserting)))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let part = self.inserting.slice(..written);
            self.inserting.advance(written);
            self.follow(&part)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Interim answers, if the only request without an answer is the one that they belong to: the library may still hold the
    /// answer to another one.
    fn interim(&self) -> Bytes {
        let interim = self.inserts.take_interim();
        let fits = self.exchange.unanswered() == 1 && self.exchange.answer_gate().between_messages();
        if fits && self.unseen.is_empty() { interim.into() } else { Bytes::new() }
    }

    /// Takes `buf` if the trailers that wait belong into it. All of it is written at once: Java's client closes a
    /// connection on which the end of an answer comes in pieces.
    pub(super) fn take_trailers(&mut self, buf: &[u8]) -> bool {
        if !self.inserts.has_trailers() {
            return false;
        }
        let Some(before) = self.exchange.trailers_in(&self.unseen, buf) else { return false };
        self.inserting = [&buf[..before], &self.inserts.take_trailers(), &buf[before..]].concat().into();
        true
    }
}
