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

use super::side::{LAST_WORDS, Side};
use super::splice::{self, Pipe};
use crate::endpoint::bandwidth::Pace;
use crate::net::stream::Stream;
use crate::protocol::framing::deadline::Deadline;
use crate::reason::Reason;

/// A quarter of the CPU per byte of tokio's default of 8 KiB; more gains nothing. With the head of its record it makes 64 KiB.
const BUFFER: usize = 64 * 1024 - frame::HEAD_LEN;
/// A peer that takes nothing for this long while bytes wait for it is gone.
const WRITE_DEADLINE: Duration = Duration::from_secs(300);
/// Who still speaks to a side that takes no more gets so long to read its last words. Many programs do not look for them once
/// a write has failed, so a reset must not be the first that they notice.
const LINGER: Duration = Duration::from_millis(500);

thread_local! {
    static SHARED: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER]);
}

/// What a copy must keep to.
pub struct Bounds {
    /// From the caller to the callee.
    pub up: Pace,
    /// From the callee to the caller.
    pub down: Pace,
    /// How long both sides may be silent.
    pub idle: Duration,
}

/// How a copy ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outcome {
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
pub async fn both_ways(
    mut caller: Side,
    mut callee: Side,
    bounds: Bounds,
    cut: impl Future<Output = Reason>,
) -> Outcome {
    let activity = Activity::new();
    let mut up = OneWay::new(&bounds.up, &activity, std::mem::take(&mut caller.first));
    let mut down = OneWay::new(&bounds.down, &activity, std::mem::take(&mut callee.first));
    let close = tokio::select! {
        biased;
        reason = cut => reason,
        carried = carry(&mut up, &mut down, &mut caller, &mut callee) => closed_by(&carried),
        () = activity.until_idle(bounds.idle) => Reason::IdleTimeout,
    };
    let has_delivered = up.has_delivered(&callee) && down.has_delivered(&caller);
    if !has_delivered || caller.is_reset || callee.is_reset {
        tokio::join!(caller.stream.abort(), callee.stream.abort());
    }
    Outcome { from_caller: up.bytes, to_caller: down.bytes, close }
}

/// Moves bytes until both sides have ended. Fails when one has broken or takes no more, once the other one has got its last words.
async fn carry(up: &mut OneWay<'_>, down: &mut OneWay<'_>, caller: &mut Side, callee: &mut Side) -> io::Result<()> {
    let (mut linger, mut unheard, mut moved) = (Deadline::default(), Deadline::default(), 0);
    let carried = poll_fn(|cx| {
        let ended = [up.poll(cx, caller, callee)?, down.poll(cx, callee, caller)?];
        let refused = caller.refused.or(callee.refused).map(io::Error::from);
        if !(up.has_delivered(callee) && down.has_delivered(caller)) {
            let Some(refused) = refused else { return Poll::Pending };
            let sum = up.bytes + down.bytes;
            if std::mem::replace(&mut moved, sum) != sum || up.activity.held.get() > 0 {
                unheard.stop();
            }
            unheard.start(LAST_WORDS);
            return unheard.poll(cx).map(|()| Err(refused));
        }
        if ended.contains(&Poll::Pending) {
            linger.start(LINGER);
            ready!(linger.poll(cx));
        }
        Poll::Ready(refused.map_or(Ok(()), Err))
    })
    .await;
    if carried.is_err() {
        // A reset would take back what is still on its way, and so would an end with input unread.
        tokio::join!(caller.until_heard(), callee.until_heard());
    }
    carried
}

fn closed_by(carried: &io::Result<()>) -> Reason {
    match carried {
        Ok(()) => Reason::Done,
        Err(error) if error.kind() == io::ErrorKind::TimedOut => Reason::IdleTimeout,
        Err(_) => Reason::Reset,
    }
}

/// When a byte moved last, in either direction.
struct Activity {
    last: Cell<Instant>,
    /// Number of directions that wait for their turn at the endpoint's rate: that is our doing, not silence.
    held: Cell<u8>,
}

impl Activity {
    fn new() -> Self {
        Self { last: Cell::new(Instant::now()), held: Cell::new(0) }
    }

    fn note(&self) {
        self.last.set(Instant::now());
    }

    /// Resolves when nothing has moved for `idle`. There is one timer per connection: bytes only note the time.
    async fn until_idle(&self, idle: Duration) {
        loop {
            if self.held.get() > 0 {
                self.note();
            }
            let end = self.last.get() + idle;
            if Instant::now() >= end {
                return;
            }
            tokio::time::sleep_until(end).await;
        }
    }
}

/// One direction.
struct OneWay<'a> {
    pace: &'a Pace,
    activity: &'a Activity,
    /// Read and not sent on yet.
    kept: Bytes,
    /// The pipe that bytes go through while many come and none has to be read.
    pipe: Option<Pipe>,
    /// The pause that the rate asks for before `kept` goes on.
    pause: Deadline,
    is_held: bool,
    /// How long it waits for the receiver.
    stalled: Deadline,
    is_unflushed: bool,
    has_ended: bool,
    is_done: bool,
    bytes: u64,
}

