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

use super::{AnswerBody, BodyError, Meter, is_short};
use crate::audit::Sent;
use crate::conn::interim::Interims;
use crate::conn::paced::{BodyRules, PacedBody};
use crate::credentials::{Said, Search, Secret};
use crate::protocol::framing::{Inserts, Limits, check_trailers};
use crate::protocol::headers::strip_trailers;
use crate::reason::Reason;

/// The exchange that a connection is busy with, shared between the connection and its bodies.
#[derive(Default)]
pub struct InFlight {
    active: Cell<bool>,
    cut: Cell<Option<Reason>>,
    answers: Option<BodyRules>,
    interims: Interims,
}

impl InFlight {
    /// For a connection whose answers keep to `rules`.
    #[must_use]
    pub fn with_answers(rules: BodyRules) -> Self {
        Self { answers: Some(rules), ..Self::default() }
    }

    /// Returns how long the upstream may take to send response headers.
    #[must_use]
    pub fn response_timeout(&self) -> Duration {
        self.answers.as_ref().and_then(BodyRules::timeout).unwrap_or(Duration::MAX)
    }

    /// An exchange starts.
    pub fn start(&self) {
        self.active.set(true);
        self.interims.begin();
    }

    /// Interim answers to the current exchange.
    #[must_use]
    pub fn interims(&self) -> &Interims {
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
    pub fn cut(&self, reason: Reason) {
        self.cut.set(Some(reason));
    }

    /// Whether the exchange was cut.
    #[must_use]
    pub fn is_cut(&self) -> bool {
        self.cut.get().is_some()
    }

    /// Why the exchange was cut, unless its own connection ended.
    #[must_use]
    pub fn cut_by(&self) -> Option<Reason> {
        self.cut.get().filter(|cut| !matches!(cut, Reason::Done | Reason::Reset))
    }
}

/// How long to wait for the end of a stream whose answer is whole already.
const END_TIME: Duration = Duration::from_secs(10);

/// Whether answers of this status have no body, whatever they announce (RFC 9112, section 6.3).
#[must_use]
pub fn is_bodiless(status: StatusCode) -> bool {
    matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
}

/// What happens to the upstream connection when an answer has ended well; dropping it unused closes the connection.
pub trait ReturnToPool: 'static {
    /// Why an answer broke off: the fault of its bytes or of its connection, and the finer detail, if there is one.
    fn broken(&self) -> (Reason, &'static str);
    /// The exchange ended as it should: the connection may serve another one.
    fn give_back(self: Box<Self>);
}

/// What a caller gets: an answer of the other side, or a text of ours.
pub enum ReplyBody {
    /// An upstream's or app's answer.
    Forwarded(Box<Forwarded>),
    /// A text of ours.
    Text(Full<Bytes>),
}

/// An answer on its way to the caller, with the request's record and the upstream connection.
pub struct Forwarded {
    /// `None` once only the end is still to come.
    inner: Option<AnswerBody>,
    /// The caller gets nothing but the head.
    is_bodiless: bool,
    request: Rc<Meter>,
    bytes: u64,
    record: Option<Sent>,
    upstream: Option<Box<dyn ReturnToPool>>,
    in_flight: Rc<InFlight>,
    flow: PacedBody,
    /// Whether hyper is not told the length of the body.
    is_lengthless: bool,
    /// Looks for the secret of the request, which must not pass.
    search: Option<Search>,
    /// Trailers that came while the search held something back.
    trailers: Option<Frame<Bytes>>,
    /// Gets the trailers, where hyper would leave them out.
    trailers_to: Option<Inserts>,
    /// The fault that broke the answer off. It is returned when what came before has been written.
    fault: Option<BodyError>,
}

impl Forwarded {
    /// `in_flight` is told of the end, and says why when the connection was cut. `is_bodiless`: the answer has no body.
    #[must_use]
    pub fn new(
        (inner, is_bodiless): (AnswerBody, bool),
        request: Rc<Meter>,
        record: Sent,
        upstream: Box<dyn ReturnToPool>,
        in_flight: Rc<InFlight>,
    ) -> Self {
        let flow = PacedBody::under(in_flight.answers.clone());
        Self {
            inner: Some(inner),
            is_bodiless,
            request,
            bytes: 0,
            record: Some(record),
            upstream: Some(upstream),
            in_flight,
            flow,
            is_lengthless: false,
            search: None,
            trailers: None,
            trailers_to: None,
            fault: None,
        }
    }

