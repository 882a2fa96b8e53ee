//! Answers on their way to callers.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Frame, SizeHint};

use super::{UpstreamBody, BodyError, RequestBodyMeter, is_out_of_memory};
use crate::audit::SentRecord;
use crate::conn::interim::InterimResponses;
use crate::conn::paced::{BodyRules, PacedBody};
use crate::credentials::{EchoError, EchoScanner, Secret};
use crate::protocol::framing::{InsertQueue, MessageLimits, check_trailers};
use crate::protocol::headers::strip_trailers;
use crate::reason::Reason;

/// The exchange that a connection is busy with, shared between the connection and its bodies.
#[derive(Default)]
pub struct InFlight {
    active: Cell<bool>,
    abort_reason: Cell<Option<Reason>>,
    response_rules: Option<BodyRules>,
    interims: InterimResponses,
}

impl InFlight {
    /// For a connection whose answers keep to `rules`.
    #[must_use]
    pub fn with_response_rules(rules: BodyRules) -> Self {
        Self { response_rules: Some(rules), ..Self::default() }
    }

    /// Returns how long the upstream may take to send response headers.
    #[must_use]
    pub fn response_timeout(&self) -> Duration {
        self.response_rules.as_ref().and_then(BodyRules::timeout).unwrap_or(Duration::MAX)
    }

    /// An exchange starts.
    pub fn start(&self) {
        self.active.set(true);
        self.interims.reset();
    }

    /// Interim answers to the current exchange.
    #[must_use]
    pub fn interims(&self) -> &InterimResponses {
        &self.interims
    }

    /// The exchange ended without an answer of the other side.
    pub fn end(&self) {
        self.active.set(false);
    }

    /// Whether an answer is still on its way.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.active.get()
    }

    /// The connection is about to be cut for this reason.
    pub fn abort(&self, reason: Reason) {
        self.abort_reason.set(Some(reason));
    }

    /// Whether the exchange was cut.
    #[must_use]
    pub fn is_aborted(&self) -> bool {
        self.abort_reason.get().is_some()
    }

    /// Why the exchange was cut, unless its own connection ended.
    #[must_use]
    pub fn aborted_by(&self) -> Option<Reason> {
        self.abort_reason.get().filter(|reason| !matches!(reason, Reason::Done | Reason::Reset))
    }
}

/// How long to wait for the end of a stream whose answer is whole already.
const END_STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether answers of this status have no body, whatever they announce (RFC 9112, section 6.3).
#[must_use]
pub fn is_bodiless(status: StatusCode) -> bool {
    matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
}

/// What happens to the upstream connection when an answer has ended well; dropping it unused closes the connection.
pub trait ReturnToPool: 'static {
    /// Why an answer broke off: the fault of its bytes or of its connection, and the finer detail, if there is one.
    fn failure_reason(&self) -> (Reason, &'static str);
    /// The exchange ended as it should: the connection may serve another one.
    fn return_to_pool(self: Box<Self>);
}

/// What a caller gets: an answer of the other side, or a text of ours.
pub enum ResponseBody {
    /// An upstream's or app's answer.
    Forwarded(Box<ForwardedBody>),
    /// A text of ours.
    Text(Full<Bytes>),
}

/// An answer on its way to the caller, with the request's record and the upstream connection.
pub struct ForwardedBody {
    /// `None` once only the end is still to come.
    inner: Option<UpstreamBody>,
    /// The caller gets nothing but the head.
    is_bodiless: bool,
    request: Rc<RequestBodyMeter>,
    bytes: u64,
    record: Option<SentRecord>,
    upstream: Option<Box<dyn ReturnToPool>>,
    in_flight: Rc<InFlight>,
    paced: PacedBody,
    /// Whether hyper is not told the length of the body.
    hide_length: bool,
    /// Looks for the secret of the request, which must not pass.
    scanner: Option<EchoScanner>,
    /// Trailers that came while the search held something back.
    trailers: Option<Frame<Bytes>>,
    /// Gets the trailers, where hyper would leave them out.
    trailer_sink: Option<InsertQueue>,
    /// The fault that broke the answer off. It is returned when what came before has been written.
    deferred_error: Option<BodyError>,
}

