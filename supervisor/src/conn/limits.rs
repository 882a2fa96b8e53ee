//! Per-connection HTTP limits, and the enforcement of bandwidth limits and progress timeouts on bodies.

use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Frame;
use nova_framing::MessageLimits;
use nova_framing::deadline::LazyTimer;
use nova_model::Limits;
use tokio::time::Instant;

use crate::endpoint::Endpoint;
use crate::endpoint::bandwidth::BandwidthLimiter;
use crate::limits::flow::Flow;
use crate::limits::turn::Turn;

/// Clients open up to this many streams before they know the limit, and RFC 9113, section 6.5.2 recommends no less.
const MIN_STREAM_LIMIT: u32 = 100;

/// Limits for one HTTP server connection.
pub struct HttpLimits {
    /// Size limit and timeout for request heads.
    pub request_head: MessageLimits,
    /// Size limit for response heads.
    pub response_head: MessageLimits,
    /// How long the connection may stay open without a request.
    pub idle_timeout: Duration,
    /// How long a response may pause, whether the upstream sends nothing or the client reads nothing.
    pub response_timeout: Duration,
    /// Concurrent HTTP/2 streams.
    pub max_streams: u32,
    pub request_body: BodyRules,
    pub response_body: BodyRules,
}

impl HttpLimits {
    /// Creates the limits for a connection whose requests travel in the direction `flow`.
    pub fn new(endpoint: &Arc<Endpoint>, limits: &Limits, flow: Flow) -> Self {
        // Use per-connection `Rc`s so that requests never touch a reference count shared between threads.
        let limiter = |flow| Rc::new(BandwidthLimiter::new(endpoint, flow));
        let response_head = MessageLimits { head_bytes: limits.max_header_bytes, ..MessageLimits::default() };
        let ws_targets = flow == Flow::FromGuest;
        Self {
            request_head: MessageLimits { head_timeout: limits.header_timeout, ws_targets, ..response_head },
            response_head,
            idle_timeout: limits.idle_timeout,
            response_timeout: limits.response_timeout,
            max_streams: u32::try_from(limits.max_connections).unwrap_or(u32::MAX).max(MIN_STREAM_LIMIT),
            request_body: BodyRules::for_request(limiter(flow), limits.body_timeout),
            response_body: BodyRules::for_response(limiter(flow.reverse()), limits.response_timeout),
        }
    }
}

/// Bandwidth limit and progress requirement for the bodies in one direction of a connection.
#[derive(Clone)]
pub struct BodyRules {
    limiter: Rc<BandwidthLimiter>,
    /// The sender must deliver this many bytes within each such period spent waiting for it.
    progress: Option<(Duration, u64)>,
}

impl BodyRules {
    /// Creates rules for request bodies. At least one byte per second is required, so that a client cannot hold a
    /// connection by trickling data.
    fn for_request(limiter: Rc<BandwidthLimiter>, timeout: Duration) -> Self {
        Self { limiter, progress: Some((timeout, timeout.as_secs().max(1))) }
    }

    /// Creates rules for response bodies. These may be sparse event streams, so any byte counts as progress.
    fn for_response(limiter: Rc<BandwidthLimiter>, timeout: Duration) -> Self {
        Self { limiter, progress: Some((timeout, 1)) }
    }

    /// Returns the longest time without progress.
    pub fn timeout(&self) -> Option<Duration> {
        self.progress.map(|(timeout, _)| timeout)
    }

    /// Disables the progress timeout, for streams such as gRPC whose sender may stay idle indefinitely.
    #[must_use]
    pub(crate) fn without_timeout(self) -> Self {
        Self { progress: None, ..self }
    }
}

/// Enforces optional [`BodyRules`] on one body, and keeps it from holding its thread.
#[derive(Default)]
pub(super) struct PacedBody {
    rules: Option<BodyRules>,
    progress: Progress,
    /// The chunk already charged to the limiter, to be emitted after `delay`.
    charged: Option<Bytes>,
    delay: LazyTimer,
    /// The remainder of the same frame.
    uncharged: Bytes,
    turn: Turn,
}

impl PacedBody {
    pub(super) fn new(rules: Option<BodyRules>) -> Self {
        Self { rules, ..Self::default() }
    }

    /// Returns whether no data is buffered.
    pub(super) fn is_empty(&self) -> bool {
        self.charged.is_none() && self.uncharged.is_empty()
    }

    /// Polls for the next frame, emitting buffered data before reading from `source`. Fails with `timeout_error` if the
    /// sender stalls.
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

            ready!(self.turn.poll_unit(cx));
            let Poll::Ready(frame) = source(cx) else {
                self.turn.end();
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

/// Tracks time spent waiting for the sender. Delays caused by the receiver or the bandwidth limit do not count.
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

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;
    use crate::limits::turn::MAX_UNITS_PER_TURN;

    #[tokio::test]
    async fn ready_body_yields() {
        let mut body = PacedBody::default();
        let source = |_: &mut Context<'_>| Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"x")))));

        let mut frames = 0;
        let mut turns = 0;
        poll_fn(|cx| {
            turns += 1;
            while frames < 10 * MAX_UNITS_PER_TURN {
                ready!(body.poll(cx, source, || ()));
                frames += 1;
            }
            Poll::Ready(())
        })
        .await;

        assert_eq!(turns, 10);
    }
}
