//! Response bodies as received from an upstream.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use h2::RecvStream;
use http::HeaderMap;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use nova_framing::OpenedStreams;
use tokio::task::JoinHandle;
use tracing::Instrument;

use super::{BodyError, DirectUpload, Upload, content_length};
use crate::conn::direct::DirectBody;
use crate::limits::memory;

/// An upstream response body, over either HTTP version.
pub(crate) enum UpstreamBody {
    Http1(Incoming),
    /// With the request, if that is still being sent.
    Direct(DirectBody, Option<DirectUpload>),
    Http2(H2ResponseBody),
}

/// The receiving half of an HTTP/2 stream that we opened. Flow control capacity is released as data is forwarded.
pub(crate) struct H2ResponseBody {
    stream: RecvStream,
    data_done: bool,
    is_complete: bool,
    /// Bytes remaining of the `content-length`, which h2 enforces.
    remaining: Option<u64>,
    /// The unsent rest of the request, until it is taken or moves to `upload_task`.
    upload: Option<LocalBoxFuture<'static, ()>>,
    /// Aborted on drop.
    upload_task: Option<JoinHandle<()>>,
    /// Tracks whether the peer sent `END_STREAM`, which h2 forgets if a reset follows.
    streams: OpenedStreams,
}

impl H2ResponseBody {
    pub(crate) fn new(
        stream: RecvStream,
        headers: &HeaderMap,
        upload: Option<LocalBoxFuture<'static, ()>>,
        streams: OpenedStreams,
    ) -> Self {
        let remaining = content_length(headers);
        Self { stream, data_done: false, is_complete: false, remaining, upload, upload_task: None, streams }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if !self.data_done {
            match ready!(self.stream.poll_data(cx)) {
                Some(Ok(data)) => {
                    // Fails only if the stream has closed, when its window no longer matters.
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

    /// Handles a stream error. A server may reset the stream after a complete response to stop the upload (RFC 9113,
    /// section 8.1), so the response is complete if `END_STREAM` was received. Otherwise it is truncated, regardless of
    /// the error code.
    fn on_stream_error(&mut self, error: h2::Error) -> Option<Result<Frame<Bytes>, BodyError>> {
        self.is_complete = self.streams.has_ended(self.stream.stream_id().as_u32());
        (!self.is_complete).then(|| Err(BodyError::UpstreamHttp2(error)))
    }
}

impl Drop for H2ResponseBody {
    fn drop(&mut self) {
        if let Some(task) = &self.upload_task {
            task.abort();
        }
        self.streams.forget(self.stream.stream_id().as_u32());
    }
}

impl UpstreamBody {
    /// Takes the unsent rest of the request, which the caller must continue.
    pub(super) fn take_upload(&mut self) -> Option<Upload> {
        match self {
            Self::Http1(_) => None,
            Self::Direct(_, upload) => upload.take().map(Upload::Http1),
            Self::Http2(body) => body.upload.take().map(Upload::Http2),
        }
    }

    /// Cancels the unsent rest of an HTTP/2 request, as dropping this body would.
    pub(super) fn cancel_upload(&mut self) {
        let Self::Http2(body) = self else { return };
        body.upload = None;

        if let Some(task) = body.upload_task.take() {
            task.abort();
        }
    }

    /// Moves the unsent rest of an HTTP/2 request to a task, so that it continues while the response is not polled.
    pub(crate) fn spawn_upload(&mut self) {
        let Self::Http2(body) = self else { return };
        let Some(upload) = body.upload.take() else { return };

        let task = tokio::task::spawn_local(memory::with_current_account(upload.in_current_span()));
        body.upload_task = Some(task);
    }
}

impl Body for UpstreamBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(|error| BodyError::UpstreamHttp1(error.into())),
            Self::Direct(body, _) => body.poll_frame(cx).map_err(|error| BodyError::UpstreamHttp1(error.into())),
            Self::Http2(body) => body.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_end_stream(),
            Self::Direct(body, _) => body.is_end_stream(),
            Self::Http2(body) => body.is_complete || body.stream.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http1(body) => body.size_hint(),
            Self::Direct(body, _) => body.size_hint(),
            Self::Http2(body) => body.remaining.map_or_else(SizeHint::default, SizeHint::with_exact),
        }
    }
}
