//! Lingering close (RFC 9112, section 9.6): write the final response, shut down the write half, then discard
//! input.
//!
//! Closing with unread data would reset the connection, which can destroy the response in flight.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::deadline::LazyTimer;

/// Timeout for writing the final response and shutting down the write half.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const SHORT_DRAIN: DrainLimits = DrainLimits { time: Duration::from_secs(1), bytes: 8 * 1024 * 1024 };
/// The time is the default of nginx's `lingering_time`.
const LONG_DRAIN: DrainLimits = DrainLimits { time: Duration::from_secs(30), bytes: usize::MAX };

/// Limits for discarding the peer's remaining input.
#[derive(Debug, Clone, Copy)]
struct DrainLimits {
    time: Duration,
    bytes: usize,
}

#[derive(Debug)]
enum CloseState {
    WriteResponse(Bytes),
    Shutdown,
    Drain(usize),
    Done,
}

/// State of a lingering close.
#[derive(Debug)]
pub(crate) struct LingeringClose {
    state: CloseState,
    drain: Option<DrainLimits>,
    deadline: LazyTimer,
}

impl LingeringClose {
    /// Starts by writing `response`, which may be empty.
    pub(crate) fn with_response(response: Bytes) -> Self {
        Self { state: CloseState::WriteResponse(response), drain: Some(SHORT_DRAIN), ..Self::shutdown_only() }
    }

    /// Waits much longer for the peer to finish sending.
    pub(crate) fn after_allowed_upload() -> Self {
        Self { drain: Some(LONG_DRAIN), ..Self::shutdown_only() }
    }

    /// Only shuts down the write half. For use when there is no unread input.
    pub(crate) fn shutdown_only() -> Self {
        Self { state: CloseState::Shutdown, drain: None, deadline: LazyTimer::default() }
    }

    /// Drives the close. Fails with the stream's I/O error, or with `TimedOut` if the peer stops reading.
    pub(crate) fn poll<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        stream: &mut S,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let closed = self.poll_steps(stream, cx);
        if closed.is_pending() && matches!(self.state, CloseState::WriteResponse(_) | CloseState::Shutdown) {
            self.deadline.start(WRITE_TIMEOUT);
            ready!(self.deadline.poll(cx));
            self.state = CloseState::Done;
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }

        closed
    }

    fn poll_steps<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        stream: &mut S,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            match &mut self.state {
                CloseState::WriteResponse(response) if response.is_empty() => self.state = CloseState::Shutdown,
                CloseState::WriteResponse(response) => {
                    let written = ready!(Pin::new(&mut *stream).poll_write(cx, response))?;
                    if written == 0 {
                        return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                    }
                    response.advance(written);
                }
                CloseState::Shutdown => {
                    ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
                    self.deadline.stop();
                    self.state = CloseState::Done;

                    if let Some(DrainLimits { time, bytes }) = self.drain {
                        self.deadline.start(time);
                        self.state = CloseState::Drain(bytes);
                    }
                }
                CloseState::Drain(remaining) => {
                    ready!(poll_drain(stream, cx, remaining, &mut self.deadline));
                    self.state = CloseState::Done;
                }
                CloseState::Done => return Poll::Ready(Ok(())),
            }
        }
    }
}

/// Performs a lingering close of a stream whose last message is already written.
pub async fn lingering_close(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
    let mut closing = LingeringClose::with_response(Bytes::new());
    std::future::poll_fn(|cx| closing.poll(stream, cx)).await
}

fn poll_drain<S: AsyncRead + Unpin>(
    stream: &mut S,
    cx: &mut Context<'_>,
    remaining: &mut usize,
    deadline: &mut LazyTimer,
) -> Poll<()> {
    let mut scratch = [0; 4096];
    while *remaining > 0 && deadline.poll(cx).is_pending() {
        let mut buf = ReadBuf::new(&mut scratch);
        match ready!(Pin::new(&mut *stream).poll_read(cx, &mut buf)) {
            Ok(()) if !buf.filled().is_empty() => *remaining = remaining.saturating_sub(buf.filled().len()),
            _ => break,
        }
    }

    Poll::Ready(())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    async fn close(closing: &mut LingeringClose, stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
        std::future::poll_fn(|cx| closing.poll(stream, cx)).await
    }

    #[tokio::test(start_paused = true)]
    async fn times_out_blocked_final_response() {
        let (mut local, _remote) = tokio::io::duplex(4);
        let started_at = tokio::time::Instant::now();
        let mut closing = LingeringClose::with_response(Bytes::from_static(b"HTTP/1.1 400 Bad Request"));
        let closed = close(&mut closing, &mut local).await;
        assert_eq!(closed.expect_err("write should time out").kind(), io::ErrorKind::TimedOut);
        assert!(started_at.elapsed() >= WRITE_TIMEOUT);
        assert!(close(&mut closing, &mut local).await.is_ok(), "close should already be finished");
    }

    #[tokio::test(start_paused = true)]
    async fn times_out_blocked_shutdown() {
        for mut closing in [LingeringClose::with_response(Bytes::new()), LingeringClose::shutdown_only()] {
            let (local, _remote) = tokio::io::duplex(4);
            // FIN is a separate record on a framed stream, and this write leaves no room for it.
            let mut framed = nova_proto::framed::FramedStream::new(local);
            framed.write_all(b"full").await.unwrap();
            let started_at = tokio::time::Instant::now();
            let closed = close(&mut closing, &mut framed).await;
            assert_eq!(closed.expect_err("shutdown should time out").kind(), io::ErrorKind::TimedOut);
            assert!(started_at.elapsed() >= WRITE_TIMEOUT);
        }
    }
}