impl<'a> OneWay<'a> {
    /// `first` was read already.
    fn new(pace: &'a Pace, activity: &'a Activity, first: Bytes) -> Self {
        let mut way = Self {
            pace,
            activity,
            kept: Bytes::new(),
            pipe: None,
            pause: Deadline::default(),
            is_held: false,
            stalled: Deadline::default(),
            is_unflushed: false,
            has_ended: false,
            is_done: false,
            bytes: 0,
        };
        way.keep(first);
        way
    }

    /// Whether the receiver has all that it will take.
    fn has_delivered(&self, to: &Side) -> bool {
        self.is_done || to.refused.is_some()
    }

    /// Moves what can be moved now; ready when this direction has ended.
    fn poll(&mut self, cx: &mut Context<'_>, from: &mut Side, to: &mut Side) -> Poll<io::Result<()>> {
        while !self.is_done {
            ready!(self.poll_turn(cx));
            ready!(self.poll_in_time(cx, from, to))?;
            if self.has_ended {
                self.is_done = true;
            } else if let Err(error) = ready!(self.poll_take(cx, from, to)) {
                if from.refused.is_none() {
                    return Poll::Ready(Err(error));
                }
                // It was known to be gone, and these were its last words.
                (from.is_reset, self.has_ended) = (true, true);
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Waits for the turn of what is kept, at the endpoint's rate.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.pause.poll_over(cx));
        if std::mem::take(&mut self.is_held) {
            self.activity.held.update(|held| held - 1);
            self.activity.note();
        }
        Poll::Ready(())
    }

    /// Sends what is kept, and then the end if it has come, or forgets it when the receiver takes no more. Fails when that
    /// takes nothing for too long.
    fn poll_in_time(&mut self, cx: &mut Context<'_>, from: &Side, to: &mut Side) -> Poll<io::Result<()>> {
        if to.refused.is_none() {
            let Poll::Ready(sent) = self.poll_send(cx, from, &mut to.stream) else {
                self.stalled.start(WRITE_DEADLINE);
                return self.stalled.poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()));
            };
            self.stalled.stop();
            if let Err(error) = sent {
                to.refuse(&error);
            }
        }
        if to.refused.is_some() {
            (self.kept, self.pipe) = (Bytes::new(), None);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, from: &Side, to: &mut Stream) -> Poll<io::Result<()>> {
        while !self.kept.is_empty() {
            let written = ready!(poll_write(cx, to, &self.kept))?;
            self.kept.advance(written);
            self.has_sent(written);
        }
        // An empty piece would keep the whole buffer that it was cut from.
        self.kept = Bytes::new();
        while let Some(pipe) = self.pipe.as_mut().filter(|pipe| !pipe.is_empty()) {
            let written = ready!(pipe.poll_drain(cx, to))?;
            self.has_sent(written);
        }
        if self.is_unflushed {
            ready!(Pin::new(&mut *to).poll_flush(cx))?;
            self.is_unflushed = false;
        }
        if self.has_ended && !from.is_reset {
            ready!(Pin::new(to).poll_shutdown(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Takes what the source has now, and fails when that does.
    fn poll_take(&mut self, cx: &mut Context<'_>, from: &mut Side, to: &mut Side) -> Poll<io::Result<()>> {
        let Some(pipe) = self.pipe.as_mut().filter(|_| self.pace.piece().is_none()) else {
            self.pipe = None;
            return SHARED.with_borrow_mut(|buffer| self.poll_move(cx, from, to, buffer));
        };
        let Poll::Ready(filled) = pipe.poll_fill(cx, &from.stream, &to.stream) else {
            self.pipe = None;
            return Poll::Pending;
        };
        self.activity.note();
        self.has_ended = filled? == 0;
        Poll::Ready(Ok(()))
    }

    /// One read and, right away, one write.
    fn poll_move(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut Side,
        to: &mut Side,
        buffer: &mut [u8],
    ) -> Poll<io::Result<()>> {
        let piece = self.pace.piece();
        let most = piece.map_or(buffer.len(), |piece| piece.min(buffer.len()));
        let mut read = ReadBuf::new(&mut buffer[..most]);
        ready!(Pin::new(&mut from.stream).poll_read(cx, &mut read))?;
        self.activity.note();
        let bytes = read.filled();
        self.has_ended = bytes.is_empty();
        if bytes.len() == BUFFER && splice::is_possible(&from.stream, &to.stream) {
            self.pipe = Pipe::take();
        }
        let mut written = 0;
        if piece.is_none()
            && !bytes.is_empty()
            && to.refused.is_none()
            && let Poll::Ready(taken) = poll_write(cx, &mut to.stream, bytes)
        {
            match taken {
                Ok(taken) => written = taken,
                Err(error) => to.refuse(&error),
            }
            self.has_sent(written);
        }
        if written < bytes.len() {
            self.keep(Bytes::copy_from_slice(&bytes[written..]));
        }
        Poll::Ready(Ok(()))
    }

    /// Keeps the bytes that go next, and charges them to the endpoint's rate.
    fn keep(&mut self, bytes: Bytes) {
        let is_limited = self.pace.piece().is_some() && !bytes.is_empty();
        let wait = if is_limited { self.pace.charge(bytes.len()) } else { Duration::ZERO };
        if !wait.is_zero() {
            self.pause.start(wait);
            self.is_held = true;
            self.activity.held.update(|held| held + 1);
        }
        self.kept = bytes;
    }

    fn has_sent(&mut self, bytes: usize) {
        self.is_unflushed = true;
        self.bytes += bytes as u64;
        self.activity.note();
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
