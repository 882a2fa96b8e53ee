//! How long a peer is waited for: for the rest of a head, and behind the end of its side.
//!
//! A caller may end its side behind its request and wait for the answer, as `nc -N` and `socat` do. One that goes away looks the same
//! until something is written to it. So the reader does not get that end before all is answered, unless nothing is written for a moment:
//! hyper then gives up the request, and the app learns that nobody waits for it.

use std::io;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

use super::{GatedIo, Refusal, Role};

/// How long an answer may pause behind the end of its caller's side.
const SILENCE: Duration = Duration::from_secs(1);

impl<S: AsyncRead + AsyncWrite + Unpin> GatedIo<S> {
    /// Whether an end that is read now is that of a client which may wait for its answer.
    pub(super) fn may_be_waited_for(&self) -> bool {
        let requests = self.exchange.request_gate();
        let has_asked = requests.between_messages() && !requests.is_held() && self.held.is_empty();
        self.role == Role::Server && has_asked && self.exchange.unanswered() > 0
    }

    /// Keeps the end of such a client from the reader, until nothing was written to it for too long.
    pub(super) fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.reader = Some(cx.waker().clone());
        self.silence.start(SILENCE);
        while self.silence.poll(cx).is_ready() {
            if !self.is_stuck {
                return Poll::Ready(Ok(()));
            }
            // It takes its answer more slowly than that comes, so it is there.
            self.silence.stop();
            self.silence.start(SILENCE);
        }
        Poll::Pending
    }

    /// Runs the clock of a partial head.
    pub(super) fn poll_head_time(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.inbound().head_begun(self.held.len()) {
            self.head_time.stop();
            return Poll::Pending;
        }
        self.head_time.start(self.limits.head_time);
        ready!(self.head_time.poll(cx));
        match self.role {
            Role::Server => self.exchange.refuse_requests(Refusal::HeadTimeout),
            Role::Client => self.exchange.refuse_answers(Refusal::HeadTimeout),
        }
        let held = std::mem::take(&mut self.held);
        self.note_refusal(Refusal::HeadTimeout, &held);
        self.held = held;
        self.end(cx).unwrap_or(Poll::Pending)
    }
}
