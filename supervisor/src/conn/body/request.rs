//! Request bodies being forwarded upstream.

use std::cell::Cell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use nova_framing::{MessageLimits, check_trailers, serialized_len};
use tokio::sync::OwnedSemaphorePermit;

use super::replay::{BodyRecorder, RecordedBody};
use super::{BodyError, StreamDrain, content_length};
use crate::cause::log_cause;
use crate::conn::direct::DirectBody;
use crate::conn::expect::{ContinueSignal, ContinueWaiter};
use crate::conn::limits::{BodyRules, PacedBody};
use crate::conn::meter::RequestBodyMeter;
use crate::credentials::sigv4::ChunkSigner;
use crate::protocol::first_line::{FirstLine, LineKind};
use crate::protocol::headers::strip_trailers;

/// How long an oversized body is read and discarded. Most clients read no response until they have sent all of it.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// A request body as received from the client.
pub(crate) enum InboundBody {
    Http1(Incoming),
    Direct(DirectBody),
    Http2(Http2RequestBody),
    /// A fully buffered body, with the permit that bounds the number of such buffers.
    Buffered(Bytes, Option<OwnedSemaphorePermit>),
}

/// An error from buffering a request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BufferBodyError {
    TooLong,
    TimedOut,
    Aborted,
}

/// The receiving half of an HTTP/2 stream. Flow-control capacity is released only as data is consumed, so a slow
/// upstream applies backpressure to the client.
pub(crate) struct Http2RequestBody {
    drain: Rc<StreamDrain>,
    data_done: bool,
    /// Bytes still expected according to `Content-Length`, which h2 enforces.
    remaining: Option<u64>,
    /// The first DATA payload, if `wait_for_start` received it.
    first_chunk: Option<Bytes>,
}

impl InboundBody {
    /// Wraps an HTTP/2 stream. Also returns the handle that drains the stream once the body is dropped.
    pub(crate) fn from_h2(stream: h2::RecvStream, headers: &HeaderMap) -> (Self, Rc<StreamDrain>) {
        let remaining = if stream.is_end_stream() { Some(0) } else { content_length(headers) };
        let drain = Rc::new(StreamDrain::new(stream));
        let body = Http2RequestBody { drain: Rc::clone(&drain), data_done: false, remaining, first_chunk: None };
        (Self::Http2(body), drain)
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_end_stream(),
            Self::Direct(body) => body.is_end_stream(),
            Self::Http2(body) => body.first_chunk.is_none() && body.drain.stream().is_end_stream(),
            Self::Buffered(remaining, _) => remaining.is_empty(),
        }
    }

    /// Waits until it is known whether the request has a body. Some clients end every request with a separate empty
    /// DATA frame, even if there is no body.
    pub(crate) async fn wait_for_start(&mut self) {
        if let Self::Http2(body) = self {
            poll_fn(|cx| body.poll_first(cx)).await;
        }
    }

    /// Returns whether the declared length has been received. HTTP/2 `END_STREAM` may still be in flight.
    fn is_complete(&self) -> bool {
        self.is_end_stream() || self.size_hint().exact() == Some(0)
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self {
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(|error| BodyError::ClientHttp1(error.into())),
            Self::Direct(body) => body.poll_frame(cx).map_err(|error| BodyError::ClientHttp1(error.into())),
            Self::Http2(body) => body.poll_frame(cx),
            Self::Buffered(remaining, _) if remaining.is_empty() => Poll::Ready(None),
            Self::Buffered(remaining, permit) => {
                // A recorded body lives until the response arrives.
                drop(permit.take());
                Poll::Ready(Some(Ok(Frame::data(std::mem::take(remaining)))))
            }
        }
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http1(body) => body.size_hint(),
            Self::Direct(body) => body.size_hint(),
            Self::Http2(body) => body.remaining.map_or_else(SizeHint::default, SizeHint::with_exact),
            Self::Buffered(remaining, _) => SizeHint::with_exact(remaining.len() as u64),
        }
    }
}

impl From<Incoming> for InboundBody {
    fn from(body: Incoming) -> Self {
        Self::Http1(body)
    }
}

