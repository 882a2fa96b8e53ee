//! Request bodies on their way to upstreams.

use std::cell::{Cell, OnceCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::expect::{GoAhead, WaitForGoAhead};
use super::{BodyError, Rest, announced_length};
use crate::conn::paced::{BodyRules, PacedBody};
use crate::credentials::sigv4::ChunkSigner;
use crate::protocol::framing::{Limits, Refusal, check_trailers};
use crate::protocol::headers::strip_trailers;

/// How much of a request body has passed, shared with the code that waits for the answer.
#[derive(Default)]
pub struct Meter {
    bytes: Cell<u64>,
    done: Cell<bool>,
    broke_off: Cell<bool>,
    late: Cell<bool>,
    bad_chunks: Cell<bool>,
    last_progress: Cell<Option<Instant>>,
    refusal: Cell<Option<Refusal>>,
    ahead: OnceCell<GoAhead>,
}

impl Meter {
    /// The head of the final answer has come, and `refuses` says whether it is a refusal.
    pub fn answered(&self, refuses: bool) {
        if let Some(ahead) = self.ahead.get() {
            ahead.answered(refuses);
        }
    }

    /// What lets the body go, if its sender holds it back.
    #[must_use]
    pub fn ahead(&self) -> Option<GoAhead> {
        self.ahead.get().cloned()
    }

    /// The answer is over.
    pub(super) fn give_up(&self) {
        if let Some(ahead) = self.ahead.get() {
            ahead.give_up();
        }
    }

    /// Whether the whole body has passed.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.done.get()
    }

    /// Payload that has passed so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Whether the body ended with an error.
    #[must_use]
    pub fn broke_off(&self) -> bool {
        self.broke_off.get()
    }

    /// Whether the body was given up because its sender stood still.
    #[must_use]
    pub fn is_late(&self) -> bool {
        self.late.get()
    }

    /// Returns whether the body was aborted because its `aws-chunked` framing is invalid.
    #[must_use]
    pub fn has_bad_chunks(&self) -> bool {
        self.bad_chunks.get()
    }

    /// Records that the request has made progress.
    pub fn touch(&self) {
        self.last_progress.set(Some(Instant::now()));
    }

    /// Returns the time since the request last made progress.
    #[must_use]
    pub fn idle_time(&self) -> Duration {
        self.last_progress.get().map_or(Duration::ZERO, |last| last.elapsed())
    }

    /// Why the body was refused on its way, if it was. For HTTP/1 the gate knows it.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        self.refusal.get()
    }
}

/// A request body as it comes from the caller.
pub enum Inbound {
    /// From hyper, of HTTP/1.
    Http1(Incoming),
    /// A stream of HTTP/2.
    Http2(StreamBody),
    /// No body.
    Empty,
    /// A body that was read before, with its place among those held whole.
    Whole(Bytes, #[allow(dead_code, reason = "held")] OwnedSemaphorePermit),
}

/// Why a body could not be read whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadError {
    /// There is more than may be read.
    TooLong,
    /// It stood still for too long.
    Late,
    /// It broke off.
    Broken,
}

/// The receiving half of an HTTP/2 stream. Its window opens as its bytes go on, so whoever takes them slowly holds the
/// caller back.
pub struct StreamBody {
    rest: Rc<Rest>,
    data_done: bool,
    /// Bytes of the announced length that are still to come; h2 holds the caller to it.
    left: Option<u64>,
    /// The first piece, if it came while `begin` waited.
    first: Option<Bytes>,
}

impl Inbound {
    /// The body of a request with these headers, and what is left of it when it is dropped.
    #[must_use]
    pub fn of_stream(stream: h2::RecvStream, headers: &HeaderMap) -> (Self, Rc<Rest>) {
        let left = if stream.is_end_stream() { Some(0) } else { announced_length(headers) };
        let rest = Rc::new(Rest::new(stream));
        (Self::Http2(StreamBody { rest: Rc::clone(&rest), data_done: false, left, first: None }), rest)
    }

