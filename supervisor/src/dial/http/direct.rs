//! Sends a request on the direct HTTP/1.1 path, from the client connection's task.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use http::{Method, Request};
use hyper::body::Body;
use nova_audit::Reason;
use nova_framing::ValidatorHandle;
use nova_framing::direct::{RequestHead, ResponseHead};

use super::unread_body::BodyCheck;
use super::via_hyper::send_http2;
use super::{Attempt, HttpUpstream, OutboundRequest, SendError, SendResult, UpstreamKind, UpstreamResponse};
use crate::cause::log_cause;
use crate::conn::body::{RequestBody, Upload, UpstreamBody};
use crate::conn::direct::{DirectBody, DirectConnection};
use crate::dial::http2::InterimHandler;
use crate::dial::multiplexed::Http2Connection;
use crate::dial::retry_copy::RetryCopy;
use crate::dial::version::BodyFraming;
use crate::protocol::message::{Headers, Message, RequestParts};

/// A request on the direct path.
pub(crate) type DirectRequest = Box<Message<RequestHead, RequestBody>>;

/// An exchange that is waiting for its final response head.
struct PendingExchange {
    upstream: Rc<DirectConnection>,
    /// `None` once the whole request has been sent.
    upload: Option<DirectUpload>,
    /// Whether another task may abort the connection.
    is_watched: bool,
}

/// A request whose head is queued. It is written on the client connection's task, because a socket wakes only one
/// reader.
struct DirectUpload {
    upstream: Rc<DirectConnection>,
    validator: ValidatorHandle,
    body: Option<RequestBody>,
}

impl OutboundRequest for DirectRequest {
    type Head = RequestHead;
    type ResponseHead = ResponseHead;

    fn from_message(message: Message<RequestHead, RequestBody>) -> Self {
        Box::new(message)
    }

    fn into_message(self) -> Message<RequestHead, RequestBody> {
        *self
    }

    fn method(&self) -> &Method {
        &self.head.method
    }

    fn headers_mut(&mut self) -> &mut impl Headers {
        &mut self.head.fields
    }

    fn body(&self) -> &RequestBody {
        &self.body
    }

    async fn send_on(
        mut self,
        upstream: &mut HttpUpstream,
        attempt: &Attempt<'_, impl InterimHandler>,
        copy: &mut Option<RetryCopy<RequestHead>>,
    ) -> SendResult<Self> {
        let connection = match &mut upstream.kind {
            UpstreamKind::Http1 { connection, .. } => connection,
            // Boxed because its future is large.
            UpstreamKind::Http2 { connection, .. } => {
                return Box::pin(translate(self, connection, attempt, copy)).await;
            }
        };
        let Some(upstream) = connection.direct().await else { return Err(SendError::Unsent(self)) };

        BodyFraming::new(&self.head.method, &self.body).set_http1_headers(&mut self.head.fields);
        let check = BodyCheck::start(connection, &mut self.head.fields, &mut self.body).await?;

        let has_body = !self.body.is_end_stream();
        if upstream.with(|upstream| upstream.queue_request(&mut self.head, has_body)).is_err() {
            return Err(SendError::Unsent(self));
        }

        let body = {
            let Message { head, mut body } = *self;
            if attempt.may_retry(connection, &head.method) || check.may_retry() {
                *copy = Some(RetryCopy::new(head, &mut body));
            }

            check.watch(&mut body);
            body
        };

        let validator = connection.validator.clone();
        let upload = Some(DirectUpload { upstream: Rc::clone(&upstream), validator, body: Some(body) });
        let mut exchange = PendingExchange { upstream, upload, is_watched: connection.callee.is_some() };
        match attempt.timeout.run(pin!(poll_fn(|cx| exchange.poll(cx, attempt.on_interim)))).await {
            Some(Ok(response)) => Ok(response),
            Some(Err(error)) => {
                log_cause!(&error, "upstream HTTP/1 request failed");
                Err(check.failure(copy).unwrap_or_else(|| attempt.http1_failure(connection, &error, copy.take())))
            }
            None => Err(SendError::Failed(Reason::UpstreamTimeout, None)),
        }
    }
}

/// Sends the request to an HTTP/2 server.
async fn translate(
    request: DirectRequest,
    connection: &Http2Connection,
    attempt: &Attempt<'_, impl InterimHandler>,
    copy: &mut Option<RetryCopy<RequestHead>>,
) -> SendResult<DirectRequest> {
    let Message { head, mut body } = *request;
    let parts = head.to_parts().into_owned();
    *copy = Some(RetryCopy::new(head, &mut body));

    send_http2(connection, Box::new(Request::from_parts(parts, body)), attempt, copy).await
}

impl PendingExchange {
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        on_interim: &impl InterimHandler,
    ) -> Poll<io::Result<UpstreamResponse<DirectRequest>>> {
        if std::mem::take(&mut self.is_watched) {
            self.upstream.wake_on_abort(cx);
        }
        self.upload.take_if(|upload| upload.poll_sent(cx) == Poll::Ready(true));
        self.upstream.detach_flush();

        loop {
            let head = ready!(self.upstream.with(|upstream| upstream.poll_response(cx))?)?;
            if head.status.is_informational() {
                on_interim(head.status, &head.fields().to_map());
                continue;
            }

            let body = UpstreamBody::Direct(DirectBody::new(&self.upstream)?);
            let upload = self.upload.take().map(|upload| Box::new(upload) as _);
            return Poll::Ready(Ok(UpstreamResponse { head, body, upload }));
        }
    }
}

impl Upload for DirectUpload {
    /// A failure aborts the connection, so that the upstream cannot take the request for complete.
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if let Err(error) = ready!(self.upstream.poll_send(cx, &mut self.body)) {
            log_cause!(&error, "request body failed");
            self.upstream.abort();
            return Poll::Ready(false);
        }

        Poll::Ready(self.validator.is_request_sent())
    }

    fn poll_abandoned(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.validator.is_request_sent() {
            return Poll::Pending;
        }
        if self.validator.has_peer_stopped_reading() {
            return Poll::Ready(());
        }

        self.upstream.with(|upstream| upstream.poll_closed(cx)).unwrap_or(Poll::Ready(()))
    }

    fn is_persistent(&self) -> bool {
        self.upstream.get().is_ok_and(|upstream| upstream.is_persistent())
    }
}