impl Http2RequestBody {
    fn poll_first(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut stream = self.drain.stream();
        while !self.data_done && self.first_chunk.is_none() && !stream.is_end_stream() {
            match ready!(stream.poll_data(cx)) {
                Some(Ok(data)) => self.first_chunk = Some(data).filter(|data| !data.is_empty()),
                Some(Err(_)) => break,
                None => self.data_done = true,
            }
        }

        Poll::Ready(())
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let mut stream = self.drain.stream();
        while !self.data_done || self.first_chunk.is_some() {
            let next = match self.first_chunk.take() {
                Some(first_chunk) => Some(Ok(first_chunk)),
                None => ready!(stream.poll_data(cx)),
            };
            match next {
                // Empty DATA frames are not forwarded. h2 limits how many it accepts.
                Some(Ok(data)) if data.is_empty() => {}
                Some(Ok(data)) => {
                    // Fails only if the stream is closed, in which case the window no longer matters.
                    let _ = stream.flow_control().release_capacity(data.len());
                    self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(data.len() as u64));
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(BodyError::client_aborted(error.reason())))),
                None => self.data_done = true,
            }
        }

        let trailers = ready!(stream.poll_trailers(cx)).map_err(|error| BodyError::client_aborted(error.reason()))?;
        let Some(trailers) = trailers else { return Poll::Ready(None) };

        // h2 has applied the endpoint's limit of bytes.
        Poll::Ready(Some(match check_trailers(&trailers, true, &MessageLimits::default()) {
            Ok(()) => Ok(Frame::trailers(trailers)),
            Err(rejection) => Err(BodyError::invalid_trailers(rejection)),
        }))
    }
}

impl Drop for Http2RequestBody {
    fn drop(&mut self) {
        self.drain.release();
    }
}

/// A request body for the upstream.
///
/// It is two words long, because hyper moves each request several times and reserves space for 32 per connection.
#[derive(Default)]
pub(crate) struct RequestBody(BodyKind);

#[derive(Default)]
enum BodyKind {
    #[default]
    Empty,
    Metered(Box<MeteredBody>),
    /// Another body, which may be taken back for a retry.
    Recorded(RecordedBody<RequestBody>),
    /// Chunks that have been read before, which are already metered and signed, and the rest of the body.
    Replayed(Box<(VecDeque<Bytes>, RequestBody)>),
    Watched(Box<WatchedBody>),
}

/// A body that must not start with a request line.
struct WatchedBody {
    inner: RequestBody,
    /// `None` once it is known to be something else.
    first_line: Option<FirstLine>,
    has_failed: Rc<Cell<bool>>,
}

struct MeteredBody {
    inner: InboundBody,
    meter: Rc<RequestBodyMeter>,
    paced: PacedBody,
    signer: Option<Box<ChunkSigner>>,
    continue_wait: Option<ContinueWaiter>,
    keeps_trailers: bool,
}

impl RequestBody {
    /// Applies `rules` to `inner`, and returns the meter that tracks its progress.
    pub(crate) fn new(inner: InboundBody, rules: BodyRules) -> (Self, Rc<RequestBodyMeter>) {
        let meter = Rc::new(RequestBodyMeter::default());
        meter.done.set(inner.is_complete());

        // A buffered body was paced while it was read.
        let rules = if matches!(inner, InboundBody::Buffered(..)) { None } else { Some(rules) };
        let body = if inner.is_end_stream() { Self::default() } else { Self::metered(inner, &meter, rules) };
        (body, meter)
    }

    fn metered(inner: InboundBody, meter: &Rc<RequestBodyMeter>, rules: Option<BodyRules>) -> Self {
        let meter = Rc::clone(meter);
        let paced = PacedBody::new(rules);
        let body = MeteredBody { inner, meter, paced, signer: None, continue_wait: None, keeps_trailers: true };
        Self(BodyKind::Metered(Box::new(body)))
    }

    /// Starts recording the body as it is sent, for [`RequestBody::replay`].
    pub(crate) fn record(&mut self) -> BodyRecorder<Self> {
        let (recorded, recorder) = RecordedBody::new(std::mem::take(self));
        self.0 = BodyKind::Recorded(recorded);
        recorder
    }

    /// Returns a recorded body from its start, or `None` if too much of it has been sent.
    pub(crate) fn replay(recorder: BodyRecorder<Self>) -> Option<Self> {
        Some(Self(BodyKind::Replayed(Box::new(recorder.take()?))))
    }

