//! The direct path: serves HTTP/1.1 on the client connection's task, without hyper.
//!
//! Converting each message to hyper's types and passing it between two tasks costs more than all checks together. This
//! path differs only in how it reads and writes messages. It shares [`ProxySide::prepare`] and [`forward`].
//!
//! A request whose head needs more is left in the stream for hyper, before anything about it is decided.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use http::{HeaderValue, Method, header};
use hyper::body::Body;
use nova_audit::Reason;
use nova_framing::direct::{NextRequest, RequestHead, ResponseHead};
use tokio::io::AsyncWrite;
use tokio::time::Instant;

use super::unserved::UnservedGuard;
use super::{CallState, PrepareError, PreparedRequest, ProxySide, forward, is_probe, mcp, probe_response};
use crate::conn::body::{InboundBody, ResponseBody};
use crate::conn::direct::{DirectBody, DirectConnection};
use crate::dial::DirectRequest;
use crate::protocol::message::Message;

type DirectResponse = Message<ResponseHead, ResponseBody>;

/// Serves the requests of one client connection.
pub(super) struct DirectServer<'a, S> {
    side: &'a S,
    call: &'a CallState,
    client: &'a Rc<DirectConnection>,
    is_shutting_down: Cell<bool>,
    waiting_since: Cell<Option<Instant>>,
}

/// The reason why [`DirectServer::serve`] has returned.
pub(super) enum Exit {
    Closed,
    /// The stream is at the start of a request for hyper.
    NeedsHyper,
}

impl<'a, S: ProxySide> DirectServer<'a, S> {
    pub(super) fn new(side: &'a S, call: &'a CallState, client: &'a Rc<DirectConnection>) -> Self {
        Self { side, call, client, is_shutting_down: Cell::new(false), waiting_since: Cell::new(None) }
    }

    /// Returns when the wait for the next request began, or `None` during an exchange.
    pub(super) fn waiting_since(&self) -> Option<Instant> {
        self.waiting_since.get()
    }

    /// Makes [`Self::serve`] close the connection as soon as it is idle.
    pub(super) fn graceful_shutdown(&self) {
        self.is_shutting_down.set(true);
    }

    /// Serves requests. On an error, the connection must be dropped without a shutdown.
    pub(super) async fn serve(&self) -> io::Result<Exit> {
        loop {
            let request = poll_fn(|cx| self.poll_request(cx)).await?;
            self.waiting_since.set(None);
            poll_fn(|cx| self.client.poll_flush(cx)).await?;

            let head = match request {
                NextRequest::Head(head) => head,
                NextRequest::Unsupported => return Ok(Exit::NeedsHyper),
                NextRequest::Closed => break,
            };

            let mut exchange = pin!(self.exchange(head));
            poll_fn(|cx| self.poll_exchange(cx, exchange.as_mut())).await?;

            if self.call.is_uploading() {
                poll_fn(|cx| self.client.poll_flush(cx)).await?;
                self.call.finish_upload().await;
                self.client.get()?.discard_buffered_body();
            }

            let client = self.client.get()?;
            if !client.is_persistent() || client.is_reading_body() {
                break;
            }
        }

        poll_fn(|cx| self.client.poll_flush(cx)).await?;
        poll_fn(|cx| Pin::new(self.client.get()?.io_mut()).poll_shutdown(cx)).await?;
        Ok(Exit::Closed)
    }

    /// Polls for the next request, while the end of the previous response may still be queued.
    fn poll_request(&self, cx: &mut Context<'_>) -> Poll<io::Result<NextRequest>> {
        if self.is_shutting_down.get() {
            return Poll::Ready(Ok(NextRequest::Closed));
        }

        let waiting_since = self.waiting_since.take();
        if !self.client.detach_flush() {
            ready!(self.client.poll_flush(cx))?;
        }

        self.waiting_since.set(Some(waiting_since.unwrap_or_else(Instant::now)));
        self.client.get()?.poll_request(cx)
    }

