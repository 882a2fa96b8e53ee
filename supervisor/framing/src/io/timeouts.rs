//! Timeouts for incomplete heads and half-closed clients.
//!
//! A client may half-close after its request and wait for the response, as `nc -N` and `socat` do. Until something is
//! written to it, that is indistinguishable from a disconnect. EOF is therefore hidden from hyper until all responses
//! are sent or output stalls. In the latter case hyper aborts the request, so the app learns that the client is gone.

use std::io;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

use super::{RejectReason, Role, ValidatedIo};

/// How long a response may stall after the client has half-closed.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

impl<S: AsyncRead + AsyncWrite + Unpin> ValidatedIo<S> {
    /// Returns whether an EOF at this point could be a half-close by a client awaiting its response.
    pub(super) fn may_be_half_close(&self) -> bool {
        let requests = self.exchange.request_validator();
        let request_complete = requests.between_messages() && !requests.is_held() && self.read_buf.is_empty();
        self.role == Role::Server && request_complete && self.exchange.outstanding() > 0
    }

    /// Withholds such an EOF from the reader until nothing has been written for [`HALF_CLOSE_TIMEOUT`].
    pub(super) fn poll_half_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.read_waker = Some(cx.waker().clone());
        self.half_close_timer.start(HALF_CLOSE_TIMEOUT);

        while self.half_close_timer.poll(cx).is_ready() {
            if !self.write_blocked {
                return Poll::Ready(Ok(()));
            }
            // Blocked writes mean that the client is still connected but reading slowly.
            self.half_close_timer.stop();
            self.half_close_timer.start(HALF_CLOSE_TIMEOUT);
        }

        Poll::Pending
    }

    /// Enforces the head timeout while a partial request head is buffered. A server may take its time, as ClickHouse
    /// does to report progress.
    pub(super) fn poll_head_timeout(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.role == Role::Client || !self.inbound().has_partial_head(self.read_buf.len()) {
            self.head_timer.stop();
            return Poll::Pending;
        }

        self.head_timer.start(self.limits.head_timeout);
        ready!(self.head_timer.poll(cx));

        self.exchange.reject_requests(RejectReason::HeadTimeout);

        let buffered = std::mem::take(&mut self.read_buf);
        self.record_rejection(RejectReason::HeadTimeout, &buffered);
        self.read_buf = buffered;
        self.poll_terminal(cx).unwrap_or(Poll::Pending)
    }
}
