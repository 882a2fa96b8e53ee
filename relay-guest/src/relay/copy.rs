//! Bidirectional copy between the app and the link that preserves how each side closes.
//!
//! | Event on one side | Effect on the other side |
//! |---|---|
//! | half-close | half-closed too (FIN record or `shutdown`); the reverse direction continues |
//! | read error | reset (RST record or `SO_LINGER` 0), never closed cleanly |
//! | write error | its input is discarded; data for it is still delivered in full, up to EOF or the app's reset |
//! | the host closes a half-closed link | as for a write error, so that an app which ignores EOF cannot hold the slot |
//!
//! All connections share one read buffer, which is safe because the runtime is single-threaded and polls never nest.
//! Only bytes that cannot be written immediately are copied, at most one buffer per direction, so an idle connection
//! holds no buffer.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nova_proto::frame::HEADER_LEN;
use nova_proto::framed::Channel;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;

use super::budget::FlushGuard;
use super::stream::Stream;

/// Read size, chosen so that a full record with its header is 64 KiB.
const BUFFER_SIZE: usize = 64 * 1024 - HEADER_LEN;
/// Timeout for sending the RST record after the app's side fails.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time to wait for EOF from a side whose input is being discarded. Closing earlier would reset it.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

thread_local! {
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_SIZE]);
}

/// Copies until both directions reach EOF or one side fails, then closes or resets both sides.
///
/// Drops `unflushed` when nothing more will be written to the link.
pub(crate) async fn copy(mut app: Stream, mut link: Channel<Stream>, unflushed: FlushGuard) {
    let mut up = Pipe::default();
    let mut down = Pipe::default();
    let mut result = run(&mut app, &mut link, &mut up, &mut down, |up, _| up.is_delivered()).await;
    drop(unflushed);

    if result.is_ok() {
        result = run(&mut app, &mut link, &mut up, &mut down, |_, down| down.is_delivered()).await;
    }

    if result.is_ok() {
        let both_done = |up: &Pipe, down: &Pipe| up.done && down.done;
        let lingered = timeout(LINGER_TIMEOUT, run(&mut app, &mut link, &mut up, &mut down, both_done)).await;
        result = lingered.unwrap_or(Ok(()));
    }

    if !matches!(result, Err((Side::App, _))) {
        // A reset discards data in flight, and so does closing with unread input.
        app.drain().await;
    }

    match result {
        Ok(()) => {}
        Err((Side::App, error)) => {
            tracing::debug!(%error, "app connection failed");
            app.reset_on_drop();
            if let Channel::Framed(framed) = &mut link {
                // On timeout the link is simply closed, which the host also treats as a reset.
                let _ = timeout(ABORT_TIMEOUT, framed.abort()).await;
            }
        }
        Err((Side::Link, error)) => {
            tracing::debug!(%error, "link connection failed");
            app.reset_on_drop();
        }
    }
}

