//! Sends one request on an HTTP/2 stream and awaits its response.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use h2::SendStream;
use h2::client::SendRequest;
use http::{HeaderMap, Request, Response, StatusCode};
use hyper::body::Body;
use nova_framing::OpenedStreams;
use tokio::time::timeout;

use crate::cause::log_cause;
use crate::conn::body::{H2ResponseBody, RequestBody, Upload, UpstreamBody};

/// Number of body frames that are queued without waiting for send capacity, which h2 assigns only once it has written
/// the head. A unary call, which is one message and possibly an empty last frame, then needs one write.
const EAGER_FRAMES: usize = 2;
/// How long the rest of a body waits for the GOAWAY that excludes its stream, which takes one round trip.
const FINAL_GOAWAY_TIMEOUT: Duration = Duration::from_secs(2);

/// A callback that receives interim (1xx) responses in order.
pub trait InterimHandler: Fn(StatusCode, &HeaderMap) + Clone + Send + Sync + 'static {}

impl<F: Fn(StatusCode, &HeaderMap) + Clone + Send + Sync + 'static> InterimHandler for F {}

/// An error from sending an HTTP/2 request.
pub(super) enum Http2SendError {
    /// The connection accepts no more requests. This one was not sent.
    Unsent,
    /// The stream or its connection failed.
    Failed(h2::Error),
    /// The upstream sent a 101, which HTTP/2 does not allow.
    UnexpectedUpgrade,
}

/// The sending half of a stream. Dropping it cancels whatever h2 has not written yet.
///
/// h2 itself resets only a stream that is open. Once the response is complete and the request's end is queued, it would
/// keep the request until the server opens its window, however long after the exchange that is.
struct RequestStream {
    stream: SendStream<Bytes>,
    streams: OpenedStreams,
}

/// A request body that is being sent.
enum Http2Upload {
    /// Passes the frames to h2, and then returns the stream.
    Queuing(LocalBoxFuture<'static, RequestStream>),
    Queued(RequestStream),
}

impl RequestStream {
    fn new(stream: SendStream<Bytes>, streams: &OpenedStreams) -> Self {
        streams.watch_upload(stream.stream_id().as_u32());
        Self { stream, streams: streams.clone() }
    }

    fn id(&self) -> u32 {
        self.stream.stream_id().as_u32()
    }

    /// Waits until h2 has written the head, and until the server has had time to refuse a head that followed its GOAWAY.
    ///
    /// A graceful shutdown ends with the answer to a PING, which h2 writes before any queued head. Such a request can
    /// be retried only while little of its body has been read.
    async fn until_opened(&mut self) -> Result<(), h2::Error> {
        poll_fn(|cx| poll_send_capacity(&mut self.stream, cx)).await?;
        if self.streams.follows_goaway(self.id()) {
            // The next frame finds the reset. Without one, the server has accepted the stream after all.
            let _ = Box::pin(timeout(FINAL_GOAWAY_TIMEOUT, poll_fn(|cx| self.stream.poll_reset(cx)))).await;
        }

        Ok(())
    }
}

impl Drop for RequestStream {
    fn drop(&mut self) {
        let id = self.id();
        if self.streams.is_upload_unsent(id) {
            self.stream.send_reset(h2::Reason::CANCEL);
        }

        self.streams.forget_upload(id);
    }
}

impl Http2Upload {
    fn new(body: RequestBody, mut request: RequestStream) -> Self {
        Self::Queuing(Box::pin(async move {
            // An error means that the stream has closed. The response reports the cause.
            let _ = send_frames(body, &mut request).await;
            request
        }))
    }

    fn queue_frames(&mut self, cx: &mut Context<'_>) {
        if let Self::Queuing(queuing) = self
            && let Poll::Ready(request) = queuing.as_mut().poll(cx)
        {
            *self = Self::Queued(request);
        }
    }
}

impl Upload for Http2Upload {
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        self.queue_frames(cx);
        let Self::Queued(request) = self else { return Poll::Pending };

