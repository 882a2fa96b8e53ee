//! Support for retrying a request on another connection.
//!
//! A request that an HTTP/2 server did not process may be retried regardless of its method. That covers streams reset
//! with `REFUSED_STREAM` and streams above the last stream ID of a GOAWAY (RFC 9113, section 8.7). Any other request
//! may have been processed, so it is retried only if its method is safe and it was sent on an idle connection that
//! closed before any response (RFC 9110, section 9.2.2).
//!
//! Requests with a body are never retried, because bodies are not buffered.

use h2::Reason as ErrorCode;
use http::Request;
use hyper::body::Body;

use crate::conn::body::{InboundBody, RequestBody};

/// A copy of a bodyless request, saved for a retry.
pub(super) struct RetryCopy(Request<()>);

impl RetryCopy {
    /// Copies `request`, or returns `None` if it has a body.
    pub(super) fn from_request(request: &Request<RequestBody>) -> Option<Self> {
        request.body().is_end_stream().then(|| {
            let mut copy = Request::new(());
            *copy.method_mut() = request.method().clone();
            *copy.uri_mut() = request.uri().clone();
            *copy.version_mut() = request.version();
            *copy.headers_mut() = request.headers().clone();
            // These hold the original case of the header names.
            *copy.extensions_mut() = request.extensions().clone();
            Self(copy)
        })
    }

    /// Returns whether the method is safe (RFC 9110, section 9.2.1).
    pub(super) fn is_safe(&self) -> bool {
        self.0.method().is_safe()
    }

    pub(super) fn into_request(self) -> Request<RequestBody> {
        let (body, _) = RequestBody::new(InboundBody::Empty);
        self.0.map(|()| body)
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
