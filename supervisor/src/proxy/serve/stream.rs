//! Serves a single HTTP/2 stream: forwards its request and sends back the response.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason as ErrorCode, SendStream};
use http::{Method, Request, Response, StatusCode, header, request};
use hyper::body::Body;
use nova_audit::Reason;
use tokio::time::timeout;

use super::unserved::{UnservedGuard, record_unserved};
use super::{CallState, DeferredRequest, NoResponseError, PrepareError, ProxySide, forward, mcp, prepare_hyper};
use crate::cause::log_cause;
use crate::conn::body::{InboundBody, ResponseBody, StreamDrain, is_bodiless};
use crate::conn::reply::{ErrorFormat, unavailable_trailers};
use crate::dial::HyperRequest;
use crate::limits::memory;
use crate::protocol::message::Message;

/// Maximum send capacity reserved at a time, in bytes, so that other streams can use the rest of the connection window.
const MAX_CHUNK_LEN: usize = 16 * 1024;

/// Serves a stream until it completes or is aborted, and returns its ID. Aborting resets the stream.
pub(super) async fn serve<S: ProxySide>(
    side: &S,
    mut request: Box<Request<InboundBody>>,
    body_drain: Rc<StreamDrain>,
    mut respond: SendResponse<Bytes>,
    call: Rc<CallState>,
    pending: UnservedGuard<'_, S>,
) -> u32 {
    let id = respond.stream_id().as_u32();
    if usually_has_no_body(&request) {
        // On timeout, assume that the request has a body.
        let _ = timeout(side.limits().request_head.head_timeout, request.body_mut().wait_for_start()).await;
    }

    super::wait_for_turn(side, request.method(), request.uri(), request.headers()).await;
    pending.disarm();

    // Checked again, because a head can grow a thousandfold when it is rebuilt, and all streams may have been waiting.
    if memory::is_over_budget() {
        respond.send_reset(ErrorCode::REFUSED_STREAM);
        record_unserved(side, Reason::LimitMemory, request.method().as_str());
        return id;
    }

    let mut watcher = StreamWatcher { call: &call, body_drain: Some(&body_drain) };
    let exchange = pin!(async {
        if let Err(error) = handle_request(side, request, respond, &mut watcher).await {
            log_cause!(&error, "HTTP/2 client stream failed");
        }

        call.cancel_upload();
        !call.in_flight.is_aborted()
    });

    body_drain.drain_during(exchange).await;
    id
}

/// Returns whether a request like this usually has no body.
///
/// Returns `false` if it has `Expect`, since the body then arrives only after a response.
fn usually_has_no_body(request: &Request<InboundBody>) -> bool {
    let has_body = [Method::POST, Method::PUT, Method::PATCH].contains(request.method());
    !has_body && !request.headers().contains_key(header::EXPECT)
}

/// Watches for a client reset or a local abort of the stream.
struct StreamWatcher<'a> {
    call: &'a CallState,
    /// Reports whether a reset was caused by a client protocol error.
    body_drain: Option<&'a StreamDrain>,
}

/// The reason a stream ended early.
enum InterruptedError {
    /// Reset by the client.
    Reset(h2::Error),
    /// Aborted by the supervisor.
    Aborted,
}

