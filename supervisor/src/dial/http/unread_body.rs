//! Keeps a request body from running as a request at an HTTP/1.1 server that does not read it.
//!
//! A body that starts like a request is sent with `Connection: close`. Other requests must not have that header: it
//! costs a connection, and makes some servers discard the body after an early response.
//!
//! The head therefore waits briefly for the first bytes. If they come later, as they always do under `Expect`, they are
//! checked on their way. A body that fails then is not sent, and its request is repeated with the header.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::poll_immediate;
use http::{HeaderValue, header};
use hyper::body::Body;
use nova_audit::{DetailCode, Reason};
use tokio::time::timeout;

use super::{OutboundRequest, SendError};
use crate::cause::log_cause;
use crate::conn::body::RequestBody;
use crate::dial::http1::Http1Connection;
use crate::dial::retry_copy::RetryCopy;
use crate::protocol::first_line::{FirstLine, LineKind};
use crate::protocol::headers::has_connection_option;
use crate::protocol::message::Headers;

/// How long a head waits for its body. Many clients write the two separately, and Nagle's algorithm delays the second.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_millis(250);

/// The part of the check that remains once the head is final.
#[derive(Default)]
pub(super) struct BodyCheck {
    /// Present if the body is checked on its way. Set once it has failed.
    has_failed: Option<Rc<Cell<bool>>>,
}

impl BodyCheck {
    /// Checks the first bytes of `body`, and adds `Connection: close` to its final `headers` if they need it.
    ///
    /// # Errors
    /// Fails if the body does. Its meter has the cause.
    pub(super) async fn start<R>(
        connection: &Http1Connection,
        headers: &mut impl Headers,
        body: &mut RequestBody,
    ) -> Result<Self, SendError<R>> {
        // A chunked body starts with a size that this supervisor writes, and another supervisor reads every body.
        let has_raw_body = !body.is_end_stream() && headers.has(header::CONTENT_LENGTH);
        if !has_raw_body || connection.is_supervisor() || has_connection_option(headers, "close") {
            return Ok(Self::default());
        }

        let mut peek = poll_fn(|cx| body.poll_peek(cx));
        let mut first = poll_immediate(&mut peek).await;
        if first.is_none() && !headers.has(header::EXPECT) {
            first = Box::pin(timeout(FIRST_BYTES_TIMEOUT, peek)).await.ok();
        }

        let Some(first) = first else { return Ok(Self { has_failed: Some(Rc::default()) }) };
        let (chunk, is_last) = first.map_err(|error| {
            log_cause!(&error, "request body failed");
            SendError::Failed(Reason::UpstreamClosed, None)
        })?;

        match FirstLine::default().push(&chunk) {
            LineKind::Request => close_connection(headers),
            LineKind::Unknown if !is_last => return Ok(Self { has_failed: Some(Rc::default()) }),
            LineKind::Unknown | LineKind::Other => {}
        }
        Ok(Self::default())
    }

    /// Returns whether the request needs a [`RetryCopy`].
    pub(super) fn may_retry(&self) -> bool {
        self.has_failed.is_some()
    }

    /// Makes `body` fail before it completes a request line. Call this after taking the copy.
    pub(super) fn watch(&self, body: &mut RequestBody) {
        if let Some(has_failed) = &self.has_failed {
            body.fail_on_request_line(Rc::clone(has_failed));
        }
    }

    /// Returns the error for an exchange that has failed because of this check.
    pub(super) fn failure<R: OutboundRequest>(&self, copy: &mut Option<RetryCopy<R::Head>>) -> Option<SendError<R>> {
        if !self.has_failed.as_ref()?.get() {
            return None;
        }

        let Some(mut request) = copy.take().and_then(RetryCopy::into_message).map(R::from_message) else {
            return Some(SendError::Failed(Reason::Malformed, Some(DetailCode::RequestInBody)));
        };
        close_connection(request.headers_mut());
        Some(SendError::RequestInBody(request))
    }
}

fn close_connection(headers: &mut impl Headers) {
    headers.set(header::CONNECTION, &HeaderValue::from_static("close"));
}
