//! Sends a request on the direct path.

use std::rc::Rc;
use std::task::{Context, Poll, ready};

use super::RequestBody;
use crate::cause::log_cause;
use crate::conn::direct::DirectConnection;

/// A request that is being written to an upstream. This can outlast the response, since servers may respond first.
pub(crate) struct DirectUpload {
    upstream: Rc<DirectConnection>,
    body: Option<RequestBody>,
}

impl DirectUpload {
    /// Creates the upload of `body`, whose head is already queued.
    pub(crate) fn new(upstream: &Rc<DirectConnection>, body: RequestBody) -> Self {
        Self { upstream: Rc::clone(upstream), body: Some(body) }
    }

    /// Continues the upload. Drop it once it is ready, since the connection may then carry another exchange.
    ///
    /// A failure aborts the connection, so that the upstream cannot take the request for complete.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Err(error) = ready!(self.upstream.poll_send(cx, &mut self.body)) {
            log_cause!(&error, "request body failed");
            self.upstream.abort();
        }

        Poll::Ready(())
    }

    /// Like [`Self::poll`], once the response is complete. Also resolves if the upstream closes the connection.
    pub(crate) fn poll_after_response(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self.upstream.with(|connection| connection.poll_closed(cx)) {
            Ok(Poll::Pending) => self.poll(cx),
            Ok(Poll::Ready(())) | Err(_) => Poll::Ready(()),
        }
    }
}