async fn handle_request(
    side: &impl ProxySide,
    request: Box<Request<InboundBody>>,
    mut respond: SendResponse<Bytes>,
    watcher: &mut StreamWatcher<'_>,
) -> Result<(), h2::Error> {
    let is_head = request.method() == Method::HEAD;
    let prepared = match prepare_hyper(side, *request) {
        Ok(prepared) => Ok(prepared),
        Err(PrepareError::Denied(denial)) => Err(denial),
        Err(PrepareError::Deferred(deferred)) => match Box::pin(resume(side, *deferred, &mut respond, watcher)).await {
            Ok(resumed) => resumed,
            Err(interrupt) => return interrupt.finish(|code| respond.send_reset(code)),
        },
    };

    let Message { mut head, body } = match prepared {
        Ok(mut prepared) => {
            // Set a provisional close reason, since a stream that is already reset is dropped without being forwarded.
            if respond.poll_reset(&mut Context::from_waker(Waker::noop())).is_ready() {
                watcher.record_protocol_error();
            }

            prepared.record.abort(false, watcher.call.in_flight.aborted_by().unwrap_or(Reason::Aborted));
            if prepared.expects_continue {
                send_continue(&mut respond)?;
            }

            let mut forwarding = pin!(forward(side, prepared, watcher.call));
            let in_flight = Rc::clone(&watcher.call.in_flight);
            let response_future = poll_fn(|cx| {
                let polled =
                    watcher.poll_unless_interrupted(respond.poll_reset(cx), cx, |cx| forwarding.as_mut().poll(cx));
                // Fails only if the stream has closed, which the next poll detects.
                in_flight.interims().send(cx, |interim| drop(respond.send_informational(interim)));
                polled
            });

            match response_future.await {
                Ok(Ok(response)) => response,
                // Dropping the stream resets it with CANCEL if it is still open.
                Ok(Err(NoResponseError)) => return Ok(()),
                Err(interrupt) => return interrupt.finish(|code| respond.send_reset(code)),
            }
        }
        Err(denial) => {
            side.audit().throttle_denial(&side.spec().pod_uid).await;
            Message::from(*denial)
        }
    };

    head.version = http::Version::HTTP_2;

    if let Some(length) = body.size_hint().exact().filter(|length| *length > 0 && matches!(body, ResponseBody::Text(_)))
    {
        head.headers.insert(header::CONTENT_LENGTH, length.into());
    }

    // These responses have no body, even if the upstream has not ended its stream yet.
    let end_of_stream = is_head || is_bodiless(head.status) || body.is_end_stream();
    let is_grpc = ErrorFormat::from_headers(&head.headers) == ErrorFormat::Grpc;
    let mut stream = respond.send_response(Response::from_parts(head, ()), end_of_stream)?;

    // A client that has been denied may not hold its stream for as long as an allowed one.
    let limits = side.limits();
    let is_error = matches!(body, ResponseBody::Text(_));
    let stall_timeout = if is_error { limits.request_head.head_timeout } else { limits.response_timeout };

    let sent = if end_of_stream {
        drop(body);
        Ok(())
    } else {
        send_body(body, is_grpc, &mut stream, watcher, stall_timeout).await
    };

    let sent = match sent {
        Ok(()) if watcher.call.is_uploading() => finish_upload(&mut stream, watcher).await,
        sent => sent,
    };
    sent.or_else(|interrupt| interrupt.finish(|code| stream.send_reset(code)))
}

/// Continues the upload after its response, unless the stream ends first.
async fn finish_upload(
    stream: &mut SendStream<Bytes>,
    watcher: &mut StreamWatcher<'_>,
) -> Result<(), InterruptedError> {
    let call = watcher.call;
    poll_fn(|cx| watcher.poll_unless_interrupted(stream.poll_reset(cx), cx, |cx| call.poll_upload(cx))).await
}

/// Reads and authorizes an MCP message, unless the stream ends first.
async fn resume(
    side: &impl ProxySide,
    deferred: DeferredRequest<request::Parts>,
    respond: &mut SendResponse<Bytes>,
    watcher: &mut StreamWatcher<'_>,
) -> Result<mcp::Resumed<HyperRequest>, InterruptedError> {
    if deferred.expects_continue {
        send_continue(respond)?;
    }

    let mut resuming = pin!(mcp::resume(side, deferred, watcher.call));
    let resumed =
        poll_fn(|cx| watcher.poll_unless_interrupted(respond.poll_reset(cx), cx, |cx| resuming.as_mut().poll(cx)));
    resumed.await?.map_err(|NoResponseError| InterruptedError::Aborted)
}

fn send_continue(respond: &mut SendResponse<Bytes>) -> Result<(), h2::Error> {
    let mut response = Response::new(());
    *response.status_mut() = StatusCode::CONTINUE;
    respond.send_informational(response)
}

/// Sends a response body, propagating the client's flow control to the upstream as backpressure.
async fn send_body(
    mut body: ResponseBody,
    is_grpc: bool,
    stream: &mut SendStream<Bytes>,
    watcher: &mut StreamWatcher<'_>,
    stall_timeout: Duration,
) -> Result<(), InterruptedError> {
    loop {
        let frame = poll_fn(|cx| {
            watcher.poll_unless_interrupted(stream.poll_reset(cx), cx, |cx| Pin::new(&mut body).poll_frame(cx))
        })
        .await?;

        let frame = match frame {
            None => return Ok(stream.send_data(Bytes::new(), true)?),
            Some(Ok(frame)) => frame,
            // No reset code maps to UNAVAILABLE, which is what a client reports when it loses a server itself.
            Some(Err(error)) if is_grpc && error.is_upstream_lost() => {
                return Ok(stream.send_trailers(unavailable_trailers())?);
            }
            Some(Err(error)) => {
                stream.send_reset(error.code());
                return Ok(());
            }
        };

        match frame.into_data() {
            Ok(data) => {
                let is_last = body.is_end_stream();
                send_chunk(stream, data, is_last, watcher, stall_timeout).await?;
                if is_last {
                    return Ok(());
                }
            }
            Err(frame) => {
                if let Ok(trailers) = frame.into_trailers() {
                    return Ok(stream.send_trailers(trailers)?);
                }
            }
        }
    }
}

