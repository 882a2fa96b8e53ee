//! One exchange as a stream of HTTP/2: the request goes out, and its answer is waited for.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::poll_immediate;
use h2::SendStream;
use h2::client::SendRequest;
use http::{HeaderMap, Request, Response, StatusCode};
use hyper::body::Body;

use crate::conn::body::{UpstreamBody, H2ResponseBody, RequestBody, UploadTask};
use crate::limits::memory;
use crate::protocol::framing::OpenedStreams;

/// Is told of interim answers, in the order in which they come.
pub trait InterimHandler: Fn(StatusCode, &HeaderMap) + Clone + Send + Sync + 'static {}

impl<F: Fn(StatusCode, &HeaderMap) + Clone + Send + Sync + 'static> InterimHandler for F {}

/// Why there is no answer.
pub(super) enum Http2SendError {
    /// The connection takes no more requests, and has not seen this one.
    Unsent(Box<Request<RequestBody>>),
    /// The stream or its connection ended.
    Failed(h2::Error),
    /// The other side says that it speaks another protocol from here on.
    UnexpectedUpgrade,
}

/// Sends a request and waits for the head of its answer; `hear` is told of interim ones. Dropping it resets the stream.
pub(super) async fn send_request(
    sender: SendRequest<Bytes>,
    streams: OpenedStreams,
    request: Request<RequestBody>,
    on_interim: &impl InterimHandler,
) -> Result<Response<UpstreamBody>, Http2SendError> {
    let Ok(mut sender) = sender.ready().await else { return Err(Http2SendError::Unsent(Box::new(request))) };
    let (mut head, body) = request.into_parts();
    head.extensions.clear();
    let end_stream = body.is_end_stream();
    let sent = sender.send_request(Request::from_parts(head, ()), end_stream);
    let (mut response, stream) = sent.map_err(Http2SendError::Failed)?;
    drop(sender);
    let upload = if end_stream { UploadTask::done() } else { start_upload(body, stream).await };
    let response = poll_fn(|cx| {
        while let Poll::Ready(Some(Ok(interim))) = response.poll_informational(cx) {
            if interim.status() == StatusCode::SWITCHING_PROTOCOLS {
                return Poll::Ready(Err(Http2SendError::UnexpectedUpgrade));
            }
            on_interim(interim.status(), interim.headers());
        }
        Pin::new(&mut response).poll(cx).map_err(Http2SendError::Failed)
    });
    let (head, stream) = response.await?.into_parts();
    let body = H2ResponseBody::new(stream, &head.headers, upload, streams);
    Ok(Response::from_parts(head, UpstreamBody::Http2(body)))
}

/// Sends a body while the answer is waited for, which may come before the body's end. Most bodies are sent at once.
async fn start_upload(body: RequestBody, stream: SendStream<Bytes>) -> UploadTask {
    let mut sending = Box::pin(send_body(body, stream));
    match poll_immediate(sending.as_mut()).await {
        Some(()) => UploadTask::done(),
        None => UploadTask::running(tokio::task::spawn_local(memory::with_current_account(sending))),
    }
}

async fn send_body(body: RequestBody, mut stream: SendStream<Bytes>) {
    let mut body = pin!(body);
    // An error means that the stream has ended: the answer tells why.
    while let Ok(true) = send_next_frame(body.as_mut(), &mut stream).await {}
}

/// Sends the next piece of the body. Returns whether there is more to come.
async fn send_next_frame(mut body: Pin<&mut RequestBody>, stream: &mut SendStream<Bytes>) -> Result<bool, h2::Error> {
    // Nothing is read before there is room for it.
    stream.reserve_capacity(1);
    let frame = poll_fn(|cx| {
        ready!(poll_send_capacity(stream, cx))?;
        body.as_mut().poll_frame(cx).map(Ok::<_, h2::Error>)
    });
    let frame = match frame.await? {
        Some(Ok(frame)) => frame,
        Some(Err(error)) => {
            stream.send_reset(error.code());
            return Ok(false);
        }
        None => {
            stream.send_data(Bytes::new(), true)?;
            return Ok(false);
        }
    };
    match frame.into_data() {
        Ok(data) => {
            let is_last = body.is_end_stream();
            stream.send_data(data, is_last)?;
            Ok(!is_last)
        }
        Err(frame) => {
            stream.reserve_capacity(0);
            stream.send_trailers(frame.into_trailers().unwrap_or_default())?;
            Ok(false)
        }
    }
}

/// Ready when the other side takes more of the body, or has reset the stream.
fn poll_send_capacity(stream: &mut SendStream<Bytes>, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
    if let Poll::Ready(reset) = stream.poll_reset(cx) {
        return Poll::Ready(Err(reset.map_or_else(|error| error, h2::Error::from)));
    }
    while stream.capacity() == 0 {
        match ready!(stream.poll_capacity(cx)) {
            Some(capacity) => drop(capacity?),
            None => return Poll::Ready(Err(h2::Reason::STREAM_CLOSED.into())),
        }
    }
    Poll::Ready(Ok(()))
}