    /// The same, but the body breaks off where it holds `secret`.
    #[must_use]
    pub fn without(mut self, secret: Option<Arc<Secret>>) -> Self {
        self.search = secret.map(Search::of);
        self
    }

    fn is_over(&self) -> bool {
        let has_ended = self.inner.as_ref().is_none_or(Body::is_end_stream);
        has_ended && self.flow.is_empty() && !self.holds() && self.fault.is_none()
    }

    /// Whether the caller has the whole body. The stream's end may still come: HTTP/2 servers often send it alone.
    fn is_whole(&self) -> bool {
        self.is_bodiless || self.has_come() && !self.holds()
    }

    /// Whether nothing more is to come, or nothing but the end.
    fn has_come(&self) -> bool {
        let has_ended = self.inner.as_ref().is_none_or(Body::is_end_stream);
        self.flow.is_empty() && (has_ended || self.announced().exact() == Some(0))
    }

    /// Whether the search keeps something back.
    fn holds(&self) -> bool {
        self.trailers.is_some() || self.search.as_ref().is_some_and(Search::holds)
    }

    /// How much is still to come, as far as the head has said.
    fn announced(&self) -> SizeHint {
        self.inner.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }

    /// Reads the end of the stream, which nobody else does: a server takes a reset before that for a caller that left.
    fn await_end(&mut self) {
        let Some(mut inner) = self.inner.take().filter(|inner| !inner.is_end_stream()) else { return };
        let upstream = self.upstream.take();
        tokio::task::spawn_local(async move {
            let ending = async {
                while let Some(Ok(frame)) = inner.frame().await
                    && frame.data_ref().is_none_or(Bytes::is_empty)
                {}
            };
            // Late or not, after that the stream is given up.
            let _ = tokio::time::timeout(END_TIME, ending).await;
            drop((inner, upstream));
        });
    }

    fn fail(&mut self, error: &BodyError) {
        let (reason, detail) = match (error, &self.upstream) {
            (BodyError::Late, _) => (Reason::UpstreamTimeout, ""),
            (BodyError::Echo, _) => (Reason::CredentialEchoed, ""),
            (BodyError::Refused { refusal, .. }, _) => (Reason::UpstreamMalformed, refusal.as_str()),
            (error, _) if is_short(error) => (Reason::LimitMemory, ""),
            (_, Some(upstream)) => upstream.broken(),
            (_, None) => (Reason::UpstreamClosed, ""),
        };
        if let Some(record) = &mut self.record {
            record.fail(reason);
            record.detail(detail);
        }
        self.finish(reason);
    }

    /// The next piece, with its trailers checked: the gate has seen those of HTTP/1, nobody those of HTTP/2.
    fn poll_checked(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(inner) = &mut self.inner else { return Poll::Ready(None) };
        let source = |cx: &mut Context<'_>| Pin::new(&mut *inner).poll_frame(cx);
        let frame = ready!(self.flow.poll(cx, source, || BodyError::Late)).transpose();
        let fault = frame.as_ref().ok().and_then(|frame| {
            let trailers = frame.as_ref()?.trailers_ref()?;
            if self.search.as_ref().is_some_and(|search| search.is_said_by(trailers)) {
                return Some(BodyError::Echo);
            }
            check_trailers(trailers, false, &Limits::default()).err().map(BodyError::refused)
        });
        Poll::Ready(fault.map_or(frame, Err).transpose())
    }