    /// Polls `exchange`, and fails if the client disconnects first.
    fn poll_exchange<T>(
        &self,
        cx: &mut Context<'_>,
        exchange: Pin<&mut impl Future<Output = io::Result<T>>>,
    ) -> Poll<io::Result<T>> {
        if let Poll::Ready(result) = exchange.poll(cx) {
            return Poll::Ready(result);
        }

        let error = ready!(self.client.get()?.poll_disconnect(cx));
        self.call.in_flight.abort(Reason::Reset);
        Poll::Ready(Err(error))
    }

    /// Serves one request.
    async fn exchange(&self, head: RequestHead) -> io::Result<()> {
        let side = self.side;
        if is_probe(side, &head.method, &head.fields) {
            return Box::pin(self.respond(Message::from(probe_response()), false)).await;
        }

        let pending = UnservedGuard::new(side, self.call, &head.method);
        super::wait_for_turn(side, &head.method, &head.uri, &head.fields).await;
        pending.disarm();

        let is_head = head.method == Method::HEAD;
        let body = InboundBody::Direct(DirectBody::new(self.client)?);
        let prepared = match side.prepare(head, body) {
            Ok(prepared) => Ok(prepared),
            Err(PrepareError::Denied(denial)) => Err(denial),
            Err(PrepareError::Deferred(deferred)) => {
                Box::pin(mcp::resume(side, *deferred, self.call)).await.map_err(io::Error::other)?
            }
        };

        let response = match prepared {
            Ok(prepared) => self.forward(prepared).await?,
            Err(denial) => {
                side.audit().throttle_denial(&side.spec().pod_uid).await;
                Message::from(*denial)
            }
        };

        self.respond(response, is_head).await
    }

    /// Returns the upstream's response, or an error response if forwarding fails.
    async fn forward(&self, prepared: PreparedRequest<DirectRequest>) -> io::Result<DirectResponse> {
        let mut forwarding = pin!(forward(self.side, prepared, self.call));
        let forwarding = poll_fn(|cx| {
            let polled = forwarding.as_mut().poll(cx);
            self.send_interims(cx)?;
            polled.map_err(io::Error::other)
        });

        forwarding.await
    }

    /// Writes as much of the interim responses as the client takes. The rest precedes the final response.
    fn send_interims(&self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut client = self.client.get()?;
        while let Some(interim) = self.call.in_flight.interims().pop() {
            client.queue_interim(&interim.into_parts().0.into());
        }

        match client.poll_flush(cx) {
            Poll::Ready(result) => result,
            Poll::Pending => Ok(()),
        }
    }

    /// Sends a response. Its end may be left for [`Self::serve`] to flush.
    async fn respond(&self, response: DirectResponse, is_head: bool) -> io::Result<()> {
        let Message { head, mut body } = response;
        body.omit_trailers();
        self.queue_head(head, &body, is_head)?;

        let mut body = Some(body);
        let sending = poll_fn(|cx| {
            let sent = self.client.poll_send(cx, &mut body);
            if self.client.detach_flush() { Poll::Ready(Ok(())) } else { sent }
        });
        sending.await.inspect_err(|_| self.call.in_flight.abort(Reason::Reset))
    }

    fn queue_head(&self, mut head: ResponseHead, body: &ResponseBody, is_head: bool) -> io::Result<()> {
        let mut client = self.client.get()?;
        if matches!(body, ResponseBody::Text(_)) {
            client.discard_buffered_body();
        }

        let is_ending = self.is_shutting_down.get() || self.side.accepted_during_drain() || !client.is_persistent();
        let has_unread_body = client.is_reading_body() && !self.call.is_uploading();
        if is_ending || has_unread_body || self.call.should_close() {
            head.fields_mut().insert(&header::CONNECTION, &HeaderValue::from_static("close"));
        }

        let body_len = if body.is_end_stream() { Some(0) } else { body.size_hint().exact() };
        client.queue_response(head, body_len, is_head);
        Ok(())
    }
}
