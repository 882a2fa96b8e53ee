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

use crate::conn::body::{AnswerBody, Received, RequestBody, Upload};
use crate::limits::memory;
use crate::protocol::framing::OpenedStreams;

/// Is told of interim answers, in the order in which they come.
pub trait Hear: Fn(StatusCode, &HeaderMap) + Clone + Send + Sync + 'static {}

impl<F: Fn(StatusCode, &HeaderMap) + Clone + Send + Sync + 'static> Hear for F {}

/// Why there is no answer.
pub(super) enum Unanswered {
    /// The connection takes no more requests, and has not seen this one.
    Unsent(Box<Request<RequestBody>>),
    /// The stream or its connection ended.
    Failed(h2::Error),
    /// The other side says that it speaks another protocol from here on.
    Switches,
}

/// Sends a request and waits for the head of its answer; `hear` is told of interim ones. Dropping it resets the stream.
pub(super) async fn ask(
    sender: SendRequest<Bytes>,
    streams: OpenedStreams,
    request: Request<RequestBody>,
    hear: &impl Hear,
) -> Result<Response<AnswerBody>, Unanswered> {
    let Ok(mut sender) = sender.ready().await else { return Err(Unanswered::Unsent(Box::new(request))) };
    let (mut head, body) = request.into_parts();
    head.extensions.clear();
    let is_whole = body.is_end_stream();
    let sent = sender.send_request(Request::from_parts(head, ()), is_whole);
    let (mut answer, stream) = sent.map_err(Unanswered::Failed)?;
    drop(sender);
    let upload = if is_whole { Upload::done() } else { upload(body, stream).await };
    let answer = poll_fn(|cx| {
        while let Poll::Ready(Some(Ok(interim))) = answer.poll_informational(cx) {
            if interim.status() == StatusCode::SWITCHING_PROTOCOLS {
                return Poll::Ready(Err(Unanswered::Switches));
            }
            hear(interim.status(), interim.headers());
        }
        Pin::new(&mut answer).poll(cx).map_err(Unanswered::Failed)
    });
    let (head, stream) = answer.await?.into_parts();
    let body = Received::new(stream, &head.headers, upload, streams);
    Ok(Response::from_parts(head, AnswerBody::Http2(body)))
}

/// Sends a body while the answer is waited for, which may come before the body's end. Most bodies are sent at once.
async fn upload(body: RequestBody, stream: SendStream<Bytes>) -> Upload {
    let mut carrying = Box::pin(carry(body, stream));
    match poll_immediate(carrying.as_mut()).await {
        Some(()) => Upload::done(),
        None => Upload::running(tokio::task::spawn_local(memory::charged_together(carrying))),
    }
}

async fn carry(body: RequestBody, mut stream: SendStream<Bytes>) {
    let mut body = pin!(body);
    // An error means that the stream has ended: the answer tells why.
    while let Ok(true) = carry_next(body.as_mut(), &mut stream).await {}
}

/// Sends the next piece of the body. Returns whether there is more to come.
async fn carry_next(mut body: Pin<&mut RequestBody>, stream: &mut SendStream<Bytes>) -> Result<bool, h2::Error> {
    // Nothing is read before there is room for it.
    stream.reserve_capacity(1);
    let frame = poll_fn(|cx| {
        ready!(poll_room(stream, cx))?;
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
fn poll_room(stream: &mut SendStream<Bytes>, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
    if let Poll::Ready(reset) = stream.poll_reset(cx) {
        return Poll::Ready(Err(reset.map_or_else(|error| error, h2::Error::from)));
    }
    while stream.capacity() == 0 {
        match ready!(stream.poll_capacity(cx)) {
            Some(more) => drop(more?),
            None => return Poll::Ready(Err(h2::Reason::STREAM_CLOSED.into())),
        }
    }
    Poll::Ready(Ok(()))
}