    /// Polls for the first chunk of a body that has data, and whether it is also the last. The body still yields it.
    pub(crate) fn poll_peek(&mut self, cx: &mut Context<'_>) -> Poll<Result<(Bytes, bool), BodyError>> {
        let frame = ready!(Pin::new(&mut *self).poll_frame(cx)).transpose()?;
        let Some(chunk) = frame.and_then(|frame| frame.into_data().ok()) else {
            return Poll::Ready(Ok((Bytes::new(), true)));
        };

        let is_last = self.is_end_stream();
        let rest = std::mem::take(self);
        self.0 = BodyKind::Replayed(Box::new((VecDeque::from([chunk.clone()]), rest)));
        Poll::Ready(Ok((chunk, is_last)))
    }

    /// Makes the body fail, and set `has_failed`, instead of yielding the chunk that makes its start a request line.
    pub(crate) fn fail_on_request_line(&mut self, has_failed: Rc<Cell<bool>>) {
        let inner = std::mem::take(self);
        self.0 = BodyKind::Watched(Box::new(WatchedBody { inner, first_line: Some(FirstLine::default()), has_failed }));
    }

    /// Replaces the signatures of a new `aws-chunked` body as it streams.
    #[must_use]
    pub(crate) fn signed_by(mut self, signer: ChunkSigner) -> Self {
        if let BodyKind::Metered(body) = &mut self.0 {
            body.signer = Some(Box::new(signer));
        }
        self
    }

    /// Discards the trailer fields of a new body.
    pub(crate) fn remove_trailers(&mut self) {
        if let BodyKind::Metered(body) = &mut self.0 {
            body.keeps_trailers = false;
        }
    }

    /// Buffers the body, without its trailers.
    ///
    /// # Errors
    /// Fails if the body is longer than `limit` bytes, times out or is aborted.
    pub(crate) async fn read(&mut self, limit: usize) -> Result<Vec<u8>, BufferBodyError> {
        if self.size_hint().lower() > limit as u64 {
            return Err(BufferBodyError::TooLong);
        }

        let mut buffer = Vec::new();
        while let Some(frame) = self.frame().await {
            let frame = frame.map_err(|error| {
                log_cause!(&error, "request body failed");
                if matches!(error, BodyError::TimedOut) { BufferBodyError::TimedOut } else { BufferBodyError::Aborted }
            })?;

            let data = frame.into_data().unwrap_or_default();
            if buffer.len() + data.len() > limit {
                return Err(BufferBodyError::TooLong);
            }

            // Memory limits act between reads, so the buffer grows only with the data, and in small steps.
            if buffer.capacity() - buffer.len() < data.len() {
                buffer.reserve_exact(data.len().max(buffer.len() / 8));
            }

            buffer.extend_from_slice(&data);
        }

        Ok(buffer)
    }

    /// Reads and drops the rest of a rejected body, for a limited time.
    pub(crate) async fn discard(mut self) {
        let discard = async { while let Some(Ok(_)) = self.frame().await {} };
        let _ = tokio::time::timeout(DISCARD_TIMEOUT, discard).await;
    }

    /// Creates a body from buffered `bytes`. `meter` keeps reporting the size received from the client, since `bytes`
    /// may be longer after credential injection.
    pub(crate) fn buffered(bytes: Bytes, meter: &Rc<RequestBodyMeter>, permit: OwnedSemaphorePermit) -> Self {
        meter.done.set(bytes.is_empty());
        Self::metered(InboundBody::Buffered(bytes, Some(permit)), meter, None)
    }

    /// Defers reading a new body until [`RequestBodyMeter::continue_signal`] releases it.
    pub(crate) fn wait_for_continue(&mut self) {
        if let BodyKind::Metered(body) = &mut self.0 {
            let signal = body.meter.continue_signal.get_or_init(ContinueSignal::default);
            body.continue_wait = Some(ContinueWaiter::new(signal.clone()));
        }
    }
}