impl ForwardedBody {
    /// `in_flight` is told of the end, and says why when the connection was cut. `is_bodiless`: the answer has no body.
    #[must_use]
    pub fn new(
        (inner, is_bodiless): (UpstreamBody, bool),
        request: Rc<RequestBodyMeter>,
        record: SentRecord,
        upstream: Box<dyn ReturnToPool>,
        in_flight: Rc<InFlight>,
    ) -> Self {
        let paced = PacedBody::new(in_flight.response_rules.clone());
        Self {
            inner: Some(inner),
            is_bodiless,
            request,
            bytes: 0,
            record: Some(record),
            upstream: Some(upstream),
            in_flight,
            paced,
            hide_length: false,
            scanner: None,
            trailers: None,
            trailer_sink: None,
            deferred_error: None,
        }
    }

    /// The same, but the body breaks off where it holds `secret`.
    #[must_use]
    pub fn with_echo_scanner(mut self, secret: Option<Arc<Secret>>) -> Self {
        self.scanner = secret.map(EchoScanner::new);
        self
    }

    fn is_finished(&self) -> bool {
        let has_ended = self.inner.as_ref().is_none_or(Body::is_end_stream);
        has_ended && self.paced.is_empty() && !self.is_withholding() && self.deferred_error.is_none()
    }

    /// Whether the caller has the whole body. The stream's end may still come: HTTP/2 servers often send it alone.
    fn is_complete(&self) -> bool {
        self.is_bodiless || self.is_fully_received() && !self.is_withholding()
    }

    /// Whether nothing more is to come, or nothing but the end.
    fn is_fully_received(&self) -> bool {
        let has_ended = self.inner.as_ref().is_none_or(Body::is_end_stream);
        self.paced.is_empty() && (has_ended || self.remaining().exact() == Some(0))
    }

    /// Whether the search keeps something back.
    fn is_withholding(&self) -> bool {
        self.trailers.is_some() || self.scanner.as_ref().is_some_and(EchoScanner::is_withholding)
    }

    /// How much is still to come, as far as the head has said.
    fn remaining(&self) -> SizeHint {
        self.inner.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }

    /// Reads the end of the stream, which nobody else does: a server takes a reset before that for a caller that left.
    fn drain_end_of_stream(&mut self) {
        let Some(mut inner) = self.inner.take().filter(|inner| !inner.is_end_stream()) else { return };
        let upstream = self.upstream.take();
        tokio::task::spawn_local(async move {
            let read_to_end = async {
                while let Some(Ok(frame)) = inner.frame().await
                    && frame.data_ref().is_none_or(Bytes::is_empty)
                {}
            };
            // Late or not, after that the stream is given up.
            let _ = tokio::time::timeout(END_STREAM_TIMEOUT, read_to_end).await;
            drop((inner, upstream));
        });
    }

    fn fail(&mut self, error: &BodyError) {
        let (reason, detail) = match (error, &self.upstream) {
            (BodyError::TimedOut, _) => (Reason::UpstreamTimeout, ""),
            (BodyError::CredentialEchoed, _) => (Reason::CredentialEchoed, ""),
            (BodyError::InvalidTrailers { refusal, .. }, _) => (Reason::UpstreamMalformed, refusal.as_str()),
            (error, _) if is_out_of_memory(error) => (Reason::LimitMemory, ""),
            (_, Some(upstream)) => upstream.failure_reason(),
            (_, None) => (Reason::UpstreamClosed, ""),
        };
        if let Some(record) = &mut self.record {
            record.fail(reason);
            record.set_detail(detail);
        }
        self.finish(reason);
    }

    /// The next piece, with its trailers checked: the gate has seen those of HTTP/1, nobody those of HTTP/2.
    fn poll_checked(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(inner) = &mut self.inner else { return Poll::Ready(None) };
        let source = |cx: &mut Context<'_>| Pin::new(&mut *inner).poll_frame(cx);
        let frame = ready!(self.paced.poll(cx, source, || BodyError::TimedOut)).transpose();
        let error = frame.as_ref().ok().and_then(|frame| {
            let trailers = frame.as_ref()?.trailers_ref()?;
            if self.scanner.as_ref().is_some_and(|scanner| scanner.appears_in_headers(trailers)) {
                return Some(BodyError::CredentialEchoed);
            }
            check_trailers(trailers, false, &MessageLimits::default()).err().map(BodyError::invalid_trailers)
        });
        Poll::Ready(error.map_or(frame, Err).transpose())
    }