    /// Whether nothing comes any more.
    #[must_use]
    pub fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_end_stream(),
            Self::Http2(body) => body.first.is_none() && body.rest.stream().is_end_stream(),
            Self::Whole(left, _) => left.is_empty(),
            Self::Empty => true,
        }
    }

    /// Waits until it is known whether there is a body. Some clients end every request by an empty piece of its own,
    /// also one that has no body.
    pub async fn begin(&mut self) {
        if let Self::Http2(body) = self {
            poll_fn(|cx| body.poll_first(cx)).await;
        }
    }

    /// Whether all is there that was announced: the end of a stream of HTTP/2 may still be on its way.
    fn is_whole(&self) -> bool {
        self.is_end_stream() || self.size_hint().exact() == Some(0)
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self {
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(|_| BodyError::gone(None)),
            Self::Http2(body) => body.poll_frame(cx),
            Self::Empty => Poll::Ready(None),
            Self::Whole(left, _) if left.is_empty() => Poll::Ready(None),
            Self::Whole(left, _) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(left))))),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http1(body) => body.size_hint(),
            Self::Http2(body) => body.left.map_or_else(SizeHint::default, SizeHint::with_exact),
            Self::Whole(left, _) => SizeHint::with_exact(left.len() as u64),
            Self::Empty => SizeHint::with_exact(0),
        }
    }
}

impl From<Incoming> for Inbound {
    fn from(body: Incoming) -> Self {
        Self::Http1(body)
    }
}

impl StreamBody {
    fn poll_first(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut stream = self.rest.stream();
        while !self.data_done && self.first.is_none() && !stream.is_end_stream() {
            match ready!(stream.poll_data(cx)) {
                Some(Ok(data)) => self.first = Some(data).filter(|data| !data.is_empty()),
                Some(Err(_)) => break,
                None => self.data_done = true,
            }
        }
        Poll::Ready(())
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let mut stream = self.rest.stream();
        while !self.data_done || self.first.is_some() {
            let next = match self.first.take() {
                Some(first) => Some(Ok(first)),
                None => ready!(stream.poll_data(cx)),
            };
            match next {
                // Empty pieces are not carried; h2 has a budget for them.
                Some(Ok(data)) if data.is_empty() => {}
                Some(Ok(data)) => {
                    // Fails only on a stream that is over, which has no window any more.
                    let _ = stream.flow_control().release_capacity(data.len());
                    self.left = self.left.map(|left| left.saturating_sub(data.len() as u64));
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(BodyError::gone(error.reason())))),
                None => self.data_done = true,
            }
        }
        let trailers = ready!(stream.poll_trailers(cx)).map_err(|error| BodyError::gone(error.reason()))?;
        let Some(trailers) = trailers else { return Poll::Ready(None) };
        Poll::Ready(Some(match check_trailers(&trailers, true, &Limits::default()) {
            Ok(()) => Ok(Frame::trailers(trailers)),
            Err(refusal) => Err(BodyError::refused(refusal)),
        }))
    }
}

impl Drop for StreamBody {
    fn drop(&mut self) {
        self.rest.let_go();
    }
}

/// A request body on its way to the upstream.
pub struct RequestBody {
    inner: Inbound,
    meter: Rc<Meter>,
    flow: PacedBody,
    signer: Option<Box<ChunkSigner>>,
    held: Option<WaitForGoAhead>,
}

impl RequestBody {
    /// Wraps `inner`, and counts what passes.
    #[must_use]
    pub fn new(inner: impl Into<Inbound>) -> (Self, Rc<Meter>) {
        let inner = inner.into();
        let meter = Rc::new(Meter::default());
        meter.done.set(inner.is_whole());
        (Self { inner, meter: Rc::clone(&meter), flow: PacedBody::default(), signer: None, held: None }, meter)
    }

    /// The same, under rules.
    #[must_use]
    pub fn under(self, rules: BodyRules) -> Self {
        Self { flow: PacedBody::under(Some(rules)), ..self }
    }

    /// Replaces the signatures of an `aws-chunked` body as it streams.
    #[must_use]
    pub fn signed_by(self, signer: ChunkSigner) -> Self {
        Self { signer: Some(Box::new(signer)), ..self }
    }