impl MeteredBody {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        loop {
            let mut frame = ready!(self.poll_unsigned(cx));
            let data = frame.as_mut().and_then(|frame| frame.as_mut().ok()?.data_mut());
            let Some((signer, data)) = self.signer.as_mut().zip(data) else { return Poll::Ready(frame) };
            let Some(signed) = signer.push(data) else {
                self.meter.bad_chunks.set(true);
                self.meter.aborted.set(true);
                self.meter.done.set(false);
                return Poll::Ready(Some(Err(BodyError::BadChunks)));
            };

            if !signed.is_empty() {
                *data = signed;
                return Poll::Ready(frame);
            }
        }
    }

    fn poll_unsigned(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.meter.is_closed.get() {
            return Poll::Ready(Some(Err(BodyError::client_aborted(None))));
        }

        if let Some(continue_wait) = &mut self.continue_wait {
            ready!(continue_wait.poll(cx));
        }

        let mut frame = ready!(self.paced.poll(cx, |cx| self.inner.poll_frame(cx), || BodyError::TimedOut));
        self.continue_wait = None;

        match &mut frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref()
                    && !matches!(self.inner, InboundBody::Buffered(..))
                {
                    self.meter.bytes.set(self.meter.bytes.get() + data.len() as u64);
                }
                self.meter.touch();
                if let Some(trailers) = frame.trailers_mut() {
                    strip_trailers(trailers);
                    if !self.keeps_trailers {
                        trailers.clear();
                    }
                    self.meter.bytes.update(|bytes| bytes + serialized_len(trailers) as u64);
                }
            }
            Some(Err(BodyError::InvalidTrailers { reason, .. })) => self.meter.rejection.set(Some(*reason)),
            Some(Err(BodyError::TimedOut)) => self.meter.timed_out.set(true),
            Some(Err(_)) | None => {}
        }

        // The consumer may stop polling once it has received trailers.
        let is_last = frame.as_ref().is_none_or(|frame| frame.as_ref().is_ok_and(Frame::is_trailers));
        let finished = is_last || self.paced.is_empty() && self.inner.is_complete();
        let failed = matches!(frame, Some(Err(_)));
        self.meter.done.set(finished && !failed);
        self.meter.aborted.set(failed);
        Poll::Ready(frame)
    }
}

impl WatchedBody {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());

        match self.first_line.as_mut().zip(data).map(|(line, data)| line.push(data)) {
            Some(LineKind::Request) => {
                self.has_failed.set(true);
                return Poll::Ready(Some(Err(BodyError::RequestLine)));
            }
            Some(LineKind::Other) => self.first_line = None,
            Some(LineKind::Unknown) | None => {}
        }
        Poll::Ready(frame)
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut self.get_mut().0 {
            BodyKind::Empty => Poll::Ready(None),
            BodyKind::Metered(body) => body.poll_frame(cx),
            BodyKind::Recorded(body) => body.poll_frame(cx),
            BodyKind::Watched(body) => body.poll_frame(cx),
            BodyKind::Replayed(body) => match body.0.pop_front() {
                Some(chunk) => Poll::Ready(Some(Ok(Frame::data(chunk)))),
                None => Pin::new(&mut body.1).poll_frame(cx),
            },
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            BodyKind::Empty => true,
            BodyKind::Metered(body) => body.inner.is_end_stream() && body.paced.is_empty(),
            BodyKind::Recorded(body) => body.is_end_stream(),
            BodyKind::Watched(body) => body.inner.is_end_stream(),
            BodyKind::Replayed(body) => body.0.is_empty() && body.1.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            BodyKind::Empty => SizeHint::with_exact(0),
            BodyKind::Metered(body) => body.inner.size_hint(),
            BodyKind::Recorded(body) => body.size_hint(),
            BodyKind::Watched(body) => body.inner.size_hint(),
            BodyKind::Replayed(body) => {
                let replayed: u64 = body.0.iter().map(|chunk| chunk.len() as u64).sum();
                let total = body.1.size_hint().exact().map(|remaining| remaining.saturating_add(replayed));
                total.map_or_else(SizeHint::default, SizeHint::with_exact)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn closed_body_yields_no_data() {
        let meter = Rc::<RequestBodyMeter>::default();
        let mut body = RequestBody::metered(InboundBody::Buffered(Bytes::from_static(b"late"), None), &meter, None);
        meter.close();

        assert!(!body.is_end_stream(), "the upstream must not take the request for complete");
        assert!(body.frame().await.unwrap().is_err());
    }
}