/// Copies in both directions until `is_finished` holds for `up` and `down`, or a read fails.
async fn run(
    app: &mut Stream,
    link: &mut Channel<Stream>,
    up: &mut Pipe,
    down: &mut Pipe,
    is_finished: impl Fn(&Pipe, &Pipe) -> bool,
) -> Result<(), (Side, io::Error)> {
    poll_fn(|cx| {
        let sent = up.poll(cx, app, link).map_err(|error| (Side::App, error))?;
        let received = down.poll(cx, link, app).map_err(|error| (Side::Link, error))?;

        // The kernel reports a reset only once. If a write has taken it, the app's remaining data ends with EOF.
        up.source_reset = down.sink_reset;

        if down.source_eof && !up.is_delivered() && link.poll_peer_closed(cx).is_ready() {
            up.discard();
        }

        let is_done = is_finished(up, down);
        if is_done || (sent.is_ready() && received.is_ready()) { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .await
}

enum Side {
    App,
    Link,
}

/// An I/O error, tagged with the end of the pipe on which it occurred.
#[derive(Debug)]
enum PipeError {
    Source(io::Error),
    Sink(io::Error),
}

/// Copy state for one direction.
#[derive(Debug, Default)]
struct Pipe {
    /// `pending[sent..]` has been read but not yet written.
    pending: Vec<u8>,
    sent: usize,
    unflushed: bool,
    source_eof: bool,
    /// Whether the source's EOF stands for a reset.
    source_reset: bool,
    /// Whether a write has failed because of a reset. After a FIN, the error is `BrokenPipe` instead.
    sink_reset: bool,
    /// Set after a write error. Further input is read and discarded.
    discarding: bool,
    done: bool,
}

impl Pipe {
    /// Returns whether nothing more will be written to the sink.
    fn is_delivered(&self) -> bool {
        self.done || self.discarding
    }

    /// Gives up on the sink.
    fn discard(&mut self) {
        self.discarding = true;
        self.pending = Vec::new();
        self.sent = 0;
        self.done = self.source_eof;
    }

    /// Copies as much as possible. Resolves at EOF, or with an error if reading fails.
    fn poll<R, W>(&mut self, cx: &mut Context<'_>, source: &mut R, sink: &mut W) -> Poll<io::Result<()>>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        loop {
            match ready!(self.poll_copy(cx, source, sink)) {
                Ok(()) => return Poll::Ready(Ok(())),
                Err(PipeError::Source(error)) => return Poll::Ready(Err(error)),
                Err(PipeError::Sink(error)) => {
                    tracing::debug!(%error, "write failed, discarding further input");
                    self.sink_reset |= error.kind() == io::ErrorKind::ConnectionReset;
                    self.discard();
                }
            }
        }
    }

    fn poll_copy<R, W>(&mut self, cx: &mut Context<'_>, source: &mut R, sink: &mut W) -> Poll<Result<(), PipeError>>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        while !self.done {
            ready!(self.poll_write_pending(cx, sink)).map_err(PipeError::Sink)?;
            if self.source_eof && self.discarding {
                self.done = true;
            } else if self.source_eof {
                ready!(Pin::new(&mut *sink).poll_shutdown(cx)).map_err(PipeError::Sink)?;
                self.done = true;
            } else if READ_BUFFER.with_borrow_mut(|buffer| self.poll_transfer(cx, source, sink, buffer))?.is_pending() {
                return self.poll_idle(cx, sink);
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_write_pending<W: AsyncWrite + Unpin>(
        &mut self,
        cx: &mut Context<'_>,
        sink: &mut W,
    ) -> Poll<io::Result<()>> {
        while self.sent < self.pending.len() {
            self.sent += ready!(poll_write(cx, sink, &self.pending[self.sent..]))?;
            self.unflushed = true;
        }
        self.pending.clear();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }

    /// Reads once and immediately tries to write. Returns `Pending` if the source has no data.
    fn poll_transfer<R, W>(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut R,
        sink: &mut W,
        buffer: &mut [u8],
    ) -> Result<Poll<()>, PipeError>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let mut read = ReadBuf::new(buffer);
        let Poll::Ready(result) = Pin::new(source).poll_read(cx, &mut read) else { return Ok(Poll::Pending) };
        result.map_err(PipeError::Source)?;

        let bytes = read.filled();
        if bytes.is_empty() && self.source_reset {
            return Err(PipeError::Source(io::ErrorKind::ConnectionReset.into()));
        }
        if bytes.is_empty() {
            self.source_eof = true;
            return Ok(Poll::Ready(()));
        }

        if self.discarding {
            return Ok(Poll::Ready(()));
        }

        let written = match poll_write(cx, sink, bytes) {
            Poll::Ready(result) => result.map_err(PipeError::Sink)?,
            Poll::Pending => 0,
        };

        self.unflushed |= written > 0;
        self.pending.extend_from_slice(&bytes[written..]);
        Ok(Poll::Ready(()))
    }

    fn poll_idle<W: AsyncWrite + Unpin>(&mut self, cx: &mut Context<'_>, sink: &mut W) -> Poll<Result<(), PipeError>> {
        self.pending = Vec::new();
        if self.unflushed && !self.discarding {
            ready!(Pin::new(sink).poll_flush(cx)).map_err(PipeError::Sink)?;
            self.unflushed = false;
        }
        Poll::Pending
    }
}

fn poll_write<W: AsyncWrite + Unpin>(cx: &mut Context<'_>, sink: &mut W, bytes: &[u8]) -> Poll<io::Result<usize>> {
    match ready!(Pin::new(sink).poll_write(cx, bytes))? {
        0 => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
        written => Poll::Ready(Ok(written)),
    }
}
