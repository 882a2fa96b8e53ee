//! Bidirectional byte copy with half-close. Runs until both directions finish, a side is reset, or the copy is
//! cancelled.
//!
//! ```text
//! EOF from A        ->  shut down writes to B, which may keep sending
//! read from A fails ->  deliver all of A's data to B, then reset B
//! write to A fails  ->  discard data for A; deliver all of A's data to B, then its EOF or reset
//! ```
//!
//! All copies on a thread share one read buffer, which is safe because polls never nest. Only data that the receiver
//! does not accept immediately is retained, at most one buffer per direction, so an idle tunnel holds no buffer.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use nova_audit::Reason;
use nova_framing::deadline::LazyTimer;
use nova_proto::frame;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::idle::{Activity, IdleLimits};
use super::side::{CopySide, FLUSH_TIMEOUT};
use super::splice::{self, Pipe};
use crate::cause::log_cause;
use crate::endpoint::bandwidth::BandwidthLimiter;
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::limits::circuit_breaker::Destination;
use crate::limits::flow::Flow;
use crate::net::stream::Stream;
use crate::tls::is_certificate_rejection;

/// Uses a quarter of the CPU per byte of Tokio's 8 KiB default, and larger buffers are no faster. With the frame
/// header, it totals 64 KiB.
const BUFFER_SIZE: usize = 64 * 1024 - frame::HEADER_LEN;
/// A read of at least this many bytes indicates a bulk transfer.
const MIN_BULK_LEN: usize = 16 * 1024;
/// How often a sender is checked for failure while its receiver accepts nothing, since it is not being read.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// Time for a peer that is still sending to read the final data from a side that has stopped accepting writes. Many
/// programs stop reading after a failed write, so they must get the data before the reset.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);

thread_local! {
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_SIZE]);
}

/// Bandwidth limits and idle timeout for a copy.
pub(crate) struct CopyLimits {
    /// Limits data from the caller to the callee.
    pub up: BandwidthLimiter,
    /// Limits data from the callee to the caller.
    pub down: BandwidthLimiter,
    pub idle: IdleLimits,
}

impl CopyLimits {
    /// Creates the limits for a stream whose caller sends in the direction `flow`. `source` is the address of a
    /// caller other than the guest.
    pub(crate) fn new(endpoint: &Arc<Endpoint>, spec: &EndpointSpec, flow: Flow, source: Option<IpAddr>) -> Self {
        let [up, down] = [flow, flow.reverse()].map(|flow| BandwidthLimiter::new(endpoint, flow));
        Self { up, down, idle: IdleLimits::new(endpoint, spec, source) }
    }

    /// Lets the connection limit of `destination` evict the stream once it is quiet.
    pub(crate) fn with_destination(mut self, destination: Option<&Arc<Destination>>) -> Self {
        self.idle.destination = destination.cloned();
        self
    }
}

/// Byte counts and close reason of a finished copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CopyOutcome {
    pub from_caller: u64,
    pub to_caller: u64,
    pub close: Reason,
}

/// Copies data in both directions. EOF in one direction closes only that direction.
///
/// Each side's buffered prefix is sent first. If `cancel` resolves, the copy ends immediately with its reason.
pub(crate) async fn copy_bidirectional(
    mut caller: CopySide,
    mut callee: CopySide,
    limits: CopyLimits,
    cancel: impl Future<Output = Reason>,
) -> CopyOutcome {
    let activity = Activity::new();
    let mut up = Transfer::new(&limits.up, &activity, std::mem::take(&mut caller.prefix));
    let mut down = Transfer::new(&limits.down, &activity, std::mem::take(&mut callee.prefix));
    let close = tokio::select! {
        biased;
        reason = cancel => reason,
        result = transfer(&mut up, &mut down, &mut caller, &mut callee) => close_reason(&result),
        reason = limits.idle.until_exceeded(&activity) => reason,
    };

    let has_delivered = up.has_delivered(&callee) && down.has_delivered(&caller);
    if !has_delivered || caller.is_reset || callee.is_reset {
        tokio::join!(caller.stream.abort(), callee.stream.abort());
    }

    CopyOutcome { from_caller: up.bytes, to_caller: down.bytes, close }
}

