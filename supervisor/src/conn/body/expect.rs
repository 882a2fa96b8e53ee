//! Request bodies that the caller holds back until it is asked for them (`Expect: 100-continue`). The other side is
//! asked whether it wants the body. A refusal without a 100 spares it. Silence only delays it, for servers that know no
//! 100. After any other answer it is sent too: the server may still read it, and wait for it before it goes on.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::task::AtomicWaker;

use super::BodyError;
use crate::protocol::framing::deadline::Deadline;

/// How long the other side may keep silent before it gets the body all the same (RFC 9110, section 10.1.1 leaves the time open).
const SILENCE: Duration = Duration::from_secs(1);

const WAITS: u8 = 0;
const GOES: u8 = 1;
const REFUSED: u8 = 2;
const OVERTAKEN: u8 = 3;
const GIVEN_UP: u8 = 4;

/// Lets a held body go. Shared with the reader of the answer, which hyper wants to be able to send to other threads.
#[derive(Clone, Default)]
pub struct GoAhead(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: AtomicU8,
    body: AtomicWaker,
}

impl GoAhead {
    /// The other side asks for the body.
    pub fn go(&self) {
        self.change(WAITS, GOES);
    }

    /// The other side has answered. A body that it has not asked for by then is not sent when it `refuses`.
    pub(super) fn answered(&self, refuses: bool) {
        self.change(WAITS, if refuses { REFUSED } else { OVERTAKEN });
    }

    /// The answer is over, and with it the exchange.
    pub(super) fn give_up(&self) {
        self.change(REFUSED, GIVEN_UP);
        self.change(OVERTAKEN, GIVEN_UP);
    }

    fn change(&self, from: u8, to: u8) {
        if self.0.state.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire).is_ok() {
            self.0.body.wake();
        }
    }
}

/// The body's side of a [`GoAhead`].
pub(super) struct WaitForGoAhead {
    ahead: GoAhead,
    silence: Deadline,
}

impl WaitForGoAhead {
    pub(super) fn by(ahead: GoAhead) -> Self {
        Self { ahead, silence: Deadline::default() }
    }

    /// Ready when the body may be sent, or must not be any more. To be polled until its first piece has come.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.ahead.0.body.register(cx.waker());
        match self.ahead.0.state.load(Ordering::Acquire) {
            WAITS => {
                self.silence.start(SILENCE);
                ready!(self.silence.poll(cx));
                self.ahead.go();
                Poll::Ready(Ok(()))
            }
            GOES | OVERTAKEN => Poll::Ready(Ok(())),
            REFUSED => Poll::Pending,
            _ => Poll::Ready(Err(BodyError::gone(None))),
        }
    }
}
