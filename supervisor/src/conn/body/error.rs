//! Errors that abort an HTTP body.

use std::error::Error;
use std::io;

use nova_framing::RejectReason;

use crate::cause::{causes, describe};
use crate::credentials::ScanError;

/// An error that aborts a body. Its source carries the HTTP/2 error code, if any, with which the opposite stream is
/// reset.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    /// An HTTP/1 response body from the app or upstream failed.
    #[error("the response body was interrupted")]
    UpstreamHttp1(#[source] Box<dyn Error + Send + Sync>),
    /// An HTTP/2 response body from the app or upstream failed.
    #[error("the response body was interrupted")]
    UpstreamHttp2(#[source] h2::Error),
    /// The client aborted its request body, or was disconnected.
    #[error("the request body was interrupted")]
    ClientAborted(#[source] h2::Error),
    /// An HTTP/1 request body failed. The error is not exposed as a source, because [`is_out_of_memory`] would
    /// attribute it to the upstream connection.
    #[error("the request body was interrupted: {}", describe(.0.as_ref()))]
    ClientHttp1(Box<dyn Error + Send + Sync>),
    /// The body stalled, or arrived too slowly.
    #[error("the body timed out")]
    TimedOut,
    /// The body announces signed `aws-chunked` framing and does not follow it.
    #[error("invalid aws-chunked request body")]
    BadChunks,
    /// The request body starts like a request, and its server has not been told to close the connection.
    #[error("the request body starts with a request line")]
    RequestLine,
    /// The response contains the secret that was injected into the request, or cannot be scanned for it.
    #[error("the response was withheld")]
    Withheld(#[from] ScanError),
    /// The trailers violate a rule. `source` has the error code with which the stream is reset.
    #[error("invalid trailers: {}", .reason.as_str())]
    InvalidTrailers { reason: RejectReason, source: h2::Error },
}

impl BodyError {
    /// Returns the error for an aborted request, with the client's own reset code if it sent one.
    pub(super) fn client_aborted(code: Option<h2::Reason>) -> Self {
        Self::ClientAborted(code.unwrap_or(h2::Reason::CANCEL).into())
    }

    pub(super) fn invalid_trailers(reason: RejectReason) -> Self {
        Self::InvalidTrailers { reason, source: h2::Reason::PROTOCOL_ERROR.into() }
    }

    /// Returns whether an HTTP/2 upstream has closed its connection, or the response has timed out.
    pub(crate) fn is_upstream_lost(&self) -> bool {
        match self {
            Self::UpstreamHttp2(error) => error.is_io() || (error.is_go_away() && error.is_remote()),
            Self::TimedOut => true,
            _ => false,
        }
    }

    /// Returns the HTTP/2 error code with which to reset the stream.
    pub(crate) fn code(&self) -> h2::Reason {
        if matches!(self, Self::ClientHttp1(_)) {
            return h2::Reason::CANCEL;
        }
        let code = |error: &(dyn Error + 'static)| error.downcast_ref::<h2::Error>().and_then(h2::Error::reason);
        causes(self).find_map(code).unwrap_or(h2::Reason::INTERNAL_ERROR)
    }
}

/// Returns whether a connection failed because it exceeded its memory limit.
pub(crate) fn is_out_of_memory(error: &(dyn Error + 'static)) -> bool {
    causes(error).any(|error| {
        let h2_io_error = error.downcast_ref::<h2::Error>().and_then(h2::Error::get_io);
        let error = h2_io_error.or_else(|| error.downcast_ref::<io::Error>());
        error.is_some_and(|error| error.kind() == io::ErrorKind::OutOfMemory)
    })
}