    /// The next piece, which neither says the secret of the request nor ends in the middle of it.
    fn poll_searched(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        loop {
            if self.search.is_none() {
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
            let (is_last, is_end) = (self.has_come(), frame.is_none());
            let Some(search) = &mut self.search else { continue };
            let passed = match frame.map(Frame::into_data) {
                Some(Ok(data)) => search.pass(&data, is_last),
                Some(Err(trailers)) => {
                    self.trailers = Some(trailers);
                    Ok(search.rest())
                }
                None => Ok(search.rest()),
            };
            match passed {
                Err(Said) => return Poll::Ready(Some(Err(BodyError::Echo))),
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
        self.request.give_up();
        record.bytes(self.request.bytes(), self.bytes);
        record.close(close);
        // After an answer that overtook its request, bytes of the request are left: the connection is never reused.
        if close == Reason::Done
            && self.request.is_done()
            && let Some(upstream) = self.upstream.take()
        {
            upstream.give_back();
        }
    }
}

impl Drop for Forwarded {
    fn drop(&mut self) {
        if self.is_whole() {
            self.await_end();
            return self.finish(Reason::Done);
        }
        // Even if the connection ended in good order, the rest of this answer is missing: it was aborted.
        let cut = self.in_flight.cut.get().filter(|cut| *cut != Reason::Done).unwrap_or(Reason::Aborted);
        self.finish(cut);
    }
}

impl ReplyBody {
    /// Gives the trailers to `inserts`: hyper would write only those that a head has announced.
    pub fn with_trailers_to(&mut self, inserts: Inserts) {
        if let Self::Forwarded(forwarded) = self {
            forwarded.trailers_to = Some(inserts);
        }
    }

    /// Hides the length of the body from hyper, so that trailers can follow it in HTTP/1.1, where a length leaves no
    /// room for them (RFC 9112, section 7.1.2). False: no body is to come.
    pub fn forget_length(&mut self) -> bool {
        match self {
            Self::Forwarded(forwarded) if !forwarded.is_bodiless && !forwarded.is_over() => {
                forwarded.is_lengthless = true;
                true
            }
            Self::Forwarded(_) | Self::Text(_) => false,
        }
    }
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let forwarded = match self.get_mut() {
            Self::Text(text) => return Pin::new(text).poll_frame(cx).map_err(|never| match never {}),
            Self::Forwarded(forwarded) => forwarded,
        };
        if let Some(fault) = forwarded.fault.take() {
            return Poll::Ready(Some(Err(fault)));
        }
        let mut frame = ready!(forwarded.poll_searched(cx));
        match &mut frame {
            Some(Ok(data)) => {
                if let Some(trailers) = data.trailers_mut() {
                    strip_trailers(trailers);
                    if let Some(inserts) = &forwarded.trailers_to {
                        inserts.trailers(trailers);
                        forwarded.finish(Reason::Done);
                        return Poll::Ready(None);
                    }
                }
                forwarded.bytes += data.data_ref().map_or(0, Bytes::len) as u64;
                if forwarded.is_over() {
                    forwarded.finish(Reason::Done);
                }
            }
            Some(Err(error)) => forwarded.fail(error),
            None => forwarded.finish(Reason::Done),
        }
        if let Some(Err(fault)) = frame {
            // On a fault hyper forgets what it has not written yet, even the head: the next poll returns the fault.
            forwarded.fault = Some(fault);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Text(text) => text.is_end_stream(),
            // hyper drops the announced length if a body is over. A bodiless answer keeps it; its body is never polled.
            Self::Forwarded(forwarded) => !forwarded.is_bodiless && forwarded.is_over(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Text(text) => text.size_hint(),
            Self::Forwarded(forwarded) if forwarded.is_lengthless || forwarded.is_bodiless => SizeHint::default(),
            Self::Forwarded(forwarded) => forwarded.announced(),
        }
    }
}
