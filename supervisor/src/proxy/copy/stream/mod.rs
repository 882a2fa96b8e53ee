//! Copies bytes between two connections until both sides are done, one is reset, or the copy is cut.
//!
//! ```text
//! one side ends           ->  the other one is told so, and may go on
//! one side breaks         ->  what it has said arrives whole, and then the other one is reset
//! one side takes no more  ->  what comes for it is forgotten; what it has said arrives whole, and then its end or a reset
//! ```
//!
//! All copies of a thread share one read buffer: a poll never nests. Only what a receiver does not take at once is kept, at
//! most one buffer's worth for each direction, so an idle tunnel holds no buffer.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use nova_proto::frame;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::side::{FLUSH_TIMEOUT, CopySide};
use super::splice::{self, Pipe};
use crate::endpoint::bandwidth::BandwidthLimiter;
use crate::net::stream::Stream;
use crate::protocol::framing::deadline::LazyTimer;
use crate::reason::Reason;

/// A quarter of the CPU per byte of tokio's default of 8 KiB; more gains nothing. With the head of its record it makes 64 KiB.
const BUFFER_SIZE: usize = 64 * 1024 - frame::HEADER_LEN;
/// A peer that takes nothing for this long while bytes wait for it is gone.
const WRITE_TIMEOUT: Duration = Duration::from_secs(300);
/// Who still speaks to a side that takes no more gets so long to read its last words. Many programs do not look for them once
/// a write has failed, so a reset must not be the first that they notice.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);

thread_local! {
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_SIZE]);
}

/// What a copy must keep to.
pub struct CopyLimits {
    /// From the caller to the callee.
    pub up: BandwidthLimiter,
    /// From the callee to the caller.
    pub down: BandwidthLimiter,
    /// How long both sides may be silent.
    pub idle: Duration,
}

/// How a copy ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyOutcome {
    /// Bytes from the caller.
    pub from_caller: u64,
    /// Bytes to the caller.
    pub to_caller: u64,
    /// How it ended.
    pub close: Reason,
}

/// Carries bytes both ways, with half-close: the end of one direction ends only that direction.
///
/// What was read of either side already goes first. `cut` resolves to the reason why the copy must end now.
pub async fn copy_bidirectional(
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
        () = activity.until_idle(limits.idle) => Reason::IdleTimeout,
    };
    let has_delivered = up.has_delivered(&callee) && down.has_delivered(&caller);
    if !has_delivered || caller.is_reset || callee.is_reset {
        tokio::join!(caller.stream.abort(), callee.stream.abort());
    }
    CopyOutcome { from_caller: up.bytes, to_caller: down.bytes, close }
}

