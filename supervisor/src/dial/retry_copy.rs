//! Requests that may be sent once more, on another connection.
//!
//! A request that an HTTP/2 server refused without processing it may be sent again, whatever its method. RFC 9113,
//! section 8.7: a stream that was refused (REFUSED_STREAM), or is above the last one that a GOAWAY names, was not
//! processed in any way. Any other may have been processed: it is sent again only if it just reads, and its connection
//! was idle and ended before any answer (RFC 9110, section 9.2.2).
//!
//! Only requests without a body are sent again: some of a body has been read by then, and none is held here.

use h2::Reason as Code;
use http::{Extensions, HeaderMap, Method, Request, Uri, Version};
use hyper::body::Body;

use crate::conn::body::{InboundBody, RequestBody};

/// A copy of a request without a body, to be sent again.
pub(super) struct RetryCopy {
    method: Method,
    uri: Uri,
    version: Version,
    headers: HeaderMap,
    /// Holds the original case of the header names.
    extensions: Extensions,
}

impl RetryCopy {
    /// Copies a request, if it has no body.
    pub(super) fn from_request(request: &Request<RequestBody>) -> Option<Self> {
        request.body().is_end_stream().then(|| Self {
            method: request.method().clone(),
            uri: request.uri().clone(),
            version: request.version(),
            headers: request.headers().clone(),
            extensions: request.extensions().clone(),
        })
    }

    /// Whether the method only reads (RFC 9110, section 9.2.1).
    pub(super) fn is_safe(&self) -> bool {
        self.method.is_safe()
    }

    pub(super) fn into_request(self) -> Request<RequestBody> {
        let (body, _) = RequestBody::new(InboundBody::Empty);
        let mut request = Request::new(body);
        *request.method_mut() = self.method;
        *request.uri_mut() = self.uri;
        *request.version_mut() = self.version;
        *request.headers_mut() = self.headers;
        *request.extensions_mut() = self.extensions;
        request
    }
}

/// Why an exchange got no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExchangeFailureKind {
    /// The other side refused the request without processing it, and said so.
    Unprocessed,
    /// The other side breaks the rules of HTTP/2, says that we do, or asks for HTTP/1.1.
    Http2Unusable,
    /// The connection ended; the request may have been processed.
    Closed,
    /// The other side gave up this exchange alone.
    Reset,
    /// The same, since nobody wants its answer any more.
    Cancelled,
}

impl ExchangeFailureKind {
    /// What the error of an HTTP/2 stream means.
    pub(super) fn from_h2(cause: &h2::Error) -> Self {
        let code = cause.reason();
        if cause.is_library() || cause.is_remote() && code == Some(Code::HTTP_1_1_REQUIRED) {
            return Self::Http2Unusable;
        }
        match (cause.is_remote(), cause.is_go_away(), code) {
            (true, true, Some(Code::PROTOCOL_ERROR)) => Self::Http2Unusable,
            (true, true, _) | (true, _, Some(Code::REFUSED_STREAM)) => Self::Unprocessed,
            (true, false, Some(Code::CANCEL)) => Self::Cancelled,
            (_, _, None) => Self::Closed,
            _ => Self::Reset,
        }
    }
}
