//! The body of an answer as the other side sends it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::task::JoinHandle;

use super::{BodyError, content_length};
use crate::protocol::framing::OpenedStreams;

/// How long the body of a request may go on when its answer is over: a server that reads none of it would keep it for ever.
const UPLOAD_LINGER_TIMEOUT: Duration = Duration::from_secs(10);

/// The body of an answer, in either version of HTTP.
pub enum UpstreamBody {
    /// From hyper, of HTTP/1.
    Http1(Incoming),
    /// A stream of HTTP/2.
    Http2(H2ResponseBody),
}

/// The receiving half of a stream that we opened. Its window opens as its bytes go on.
pub struct H2ResponseBody {
    stream: RecvStream,
    data_done: bool,
    is_complete: bool,
    /// Bytes of the announced length that are still to come; h2 holds the other side to it.
    remaining: Option<u64>,
    upload: UploadTask,
    /// Knows whether the other side has sent the end of the stream, which h2 forgets when a reset follows.
    streams: OpenedStreams,
}

/// The task that sends the body of the request. It stops with the exchange, or a while later if the answer was whole:
/// some servers answer first and read on.
pub struct UploadTask(Option<JoinHandle<()>>);

impl UploadTask {
    /// An upload that still goes on.
    #[must_use]
    pub fn running(task: JoinHandle<()>) -> Self {
        Self(Some(task))
    }

    /// An upload that is over.
    #[must_use]
    pub fn done() -> Self {
        Self(None)
    }

    /// Lets the upload go on for `REST_TIME`.
    fn linger(mut self) {
        let Some(task) = self.0.take().filter(|task| !task.is_finished()) else { return };
        tokio::task::spawn_local(async move {
            tokio::time::sleep(UPLOAD_LINGER_TIMEOUT).await;
            task.abort();
        });
    }
}

impl Drop for UploadTask {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}

impl H2ResponseBody {
    /// The body of an answer with these headers.
    #[must_use]
    pub fn new(stream: RecvStream, headers: &HeaderMap, upload: UploadTask, streams: OpenedStreams) -> Self {
        Self { stream, data_done: false, is_complete: false, remaining: content_length(headers), upload, streams }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if !self.data_done {
            match ready!(self.stream.poll_data(cx)) {
                Some(Ok(data)) => {
                    // Fails only on a stream that is over, which has no window any more.
                    let _ = self.stream.flow_control().release_capacity(data.len());
                    self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(data.len() as u64));
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Some(Err(error)) => return Poll::Ready(self.on_stream_error(error)),
                None => self.data_done = true,
            }
        }
        let frame = match ready!(self.stream.poll_trailers(cx)) {
            Ok(trailers) => trailers.map(|trailers| Ok(Frame::trailers(trailers))),
            Err(error) => self.on_stream_error(error),
        };
        self.is_complete |= frame.is_none();
        Poll::Ready(frame)
    }

    /// What a reset means for the answer. A server that wants no more of the request resets the stream behind its
    /// answer: if the end of the stream has come, the answer is whole. Else it is not, whatever code the reset has.
    fn on_stream_error(&mut self, error: h2::Error) -> Option<Result<Frame<Bytes>, BodyError>> {
        self.is_complete = self.streams.has_ended(self.stream.stream_id().as_u32());
        (!self.is_complete).then(|| Err(BodyError::UpstreamHttp2(error)))
    }
}

impl Drop for H2ResponseBody {
    fn drop(&mut self) {
        let upload = std::mem::replace(&mut self.upload, UploadTask::done());
        if self.is_complete || self.stream.is_end_stream() {
            upload.linger();
        }
        self.streams.forget(self.stream.stream_id().as_u32());
    }
}

impl Body for UpstreamBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(BodyError::UpstreamHttp1),
            Self::Http2(body) => body.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_end_stream(),
            Self::Http2(body) => body.is_complete || body.stream.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http1(body) => body.size_hint(),
            Self::Http2(body) => body.remaining.map_or_else(SizeHint::default, SizeHint::with_exact),
        }
    }
}