    /// The next piece, which neither says the secret of the request nor ends in the middle of it.
    fn poll_scanned(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        loop {
            if self.scanner.is_none() {
                return self.poll_checked(cx);
            }
            if let Some(trailers) = self.trailers.take() {
                return Poll::Ready(Some(Ok(trailers)));
            }
            let frame = match ready!(self.poll_checked(cx)) {
                Some(Ok(frame)) => Some(frame),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => None,
            };
            let (is_last, is_end) = (self.is_fully_received(), frame.is_none());
            let Some(scanner) = &mut self.scanner else { continue };
            let scanned = match frame.map(Frame::into_data) {
                Some(Ok(data)) => scanner.scan(&data, is_last),
                Some(Err(trailers)) => {
                    self.trailers = Some(trailers);
                    Ok(scanner.finish())
                }
                None => Ok(scanner.finish()),
            };
            match scanned {
                Err(EchoError) => return Poll::Ready(Some(Err(BodyError::CredentialEchoed))),
                Ok(data) if !data.is_empty() => return Poll::Ready(Some(Ok(Frame::data(data)))),
                Ok(_) if is_end => return Poll::Ready(None),
                // The search holds all of it back until more comes.
                Ok(_) => {}
            }
        }
    }

    fn finish(&mut self, close: Reason) {
        let Some(mut record) = self.record.take() else { return };
        self.in_flight.active.set(false);
        self.request.on_response_end();
        record.add_bytes(self.request.bytes(), self.bytes);
        record.set_close_reason(close);
        // After an answer that overtook its request, bytes of the request are left: the connection is never reused.
        if close == Reason::Done
            && self.request.is_done()
            && let Some(upstream) = self.upstream.take()
        {
            upstream.return_to_pool();
        }
    }
}

impl Drop for ForwardedBody {
    fn drop(&mut self) {
        if self.is_complete() {
            self.drain_end_of_stream();
            return self.finish(Reason::Done);
        }
        // Even if the connection ended in good order, the rest of this answer is missing: it was aborted.
        let reason = self.in_flight.abort_reason.get().filter(|reason| *reason != Reason::Done).unwrap_or(Reason::Aborted);
        self.finish(reason);
    }
}

impl ResponseBody {
    /// Gives the trailers to `inserts`: hyper would write only those that a head has announced.
    pub fn set_trailer_sink(&mut self, inserts: InsertQueue) {
        if let Self::Forwarded(forwarded) = self {
            forwarded.trailer_sink = Some(inserts);
        }
    }

    /// Hides the length of the body from hyper, so that trailers can follow it in HTTP/1.1, where a length leaves no
    /// room for them (RFC 9112, section 7.1.2). False: no body is to come.
    pub fn hide_length(&mut self) -> bool {
        match self {
            Self::Forwarded(forwarded) if !forwarded.is_bodiless && !forwarded.is_finished() => {
                forwarded.hide_length = true;
                true
            }
            Self::Forwarded(_) | Self::Text(_) => false,
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let forwarded = match self.get_mut() {
            Self::Text(text) => return Pin::new(text).poll_frame(cx).map_err(|never| match never {}),
            Self::Forwarded(forwarded) => forwarded,
        };
        if let Some(error) = forwarded.deferred_error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        let mut frame = ready!(forwarded.poll_scanned(cx));
        match &mut frame {
            Some(Ok(data)) => {
                if let Some(trailers) = data.trailers_mut() {
                    strip_trailers(trailers);
                    if let Some(inserts) = &forwarded.trailer_sink {
                        inserts.trailers(trailers);
                        forwarded.finish(Reason::Done);
                        return Poll::Ready(None);
                    }
                }
                forwarded.bytes += data.data_ref().map_or(0, Bytes::len) as u64;
                if forwarded.is_finished() {
                    forwarded.finish(Reason::Done);
                }
            }
            Some(Err(error)) => forwarded.fail(error),
            None => forwarded.finish(Reason::Done),
        }
        if let Some(Err(error)) = frame {
            // On a fault hyper forgets what it has not written yet, even the head: the next poll returns the fault.
            forwarded.deferred_error = Some(error);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Text(text) => text.is_end_stream(),
            // hyper drops the announced length if a body is over. A bodiless answer keeps it; its body is never polled.
            Self::Forwarded(forwarded) => !forwarded.is_bodiless && forwarded.is_finished(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Text(text) => text.size_hint(),
            Self::Forwarded(forwarded) if forwarded.hide_length || forwarded.is_bodiless => SizeHint::default(),
            Self::Forwarded(forwarded) => forwarded.remaining(),
        }
    }
}
