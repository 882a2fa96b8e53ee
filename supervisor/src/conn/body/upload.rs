//! Request bodies that are still being sent when the response begins.

use std::rc::Rc;
use std::task::{Context, Poll, ready};

use futures_util::future::LocalBoxFuture;

use super::RequestBody;
use crate::cause::log_cause;
use crate::conn::direct::DirectConnection;

/// The upload of a request on the direct path. It runs on the client connection's task, because a socket wakes only one
/// reader.
pub(crate) enum Upload {
    Http1(DirectUpload),
    Http2(LocalBoxFuture<'static, ()>),
}

/// A request that is being written to an HTTP/1 upstream.
pub(crate) struct DirectUpload {
    upstream: Rc<DirectConnection>,
    body: Option<RequestBody>,
}

impl Upload {
    /// Continues the upload. Drop it once it is ready.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self {
            Self::Http1(upload) => upload.poll(cx),
            Self::Http2(upload) => upload.as_mut().poll(cx),
        }
    }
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
}
