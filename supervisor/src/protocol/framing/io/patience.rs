//! How long a peer is waited for: for the rest of a head, and behind the end of its side.
//!
//! A caller may end its side behind its request and wait for the answer, as `nc -N` and `socat` do. One that goes away looks the same
//! until something is written to it. So the reader does not get that end before all is answered, unless nothing is written for a moment:
//! hyper then gives up the request, and the app learns that nobody waits for it.

use std::io;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

use super::{GatedIo, RejectReason, Role};

/// How long an answer may pause behind the end of its caller's side.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

impl<S: AsyncRead + AsyncWrite + Unpin> GatedIo<S> {
    /// Whether an end that is read now is that of a client which may wait for its answer.
    pub(super) fn may_be_half_close(&self) -> bool {
        let requests = self.exchange.request_gate();
        let request_complete = requests.between_messages() && !requests.is_held() && self.read_buf.is_empty();
        self.role == Role::Server && request_complete && self.exchange.outstanding() > 0
    }

    /// Keeps the end of such a client from the reader, until nothing was written to it for too long.
    pub(super) fn poll_half_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.read_waker = Some(cx.waker().clone());
        self.half_close_timer.start(HALF_CLOSE_TIMEOUT);
        while self.half_close_timer.poll(cx).is_ready() {
            if !self.write_blocked {
                return Poll::Ready(Ok(()));
            }
            // It takes its answer more slowly than that comes, so it is there.
            self.half_close_timer.stop();
            self.half_close_timer.start(HALF_CLOSE_TIMEOUT);
        }
        Poll::Pending
    }

    /// Runs the clock of a partial head.
    pub(super) fn poll_head_timeout(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.inbound().has_partial_head(self.read_buf.len()) {
            self.head_timer.stop();
            return Poll::Pending;
        }
        self.head_timer.start(self.limits.head_timeout);
        ready!(self.head_timer.poll(cx));
        match self.role {
            Role::Server => self.exchange.reject_requests(RejectReason::HeadTimeout),
            Role::Client => self.exchange.reject_responses(RejectReason::HeadTimeout),
        }
        let buffered = std::mem::take(&mut self.read_buf);
        self.record_rejection(RejectReason::HeadTimeout, &buffered);
        self.read_buf = buffered;
        self.poll_terminal(cx).unwrap_or(Poll::Pending)
    }
}
