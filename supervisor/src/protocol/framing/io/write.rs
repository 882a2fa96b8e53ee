//! The write side of the wrapper: learns which answers are out, and goes on when a server no longer reads.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use memchr::memchr;
use tokio::io::{AsyncRead, AsyncWrite};
use zeroize::Zeroizing;

use super::{Closing, GatedIo, Refusal, Role};
use crate::protocol::framing::uri::head_on_the_wire;

impl<S: AsyncRead + AsyncWrite + Unpin> GatedIo<S> {
    /// Writes to the peer, and notes whether that makes room.
    pub(super) fn poll_inner<T>(&mut self, write: impl FnOnce(Pin<&mut S>) -> Poll<T>) -> Poll<T> {
        let written = write(Pin::new(&mut self.inner));
        self.is_stuck = written.is_pending();
        written
    }

    /// Follows what was written.
    pub(super) fn follow(&mut self, written: &[u8]) -> io::Result<()> {
        self.silence.stop();
        if self.unseen.is_empty() {
            let used = self.follow_from(written)?;
            self.unseen.extend_from_slice(&written[used..]);
        } else {
            let mut unseen = std::mem::take(&mut self.unseen);
            unseen.extend_from_slice(written);
            let used = self.follow_from(&unseen)?;
            unseen.advance(used);
            self.unseen = if unseen.is_empty() { BytesMut::new() } else { unseen };
        }
        if self.unseen.len() > self.limits.of_what_is_sent().head_bytes {
            return Err(self.unfit(Refusal::HeadTooLarge));
        }
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
        Ok(())
    }

    fn follow_from(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut used = 0;
        while used < bytes.len() {
            let seen = match self.role {
                Role::Server => self.exchange.answers(&bytes[used..]),
                Role::Client => self.exchange.requests(&bytes[used..]),
            };
            // These bytes are written already, so nothing can replace them.
            drop(self.exchange.take_respelled());
            match seen {
                Ok(0) => break,
                Ok(seen) => used += seen,
                Err(refusal) => return Err(self.unfit(refusal)),
            }
        }
        self.note(0);
        if self.role == Role::Server {
            self.set_open_ended(self.exchange.answer_gate().is_to_close());
        }
        Ok(used)
    }

    /// Takes `buf` if it begins with a request line whose target goes out in another spelling. The target may hold a
    /// credential, so the copy is wiped. The rest is copied too, so that a whole head leaves no part in `unseen`.
    fn take_respelled(&mut self, buf: &[u8]) -> io::Result<bool> {
        let begins = self.role == Role::Client
            && self.unseen.is_empty()
            && !self.exchange.is_raw()
            && self.exchange.request_gate().between_messages();
        let line = if begins { memchr(b'\n', buf).map(|end| &buf[..=end]) } else { None };
        let Some(line) = line.filter(|line| !line.is_ascii()) else { return Ok(false) };
        let mut sent = Zeroizing::new(Vec::with_capacity(buf.len()));
        sent.extend_from_slice(&Zeroizing::new(head_on_the_wire(line)));
        sent.extend_from_slice(&buf[line.len()..]);
        self.follow(&sent)?;
        self.respelled = Bytes::from_owner(sent);
        Ok(true)
    }

    fn poll_respelled(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.respelled.is_empty() && !self.is_deaf {
            let written = ready!(Pin::new(&mut self.inner).poll_write(cx, &self.respelled));
            self.handle.count_write();
            match written {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Ok(written) => self.respelled.advance(written),
                Err(error) => _ = self.unwritten(error, 0)?,
            }
        }
        Poll::Ready(Ok(()))
    }

    fn set_open_ended(&mut self, is_open_ended: bool) {
        if self.is_open_ended != is_open_ended {
            self.is_open_ended = is_open_ended;
            if let Some(mark) = self.mark_open_ended {
                mark(&self.inner, is_open_ended);
            }
        }
    }

    /// Counts `len` bytes that could not be written as written, unless that is an error.
    fn unwritten(&mut self, error: io::Error, len: usize) -> io::Result<usize> {
        if self.role == Role::Server || self.exchange.is_raw() {
            return Err(error);
        }
        self.is_deaf = true;
        self.handle.set_spent();
        Ok(len)
    }

    /// Whether the client may still be sending a request that was answered already, such as a denied upload.
    fn is_still_sent_to(&self) -> bool {
        let is_whole = self.inbound().between_messages() && self.held.is_empty();
        self.role == Role::Server && !self.exchange.is_raw() && !is_whole
    }

    fn unfit(&self, refusal: Refusal) -> io::Error {
        self.handle.set_sent_refusal(refusal);
        io::Error::new(io::ErrorKind::InvalidData, refusal)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for GatedIo<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_respelled(cx))?;
        if this.take_respelled(buf)? {
            return Poll::Ready(Ok(buf.len()));
        }
        if this.has_inserts() {
            ready!(this.poll_inserts(cx))?;
            if this.take_trailers(buf) {
                // What cannot be written now will be when the writer flushes.
                return match this.poll_inserts(cx) {
                    Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
                    Poll::Ready(Ok(())) | Poll::Pending => Poll::Ready(Ok(buf.len())),
                };
            }
        }
        let written = if this.is_deaf {
            buf.len()
        } else {
            let written = ready!(this.poll_inner(|inner| inner.poll_write(cx, buf)));
            this.handle.count_write();
            written.or_else(|error| this.unwritten(error, buf.len()))?
        };
        if !this.exchange.is_raw() {
            this.follow(&buf[..written])?;
        }
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_respelled(cx))?;
        let first = bufs.iter().find(|buf| !buf.is_empty());
        if this.has_inserts() {
            return Pin::new(this).poll_write(cx, first.map_or(&[][..], |first| first));
        }
        if let Some(first) = first
            && this.take_respelled(first)?
        {
            return Poll::Ready(Ok(first.len()));
        }
        let all = bufs.iter().map(|buf| buf.len()).sum();
        let written = if this.is_deaf {
            all
        } else {
            let written = ready!(this.poll_inner(|inner| inner.poll_write_vectored(cx, bufs)));
            this.handle.count_write();
            written.or_else(|error| this.unwritten(error, all))?
        };
        let mut left = written;
        for buf in bufs {
            if left == 0 || this.exchange.is_raw() {
                break;
            }
            let part = &buf[..left.min(buf.len())];
            this.follow(part)?;
            left -= part.len();
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_respelled(cx))?;
        if this.is_deaf {
            return Poll::Ready(Ok(()));
        }
        if this.has_inserts() {
            ready!(this.poll_inserts(cx))?;
        }
        let flushed = ready!(this.poll_inner(|inner| inner.poll_flush(cx)));
        Poll::Ready(flushed.or_else(|error| this.unwritten(error, 0).map(drop)))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // A server shuts down only after a whole answer. After a broken one it drops the stream.
        this.set_open_ended(false);
        let is_sent_to = this.is_still_sent_to();
        let closing = this.closing.get_or_insert_with(|| {
            if is_sent_to { Closing::with_answer(Bytes::new()) } else { Closing::of_this_side() }
        });
        closing.poll(&mut this.inner, cx)
    }
}