/// Moves bytes until both sides have ended. Fails when one has broken or takes no more, once the other one has got its last words.
async fn transfer(up: &mut Transfer<'_>, down: &mut Transfer<'_>, caller: &mut CopySide, callee: &mut CopySide) -> io::Result<()> {
    let (mut linger, mut flush_timer, mut last_total) = (LazyTimer::default(), LazyTimer::default(), 0);
    let result = poll_fn(|cx| {
        let polls = [up.poll(cx, caller, callee)?, down.poll(cx, callee, caller)?];
        let write_error = caller.write_error.or(callee.write_error).map(io::Error::from);
        if !(up.has_delivered(callee) && down.has_delivered(caller)) {
            let Some(write_error) = write_error else { return Poll::Pending };
            let total = up.bytes + down.bytes;
            if std::mem::replace(&mut last_total, total) != total || up.activity.throttled.get() > 0 {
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
    if result.is_err() {
        // A reset would take back what is still on its way, and so would an end with input unread.
        tokio::join!(caller.until_delivered(), callee.until_delivered());
    }
    result
}

fn close_reason(result: &io::Result<()>) -> Reason {
    match result {
        Ok(()) => Reason::Done,
        Err(error) if error.kind() == io::ErrorKind::TimedOut => Reason::IdleTimeout,
        Err(_) => Reason::Reset,
    }
}

/// When a byte moved last, in either direction.
struct Activity {
    last: Cell<Instant>,
    /// Number of directions that wait for their turn at the endpoint's rate: that is our doing, not silence.
    throttled: Cell<u8>,
}

impl Activity {
    fn new() -> Self {
        Self { last: Cell::new(Instant::now()), throttled: Cell::new(0) }
    }

    fn touch(&self) {
        self.last.set(Instant::now());
    }

    /// Resolves when nothing has moved for `idle`. There is one timer per connection: bytes only note the time.
    async fn until_idle(&self, idle: Duration) {
        loop {
            if self.throttled.get() > 0 {
                self.touch();
            }
            let deadline = self.last.get() + idle;
            if Instant::now() >= deadline {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }
}

/// One direction.
struct Transfer<'a> {
    limiter: &'a BandwidthLimiter,
    activity: &'a Activity,
    /// Read and not sent on yet.
    pending: Bytes,
    /// The pipe that bytes go through while many come and none has to be read.
    pipe: Option<Pipe>,
    /// The pause that the rate asks for before `kept` goes on.
    delay: LazyTimer,
    is_throttled: bool,
    /// How long it waits for the receiver.
    write_timer: LazyTimer,
    needs_flush: bool,
    read_eof: bool,
    is_done: bool,
    bytes: u64,
}

impl<'a> Transfer<'a> {
    /// `first` was read already.
    fn new(limiter: &'a BandwidthLimiter, activity: &'a Activity, prefix: Bytes) -> Self {
        let mut this = Self {
            limiter,
            activity,
            pending: Bytes::new(),
            pipe: None,
            delay: LazyTimer::default(),
            is_throttled: false,
            write_timer: LazyTimer::default(),
            needs_flush: false,
            read_eof: false,
            is_done: false,
            bytes: 0,
        };
        this.enqueue(prefix);
        this
    }

    /// Whether the receiver has all that it will take.
    fn has_delivered(&self, to: &CopySide) -> bool {
        self.is_done || to.write_error.is_some()
    }

    /// Moves what can be moved now; ready when this direction has ended.
    fn poll(&mut self, cx: &mut Context<'_>, from: &mut CopySide, to: &mut CopySide) -> Poll<io::Result<()>> {
        while !self.is_done {
            ready!(self.poll_throttle(cx));
            ready!(self.poll_send_with_timeout(cx, from, to))?;
            if self.read_eof {
                self.is_done = true;
            } else if let Err(error) = ready!(self.poll_recv(cx, from, to)) {
                if from.write_error.is_none() {
                    return Poll::Ready(Err(error));
                }
                // It was known to be gone, and these were its last words.
                (from.is_reset, self.read_eof) = (true, true);
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Waits for the turn of what is kept, at the endpoint's rate.
    fn poll_throttle(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.delay.poll_finished(cx));
        if std::mem::take(&mut self.is_throttled) {
            self.activity.throttled.update(|throttled| throttled - 1);
            self.activity.touch();
        }
        Poll::Ready(())
    }

    /// Sends what is kept, and then the end if it has come, or forgets it when the receiver takes no more. Fails when that
    /// takes nothing for too long.
    fn poll_send_with_timeout(&mut self, cx: &mut Context<'_>, from: &CopySide, to: &mut CopySide) -> Poll<io::Result<()>> {
        if to.write_error.is_none() {
            let Poll::Ready(sent) = self.poll_send(cx, from, &mut to.stream) else {
                self.write_timer.start(WRITE_TIMEOUT);
                return self.write_timer.poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()));
            };
            self.write_timer.stop();
            if let Err(error) = sent {
                to.on_write_error(&error);
            }
        }
        if to.write_error.is_some() {
            (self.pending, self.pipe) = (Bytes::new(), None);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, from: &CopySide, to: &mut Stream) -> Poll<io::Result<()>> {
        while !self.pending.is_empty() {
            let written = ready!(poll_write(cx, to, &self.pending))?;
            self.pending.advance(written);
            self.record_written(written);
        }
        // An empty piece would keep the whole buffer that it was cut from.
        self.pending = Bytes::new();
        while let Some(pipe) = self.pipe.as_mut().filter(|pipe| !pipe.is_empty()) {
            let written = ready!(pipe.poll_drain(cx, to))?;
            self.record_written(written);
        }
        if self.needs_flush {
            ready!(Pin::new(&mut *to).poll_flush(cx))?;
            self.needs_flush = false;
        }
        if self.read_eof && !from.is_reset {
            ready!(Pin::new(to).poll_shutdown(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Takes what the source has now, and fails when that does.
    fn poll_recv(&mut self, cx: &mut Context<'_>, from: &mut CopySide, to: &mut CopySide) -> Poll<io::Result<()>> {
        let Some(pipe) = self.pipe.as_mut().filter(|_| self.limiter.chunk_size().is_none()) else {
            self.pipe = None;
            return READ_BUFFER.with_borrow_mut(|buffer| self.poll_copy(cx, from, to, buffer));
        };
        let Poll::Ready(filled) = pipe.poll_fill(cx, &from.stream, &to.stream) else {
            self.pipe = None;
            return Poll::Pending;
        };
        self.activity.touch();
        self.read_eof = filled? == 0;
        Poll::Ready(Ok(()))
    }

    /// One read and, right away, one write.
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
        self.activity.touch();
        let bytes = read.filled();
        self.read_eof = bytes.is_empty();
        if bytes.len() == BUFFER_SIZE && splice::can_splice(&from.stream, &to.stream) {
            self.pipe = Pipe::acquire();
        }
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

    /// Keeps the bytes that go next, and charges them to the endpoint's rate.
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
