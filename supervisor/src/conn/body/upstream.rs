//! Response bodies as received from an upstream.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use nova_audit::{DetailCode, Reason};
use nova_framing::{MessageLimits, OpenedStreams};

use super::{BodyError, content_length};
use crate::conn::direct::DirectBody;

/// The upstream connection of an exchange. Dropping it without returning it to the pool closes it.
pub(crate) trait ReturnToPool: 'static {
    /// Returns the reason why a response was interrupted, either malformed data or a connection failure, and a detail
    /// code if there is one.
    fn failure_reason(&self) -> (Reason, Option<DetailCode>);
    /// Returns the limits for responses on this connection.
    fn limits(&self) -> &MessageLimits;

    /// Returns the connection to the pool after a successful exchange.
    fn return_to_pool(self: Box<Self>);
}

/// An upstream response body, over either HTTP version.
pub(crate) enum UpstreamBody {
    Http1(Incoming),
    Direct(DirectBody),
    Http2(H2ResponseBody),
}

/// The receiving half of an HTTP/2 stream that we opened. Flow control capacity is released as data is forwarded.
pub(crate) struct H2ResponseBody {
    stream: RecvStream,
    data_done: bool,
    is_complete: bool,
    /// Bytes remaining of the `content-length`, which h2 enforces.
    remaining: Option<u64>,
    /// Tracks whether the peer sent `END_STREAM`, which h2 forgets if a reset follows.
    streams: OpenedStreams,
}

impl H2ResponseBody {
    pub(crate) fn new(stream: RecvStream, headers: &HeaderMap, streams: OpenedStreams) -> Self {
        let remaining = content_length(headers);
        Self { stream, data_done: false, is_complete: false, remaining, streams }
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
        self.streams.forget(self.stream.stream_id().as_u32());
    }
}

impl Body for UpstreamBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(|error| BodyError::UpstreamHttp1(error.into())),
            Self::Direct(body) => body.poll_frame(cx).map_err(|error| BodyError::UpstreamHttp1(error.into())),
            Self::Http2(body) => body.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_end_stream(),
            Self::Direct(body) => body.is_end_stream(),
            Self::Http2(body) => body.is_complete || body.stream.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http1(body) => body.size_hint(),
            Self::Direct(body) => body.size_hint(),
            Self::Http2(body) => body.remaining.map_or_else(SizeHint::default, SizeHint::with_exact),
        }
    }
}