/// Sends one body chunk, aborting if the client grants no capacity within `stall_timeout`.
async fn send_chunk(
    stream: &mut SendStream<Bytes>,
    mut data: Bytes,
    is_last: bool,
    watcher: &mut StreamWatcher<'_>,
    stall_timeout: Duration,
) -> Result<(), InterruptedError> {
    if data.is_empty() {
        // An empty chunk needs no capacity, and only matters if it ends the stream.
        return if is_last { Ok(stream.send_data(data, true)?) } else { Ok(()) };
    }

    while !data.is_empty() {
        stream.reserve_capacity(data.len().min(MAX_CHUNK_LEN));
        let capacity = poll_fn(|cx| watcher.poll_unless_interrupted(Poll::Pending, cx, |cx| stream.poll_capacity(cx)));
        let Ok(capacity) = timeout(stall_timeout, capacity).await else {
            watcher.call.in_flight.abort(Reason::IdleTimeout);
            return Err(InterruptedError::Aborted);
        };

        // `None` means the stream can no longer send.
        let capacity = capacity?.ok_or(InterruptedError::Aborted)??;
        let chunk = data.split_to(capacity.min(data.len()));
        stream.send_data(chunk, is_last && data.is_empty())?;
    }

    Ok(())
}

impl StreamWatcher<'_> {
    /// Records whether a reset was caused by a client protocol error.
    ///
    /// Must be called before the exchange is dropped, which writes its audit record.
    fn record_protocol_error(&self) {
        if self.body_drain.is_some_and(StreamDrain::is_protocol_error) {
            self.call.in_flight.abort(Reason::Malformed);
        }
    }

    /// Polls `poll_inner`, and any upload that accompanies the response, unless the stream has been aborted or reset.
    fn poll_unless_interrupted<T>(
        &mut self,
        reset: Poll<Result<ErrorCode, h2::Error>>,
        cx: &mut Context<'_>,
        poll_inner: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<Result<T, InterruptedError>> {
        self.call.abort_waker.register(cx.waker());
        if self.call.in_flight.is_aborted() {
            return Poll::Ready(Err(InterruptedError::Aborted));
        }
        if reset.is_ready() {
            self.record_protocol_error();
        }

        match reset {
            Poll::Ready(Ok(code)) => Poll::Ready(Err(InterruptedError::Reset(code.into()))),
            Poll::Ready(Err(error)) => Poll::Ready(Err(InterruptedError::Reset(error))),
            Poll::Pending => {
                let polled = poll_inner(cx);
                let _ = self.call.poll_upload(cx);
                polled.map(Ok)
            }
        }
    }
}

impl InterruptedError {
    /// Resets an aborted stream explicitly. Dropping it is not enough, because the in-flight request body also holds a
    /// reference.
    fn finish(self, reset: impl FnOnce(ErrorCode)) -> Result<(), h2::Error> {
        match self {
            Self::Reset(error) => Err(error),
            Self::Aborted => {
                reset(ErrorCode::CANCEL);
                Ok(())
            }
        }
    }
}

impl From<h2::Error> for InterruptedError {
    fn from(error: h2::Error) -> Self {
        Self::Reset(error)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    #[tokio::test]
    async fn aborts_stream_on_stalled_window() {
        let (server_io, client_io) = tokio::io::duplex(64 * 1024);
        let (mut client, connection) =
            h2::client::Builder::new().initial_window_size(0).handshake::<_, Bytes>(client_io).await.unwrap();
        tokio::spawn(async move { drop(connection.await) });
        let request = Request::get("http://a/").body(()).unwrap();
        let (_response, _) = client.send_request(request, true).unwrap();
        let mut server = h2::server::handshake(server_io).await.unwrap();
        let (_, mut respond) = server.accept().await.unwrap().unwrap();
        tokio::spawn(async move { while server.accept().await.is_some() {} });
        let mut stream = respond.send_response(Response::new(()), false).unwrap();
        let call = CallState::default();
        let mut watcher = StreamWatcher { call: &call, body_drain: None };
        let body = ResponseBody::Text(Full::new(Bytes::from_static(b"never taken")));
        let interrupt = send_body(body, false, &mut stream, &mut watcher, Duration::from_millis(50)).await;
        assert!(matches!(interrupt, Err(InterruptedError::Aborted)));
    }
}
