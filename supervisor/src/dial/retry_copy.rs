//! Support for retrying a request on another connection.
//!
//! A request that provably was not processed may be retried regardless of its method. That covers streams reset with
//! `REFUSED_STREAM`, streams above the last stream ID of a GOAWAY (RFC 9113, section 8.7), and refusals by the callee's
//! supervisor. Any other request may have been processed, so it is retried only if it has a safe method and no body,
//! and was sent on an idle connection that closed before any response (RFC 9110, section 9.2.2).

use h2::Reason as ErrorCode;
use http::{Request, request};
use hyper::body::Body;

use crate::conn::body::{BodyRecorder, RequestBody};
use crate::protocol::message::{Message, RequestParts};

/// A request's head, and the recorder of its body if it has one.
pub(crate) struct RetryCopy<H> {
    head: H,
    recorder: Option<BodyRecorder<RequestBody>>,
}

impl RetryCopy<request::Parts> {
    /// Copies the head of a request that hyper or h2 will consume.
    pub(super) fn from_request(request: &mut Request<RequestBody>) -> Self {
        let (mut head, ()) = Request::new(()).into_parts();
        head.method = request.method().clone();
        head.uri = request.uri().clone();
        head.version = request.version();
        head.headers = request.headers().clone();

        // These hold the original case of the header names.
        head.extensions = request.extensions().clone();
        Self::new(head, request.body_mut())
    }
}

impl<H: RequestParts> RetryCopy<H> {
    /// Keeps `head`, and starts recording `body`.
    pub(super) fn new(head: H, body: &mut RequestBody) -> Self {
        let recorder = if body.is_end_stream() { None } else { Some(body.record()) };
        Self { head, recorder }
    }

    /// Returns whether the request has a safe method (RFC 9110, section 9.2.1) and no body.
    pub(super) fn is_safe(&self) -> bool {
        self.head.method().is_safe() && self.recorder.is_none()
    }

    /// Returns the request, or `None` if its body can no longer be replayed.
    pub(super) fn into_message(self) -> Option<Message<H, RequestBody>> {
        let body = self.recorder.map_or_else(|| Some(RequestBody::default()), RequestBody::replay)?;
        Some(Message { head: self.head, body })
    }
}

/// The reason an exchange ended without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExchangeFailureKind {
    /// The peer signaled that it did not process the request.
    Unprocessed,
    /// Either side detected an HTTP/2 protocol violation, or the peer requires HTTP/1.1.
    Http2Unusable,
    /// The connection closed. The request may have been processed.
    Closed,
    /// The peer reset this stream only.
    Reset,
    /// The peer reset this stream with `CANCEL`.
    Cancelled,
}

impl ExchangeFailureKind {
    /// Classifies an HTTP/2 stream error.
    pub(super) fn from_h2(cause: &h2::Error) -> Self {
        let code = cause.reason();
        if cause.is_library() || cause.is_remote() && code == Some(ErrorCode::HTTP_1_1_REQUIRED) {
            return Self::Http2Unusable;
        }

        match (cause.is_remote(), cause.is_go_away(), code) {
            (true, true, Some(ErrorCode::PROTOCOL_ERROR)) => Self::Http2Unusable,
            (true, true, _) | (true, _, Some(ErrorCode::REFUSED_STREAM)) => Self::Unprocessed,
            (true, false, Some(ErrorCode::CANCEL)) => Self::Cancelled,
            (_, _, None) => Self::Closed,
            _ => Self::Reset,
        }
    }
}