/// Copies until both directions reach EOF. If one side fails, returns the error after its remaining data has been
/// delivered to the other.
async fn transfer(
    up: &mut Transfer<'_>,
    down: &mut Transfer<'_>,
    caller: &mut CopySide,
    callee: &mut CopySide,
) -> io::Result<()> {
    let mut linger = LazyTimer::default();
    let mut flush_timer = LazyTimer::default();
    let mut last_total = 0;
    let result = poll_fn(|cx| {
        let polls = [up.poll(cx, caller, callee)?, down.poll(cx, callee, caller)?];
        let write_error = caller.write_error.or(callee.write_error).map(io::Error::from);
        if !(up.has_delivered(callee) && down.has_delivered(caller)) {
            let Some(write_error) = write_error else { return Poll::Pending };
            let total = up.bytes + down.bytes;
            let has_progressed = total != last_total;
            last_total = total;
            if has_progressed || up.activity.throttled.get() > 0 {
                flush_timer.stop();
            }
            flush_timer.start(FLUSH_TIMEOUT);
            return flush_timer.poll(cx).map(|()| Err(write_error));
        }

        if polls.contains(&Poll::Pending) {
            linger.start(LINGER_TIMEOUT);
            ready!(linger.poll(cx));
        }

        Poll::Ready(write_error.map_or(Ok(()), Err))
    })
    .await;

    if let Err(error) = &result {
        log_cause!(error, "stream failed");
        // A reset would discard data still in flight, as would closing with unread input.
        tokio::join!(caller.until_delivered(), callee.until_delivered());
    }

    result
}

fn close_reason(result: &io::Result<()>) -> Reason {
    match result {
        Ok(()) => Reason::Done,
        Err(error) if error.kind() == io::ErrorKind::TimedOut => Reason::IdleTimeout,
        Err(error) if is_certificate_rejection(error) => Reason::UpstreamIdentity,
        Err(_) => Reason::Reset,
    }
}

/// The state of one direction of a copy.
struct Transfer<'a> {
    limiter: &'a BandwidthLimiter,
    activity: &'a Activity,
    /// Data read but not yet written.
    pending: Bytes,
    /// Data spliced from the source but not yet written.
    pipe: Option<Pipe>,
    should_splice: bool,
    /// The delay that the bandwidth limit imposes before `pending` is written.
    delay: LazyTimer,
    is_throttled: bool,
    /// Runs while a write is blocked.
    blocked_timer: LazyTimer,
    needs_flush: bool,
    read_eof: bool,
    is_done: bool,
    bytes: u64,
}

impl<'a> Transfer<'a> {
    /// `prefix` is data that has already been read from the source.
    fn new(limiter: &'a BandwidthLimiter, activity: &'a Activity, prefix: Bytes) -> Self {
        let mut this = Self {
            limiter,
            activity,
            pending: Bytes::new(),
            pipe: None,
            should_splice: false,
            delay: LazyTimer::default(),
            is_throttled: false,
            blocked_timer: LazyTimer::default(),
            needs_flush: false,
            read_eof: false,
            is_done: false,
            bytes: 0,
        };

        this.enqueue(prefix);
        this
    }

    /// Returns whether the receiver has been sent everything that it will accept.
    fn has_delivered(&self, to: &CopySide) -> bool {
        self.is_done || to.write_error.is_some()
    }

