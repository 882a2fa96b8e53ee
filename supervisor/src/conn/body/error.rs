//! Why bodies break off.

use std::error::Error;
use std::io;

use crate::protocol::framing::RejectReason;

/// Why a body broke off. Its source has the HTTP/2 code, if any, that the other connection's stream is reset with.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The app or upstream that it came from broke off.
    #[error("the answer broke off")]
    UpstreamHttp1(#[source] hyper::Error),
    /// The same for a stream of HTTP/2.
    #[error("the answer broke off")]
    UpstreamHttp2(#[source] h2::Error),
    /// The caller that it came from broke off, or was cut off.
    #[error("the request broke off")]
    ClientAborted(#[source] h2::Error),
    /// Nothing, or next to nothing, came for too long.
    #[error("the body stood still for too long")]
    TimedOut,
    /// The body announces signed `aws-chunked` framing and does not follow it.
    #[error("invalid aws-chunked request body")]
    BadChunks,
    /// The answer holds the secret that was in the request.
    #[error("the answer says the credential of the request")]
    CredentialEchoed,
    /// Trailers that may not pass.
    #[error("the trailers are not fit to be passed on: {}", .refusal.as_str())]
    InvalidTrailers {
        /// The rule that they break.
        refusal: RejectReason,
        /// The code that the stream is reset with.
        source: h2::Error,
    },
}

impl BodyError {
    /// For a caller that is gone: with the caller's own code if it gave one.
    pub(super) fn client_aborted(code: Option<h2::Reason>) -> Self {
        Self::ClientAborted(code.unwrap_or(h2::Reason::CANCEL).into())
    }

    pub(super) fn invalid_trailers(refusal: RejectReason) -> Self {
        Self::InvalidTrailers { refusal, source: h2::Reason::PROTOCOL_ERROR.into() }
    }

    /// The HTTP/2 code for this error.
    #[must_use]
    pub fn code(&self) -> h2::Reason {
        let code = |error: &(dyn Error + 'static)| error.downcast_ref::<h2::Error>().and_then(h2::Error::reason);
        causes(self).find_map(code).unwrap_or(h2::Reason::INTERNAL_ERROR)
    }
}

/// Whether a connection broke off because it held too much memory.
#[must_use]
pub fn is_out_of_memory(error: &(dyn Error + 'static)) -> bool {
    causes(error).any(|error| {
        let h2_io_error = error.downcast_ref::<h2::Error>().and_then(h2::Error::get_io);
        let error = h2_io_error.or_else(|| error.downcast_ref::<io::Error>());
        error.is_some_and(|error| error.kind() == io::ErrorKind::OutOfMemory)
    })
}

/// An error, and what caused it.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| Error::source(*error))
}