    /// Buffers the body, without its trailers.
    ///
    /// # Errors
    /// Fails if the body is longer than `limit` bytes, times out or is aborted.
    pub async fn read(&mut self, limit: usize) -> Result<Vec<u8>, ReadError> {
        if self.size_hint().lower() > limit as u64 {
            return Err(ReadError::TooLong);
        }
        let mut whole = Vec::new();
        while let Some(frame) = self.frame().await {
            let frame = frame.map_err(|_| if self.meter.is_late() { ReadError::Late } else { ReadError::Broken })?;
            let data = frame.into_data().unwrap_or_default();
            if whole.len() + data.len() > limit {
                return Err(ReadError::TooLong);
            }
            // Memory limits act between reads, so the buffer grows only with the data, and in small steps.
            if whole.capacity() - whole.len() < data.len() {
                whole.reserve_exact(data.len().max(whole.len() / 8));
            }
            whole.extend_from_slice(&data);
        }
        Ok(whole)
    }

    /// A body that was read before and is sent as `bytes`. `meter` goes on saying how much came from the caller: what
    /// is sent may be longer by a secret.
    #[must_use]
    pub fn whole(bytes: Bytes, meter: &Rc<Meter>, place: OwnedSemaphorePermit) -> Self {
        meter.done.set(bytes.is_empty());
        Self {
            inner: Inbound::Whole(bytes, place),
            meter: Rc::clone(meter),
            flow: PacedBody::default(),
            signer: None,
            held: None,
        }
    }

    /// The same, not read before `ahead` lets it go.
    #[must_use]
    pub fn held_by(self, ahead: GoAhead) -> Self {
        // Never fails: a body that was just made has no `GoAhead` yet.
        let _ = self.meter.ahead.set(ahead.clone());
        Self { held: Some(WaitForGoAhead::by(ahead)), ..self }
    }

    fn poll_unsigned(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if let Some(held) = &mut self.held
            && let Err(error) = ready!(held.poll(cx))
        {
            self.meter.broke_off.set(true);
            return Poll::Ready(Some(Err(error)));
        }
        let mut frame = ready!(self.flow.poll(cx, |cx| self.inner.poll_frame(cx), || BodyError::Late));
        self.held = None;
        match &mut frame {
            Some(Ok(frame)) => {
                let data = frame.data_ref().filter(|_| !matches!(self.inner, Inbound::Whole(..)));
                self.meter.bytes.set(self.meter.bytes.get() + data.map_or(0, Bytes::len) as u64);
                self.meter.touch();
                if let Some(trailers) = frame.trailers_mut() {
                    strip_trailers(trailers);
                }
            }
            Some(Err(BodyError::Refused { refusal, .. })) => self.meter.refusal.set(Some(*refusal)),
            Some(Err(BodyError::Late)) => self.meter.late.set(true),
            Some(Err(_)) | None => {}
        }
        // Whoever gets trailers may not ask for the end behind them.
        let is_last = frame.as_ref().is_none_or(|frame| frame.as_ref().is_ok_and(Frame::is_trailers));
        let ended = is_last || self.flow.is_empty() && self.inner.is_whole();
        let failed = matches!(frame, Some(Err(_)));
        self.meter.done.set(ended && !failed);
        self.meter.broke_off.set(failed);
        Poll::Ready(frame)
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        loop {
            let mut frame = ready!(this.poll_unsigned(cx));
            let data = frame.as_mut().and_then(|frame| frame.as_mut().ok()?.data_mut());
            let Some((signer, data)) = this.signer.as_mut().zip(data) else { return Poll::Ready(frame) };
            let Some(signed) = signer.push(data) else {
                this.meter.bad_chunks.set(true);
                this.meter.broke_off.set(true);
                this.meter.done.set(false);
                return Poll::Ready(Some(Err(BodyError::BadChunks)));
            };
            if !signed.is_empty() {
                *data = signed;
                return Poll::Ready(frame);
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream() && self.flow.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