    /// Transfers as much as possible. Ready once this direction has finished.
    fn poll(&mut self, cx: &mut Context<'_>, from: &mut CopySide, to: &mut CopySide) -> Poll<io::Result<()>> {
        while !self.is_done {
            ready!(self.poll_throttle(cx));
            ready!(self.poll_deliver(cx, from, to))?;

            if self.read_eof {
                self.is_done = true;
            } else if let Err(error) = ready!(self.poll_recv(cx, from, to)) {
                if from.write_error.is_none() {
                    return Poll::Ready(Err(error));
                }
                // A write to this side had already failed, so treat the error as the end of its data.
                from.is_reset = true;
                self.read_eof = true;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Waits until the bandwidth limit allows the pending data.
    fn poll_throttle(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.delay.poll_finished(cx));
        if std::mem::take(&mut self.is_throttled) {
            self.activity.throttled.update(|throttled| throttled - 1);
            self.activity.touch();
        }
        Poll::Ready(())
    }

    /// Writes the pending data and any EOF, or discards them if writes to `to` have failed. Fails if `from` dies while
    /// `to` is not reading.
    fn poll_deliver(&mut self, cx: &mut Context<'_>, from: &CopySide, to: &mut CopySide) -> Poll<io::Result<()>> {
        if to.write_error.is_none() {
            let Poll::Ready(sent) = self.poll_send(cx, from, &mut to.stream) else {
                return self.poll_sender_failure(cx, &from.stream).map(Err);
            };

            self.blocked_timer.stop();
            if let Err(error) = sent {
                to.on_write_error(&error);
            }
        }

        if to.write_error.is_some() {
            self.pending = Bytes::new();
            self.pipe = None;
        }

        Poll::Ready(Ok(()))
    }

    /// Resolves if the connection to the sender has been reset or has timed out.
    fn poll_sender_failure(&mut self, cx: &mut Context<'_>, from: &Stream) -> Poll<io::Error> {
        loop {
            self.blocked_timer.start(BLOCKED_CHECK_INTERVAL);
            ready!(self.blocked_timer.poll_finished(cx));

            // After `BrokenPipe`, the sender has closed in order, and all of its data is still here to be delivered.
            if let Some(error) = from.take_error().filter(|error| error.kind() != io::ErrorKind::BrokenPipe) {
                return Poll::Ready(error);
            }
        }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, from: &CopySide, to: &mut Stream) -> Poll<io::Result<()>> {
        while !self.pending.is_empty() {
            let written = ready!(poll_write(cx, to, &self.pending))?;
            self.pending.advance(written);
            self.record_written(written);
        }

        // An empty `Bytes` would keep its backing allocation alive.
        self.pending = Bytes::new();
        while let Some(pipe) = self.pipe.as_mut().filter(|pipe| pipe.len() > 0) {
            let written = ready!(pipe.poll_drain(cx, to))?;
            self.record_written(written);
        }

        self.pipe = None;
        if self.needs_flush {
            ready!(Pin::new(&mut *to).poll_flush(cx))?;
            self.needs_flush = false;
        }

        if self.read_eof && !from.is_reset {
            ready!(Pin::new(to).poll_shutdown(cx))?;
        }

        Poll::Ready(Ok(()))
    }

    /// Reads or splices from the source, returning any read error.
    fn poll_recv(&mut self, cx: &mut Context<'_>, from: &mut CopySide, to: &mut CopySide) -> Poll<io::Result<()>> {
        if self.should_splice
            && self.limiter.chunk_size().is_none()
            && to.write_error.is_none()
            && let Some(pipe) = ready!(Pipe::poll_fill(cx, &from.stream))?
        {
            self.activity.touch();
            self.should_splice = pipe.len() >= MIN_BULK_LEN;
            self.pipe = Some(pipe);
            return Poll::Ready(Ok(()));
        }
        READ_BUFFER.with_borrow_mut(|buffer| self.poll_copy(cx, from, to, buffer))
    }

    /// Reads once and immediately attempts one write.
    fn poll_copy(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut CopySide,
        to: &mut CopySide,
        buffer: &mut [u8],
    ) -> Poll<io::Result<()>> {
        let max_chunk = self.limiter.chunk_size();
        let max_len = max_chunk.map_or(buffer.len(), |max_chunk| max_chunk.min(buffer.len()));
        let mut read = ReadBuf::new(&mut buffer[..max_len]);
        ready!(Pin::new(&mut from.stream).poll_read(cx, &mut read))?;
        self.activity.on_read(read.filled().len());
        let bytes = read.filled();
        self.read_eof = bytes.is_empty();
        self.should_splice = bytes.len() >= MIN_BULK_LEN && splice::can_splice(&from.stream, &to.stream);

        let mut written = 0;
        if max_chunk.is_none()
            && !bytes.is_empty()
            && to.write_error.is_none()
            && let Poll::Ready(result) = poll_write(cx, &mut to.stream, bytes)
        {
            match result {
                Ok(len) => written = len,
                Err(error) => to.on_write_error(&error),
            }
            self.record_written(written);
        }

        if written < bytes.len() {
            self.enqueue(Bytes::copy_from_slice(&bytes[written..]));
        }

        Poll::Ready(Ok(()))
    }

    /// Stores `bytes` for the next write and charges them to the bandwidth limit.
    fn enqueue(&mut self, bytes: Bytes) {
        let is_limited = self.limiter.chunk_size().is_some() && !bytes.is_empty();
        let wait = if is_limited { self.limiter.charge(bytes.len()) } else { Duration::ZERO };
        if !wait.is_zero() {
            self.delay.start(wait);
            self.is_throttled = true;
            self.activity.throttled.update(|throttled| throttled + 1);
        }

        self.pending = bytes;
    }

    fn record_written(&mut self, bytes: usize) {
        self.needs_flush = true;
        self.bytes += bytes as u64;
        self.activity.touch();
    }
}

fn poll_write(cx: &mut Context<'_>, to: &mut Stream, bytes: &[u8]) -> Poll<io::Result<usize>> {
    match ready!(Pin::new(to).poll_write(cx, bytes))? {
        0 => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
        written => Poll::Ready(Ok(written)),
    }
}

#[cfg(test)]
pub(crate) mod tests;
