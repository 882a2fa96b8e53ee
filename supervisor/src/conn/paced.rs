//! How a body passes: in pieces at the endpoint's rate, and never standing still for longer than it may.

use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Frame;
use tokio::time::Instant;

use crate::endpoint::bandwidth::BandwidthLimiter;
use crate::protocol::framing::deadline::LazyTimer;

/// Rules for the bodies of one direction of a connection.
#[derive(Clone)]
pub struct BodyRules {
    limiter: Rc<BandwidthLimiter>,
    /// Time spent waiting for the sender, and how many bytes must come at least within each such time.
    progress: Option<(Duration, u64)>,
}

impl BodyRules {
    /// For the body of a request: at least a byte a second, so that nobody holds a place with single bytes.
    #[must_use]
    pub fn for_request(limiter: Rc<BandwidthLimiter>, timeout: Duration) -> Self {
        Self { limiter, progress: Some((timeout, timeout.as_secs().max(1))) }
    }

    /// For the body of an answer, which may be a stream of rare events: any byte counts as progress.
    #[must_use]
    pub fn for_response(limiter: Rc<BandwidthLimiter>, timeout: Duration) -> Self {
        Self { limiter, progress: Some((timeout, 1)) }
    }

    /// Returns the longest time without progress.
    #[must_use]
    pub fn timeout(&self) -> Option<Duration> {
        self.progress.map(|(timeout, _)| timeout)
    }

    /// For a stream whose sender may be silent for as long as it likes, as a gRPC client is.
    #[must_use]
    pub fn without_timeout(self) -> Self {
        Self { progress: None, ..self }
    }
}

/// A body on its way, under its rules or without any.
#[derive(Default)]
pub(super) struct PacedBody {
    rules: Option<BodyRules>,
    progress: Progress,
    /// The piece that was charged; it is sent on when the pause is over.
    charged: Option<Bytes>,
    delay: LazyTimer,
    /// The rest of the same frame, not charged yet.
    uncharged: Bytes,
}

impl PacedBody {
    pub(super) fn new(rules: Option<BodyRules>) -> Self {
        Self { rules, ..Self::default() }
    }

    /// Whether nothing that came is still held back.
    pub(super) fn is_empty(&self) -> bool {
        self.charged.is_none() && self.uncharged.is_empty()
    }

    /// The next frame of `source`, or of what is held back of the last one. `late` is the error for a sender that stands still.
    pub(super) fn poll<E>(
        &mut self,
        cx: &mut Context<'_>,
        mut source: impl FnMut(&mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, E>>>,
        timeout_error: impl FnOnce() -> E,
    ) -> Poll<Option<Result<Frame<Bytes>, E>>> {
        loop {
            if self.charged.is_some() {
                ready!(self.delay.poll_finished(cx));
                return Poll::Ready(self.charged.take().map(|chunk| Ok(Frame::data(chunk))));
            }
            if !self.uncharged.is_empty() {
                self.charge_next();
                continue;
            }
            let Poll::Ready(frame) = source(cx) else {
                return self.progress.poll_timeout(self.rules.as_ref(), cx).map(|()| Some(Err(timeout_error())));
            };
            let frame = match frame {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            match frame.into_data() {
                Ok(data) => {
                    self.progress.record(data.len() as u64, self.rules.as_ref());
                    if data.is_empty() {
                        return Poll::Ready(Some(Ok(Frame::data(data))));
                    }
                    self.uncharged = data;
                }
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
    }

    fn charge_next(&mut self) {
        let limiter = self.rules.as_ref().map(|rules| &rules.limiter);
        let limited = limiter.and_then(|limiter| Some((limiter, limiter.chunk_size()?)));
        let Some((limiter, max_chunk)) = limited else {
            self.charged = Some(std::mem::take(&mut self.uncharged));
            return;
        };
        let chunk = self.uncharged.split_to(self.uncharged.len().min(max_chunk));
        let wait = limiter.charge(chunk.len());
        if !wait.is_zero() {
            self.delay.start(wait);
        }
        self.charged = Some(chunk);
    }
}

/// Time that was spent waiting for the sender. What the receiver, or the rate, holds up does not count.
#[derive(Default)]
struct Progress {
    received: u64,
    waited: Duration,
    waiting_since: Option<Instant>,
    deadline: LazyTimer,
}

impl Progress {
    fn record(&mut self, bytes: u64, rules: Option<&BodyRules>) {
        if let Some(waiting_since) = self.waiting_since.take() {
            self.waited += waiting_since.elapsed();
            self.deadline.stop();
        }
        self.received += bytes;
        if rules.and_then(|rules| rules.progress).is_none_or(|(_, min_bytes)| self.received >= min_bytes) {
            self.received = 0;
            self.waited = Duration::ZERO;
        }
    }

    fn poll_timeout(&mut self, rules: Option<&BodyRules>, cx: &mut Context<'_>) -> Poll<()> {
        let Some((timeout, _)) = rules.and_then(|rules| rules.progress) else { return Poll::Pending };
        if self.waiting_since.is_none() {
            self.waiting_since = Some(Instant::now());
            self.deadline.start(timeout.saturating_sub(self.waited));
        }
        self.deadline.poll(cx)
    }
}