        match request.streams.poll_upload_sent(request.id(), cx) {
            Poll::Pending => request.stream.poll_reset(cx).map(|_| false),
            sent @ Poll::Ready(_) => sent,
        }
    }
}

/// Sends a request and waits for the response head, passing interim responses to `on_interim`. Dropping the future
/// resets the stream. Also returns the request, unless all of it has been written.
pub(super) async fn send_request(
    sender: SendRequest<Bytes>,
    streams: OpenedStreams,
    request: Box<Request<RequestBody>>,
    on_interim: &impl InterimHandler,
) -> Result<(Response<UpstreamBody>, Option<Box<dyn Upload>>), Http2SendError> {
    let ready = sender.ready().await.inspect_err(|error| log_cause!(error, "upstream HTTP/2 connection has closed"));
    let Ok(mut sender) = ready else { return Err(Http2SendError::Unsent) };
    let (mut response, sending) = {
        let (mut head, body) = request.into_parts();
        head.extensions.clear();
        let end_stream = body.is_end_stream();
        let sent = sender.send_request(Request::from_parts(head, ()), end_stream);
        let (response, stream) = sent.map_err(Http2SendError::Failed)?;
        (response, (!end_stream).then(|| (body, RequestStream::new(stream, &streams))))
    };

    drop(sender);

    // The body is sent concurrently, since the response may arrive before it ends.
    let mut upload = sending.map(|(body, stream)| Http2Upload::new(body, stream));

    let response = poll_fn(|cx| {
        if let Some(upload) = &mut upload {
            upload.queue_frames(cx);
        }

        while let Poll::Ready(Some(Ok(interim))) = response.poll_informational(cx) {
            if interim.status() == StatusCode::SWITCHING_PROTOCOLS {
                return Poll::Ready(Err(Http2SendError::UnexpectedUpgrade));
            }
            on_interim(interim.status(), interim.headers());
        }
        Pin::new(&mut response).poll(cx).map_err(Http2SendError::Failed)
    });

    let (head, stream) = response.await?.into_parts();
    let upload = upload.filter(|_| streams.is_upload_unsent(stream.stream_id().as_u32()));

    let body = UpstreamBody::Http2(H2ResponseBody::new(stream, &head.headers, streams));
    Ok((Response::from_parts(head, body), upload.map(|upload| Box::new(upload) as _)))
}

async fn send_frames(body: RequestBody, request: &mut RequestStream) -> Result<(), h2::Error> {
    let mut body = pin!(body);
    for _ in 0..EAGER_FRAMES {
        if !send_next_frame(body.as_mut(), &mut request.stream, false).await? {
            return Ok(());
        }
    }

    request.until_opened().await?;
    while send_next_frame(body.as_mut(), &mut request.stream, true).await? {}
    Ok(())
}

/// Sends the next body frame. Returns whether more may follow.
async fn send_next_frame(
    mut body: Pin<&mut RequestBody>,
    stream: &mut SendStream<Bytes>,
    needs_capacity: bool,
) -> Result<bool, h2::Error> {
    let frame = poll_fn(|cx| {
        if let Poll::Ready(reset) = stream.poll_reset(cx) {
            return Poll::Ready(Err(reset.map_or_else(|error| error, h2::Error::from)));
        }

        // Apply backpressure: read from the body only when there is send capacity.
        if needs_capacity {
            ready!(poll_send_capacity(stream, cx))?;
        }

        body.as_mut().poll_frame(cx).map(Ok::<_, h2::Error>)
    });

    let frame = match frame.await? {
        Some(Ok(frame)) => frame,
        Some(Err(error)) => {
            log_cause!(&error, "request body failed");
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

fn poll_send_capacity(stream: &mut SendStream<Bytes>, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        match ready!(stream.poll_capacity(cx)) {
            Some(capacity) => drop(capacity?),
            None => return Poll::Ready(Err(h2::Reason::STREAM_CLOSED.into())),
        }
    }

    Poll::Ready(Ok(()))
}
