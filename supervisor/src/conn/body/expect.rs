//! Request bodies that the caller holds back until it is asked for them (`Expect: 100-continue`). The other side is
//! asked whether it wants the body. A refusal without a 100 spares it. Silence only delays it, for servers that know no
//! 100. After any other answer it is sent too: the server may still read it, and wait for it before it goes on.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::task::AtomicWaker;

use super::BodyError;
use crate::protocol::framing::deadline::LazyTimer;

/// How long the other side may keep silent before it gets the body all the same (RFC 9110, section 10.1.1 leaves the time open).
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

const WAITING: u8 = 0;
const RELEASED: u8 = 1;
const REJECTED: u8 = 2;
const RESPONDED: u8 = 3;
const ABANDONED: u8 = 4;

/// Lets a held body go. Shared with the reader of the answer, which hyper wants to be able to send to other threads.
#[derive(Clone, Default)]
pub struct ContinueSignal(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: AtomicU8,
    waker: AtomicWaker,
}

impl ContinueSignal {
    /// The other side asks for the body.
    pub fn release(&self) {
        self.transition(WAITING, RELEASED);
    }

    /// The other side has answered. A body that it has not asked for by then is not sent when it `refuses`.
    pub(super) fn on_final_response(&self, is_rejection: bool) {
        self.transition(WAITING, if is_rejection { REJECTED } else { RESPONDED });
    }

    /// The answer is over, and with it the exchange.
    pub(super) fn abandon(&self) {
        self.transition(REJECTED, ABANDONED);
        self.transition(RESPONDED, ABANDONED);
    }

    fn transition(&self, from: u8, to: u8) {
        if self.0.state.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire).is_ok() {
            self.0.waker.wake();
        }
    }
}

/// The body's side of a [`GoAhead`].
pub(super) struct ContinueWaiter {
    signal: ContinueSignal,
    timer: LazyTimer,
}

impl ContinueWaiter {
    pub(super) fn new(signal: ContinueSignal) -> Self {
        Self { signal, timer: LazyTimer::default() }
    }

    /// Ready when the body may be sent, or must not be any more. To be polled until its first piece has come.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.signal.0.waker.register(cx.waker());
        match self.signal.0.state.load(Ordering::Acquire) {
            WAITING => {
                self.timer.start(CONTINUE_TIMEOUT);
                ready!(self.timer.poll(cx));
                self.signal.release();
                Poll::Ready(Ok(()))
            }
            RELEASED | RESPONDED => Poll::Ready(Ok(())),
            REJECTED => Poll::Pending,
            _ => Poll::Ready(Err(BodyError::client_aborted(None))),
        }
    }
}
