//! `Expect: 100-continue` handling. The expectation is forwarded upstream, and the request body is held back until one
//! of these happens:
//!
//! - A 100 response arrives: the body is sent.
//! - The upstream rejects the request without a 100: the body is never sent.
//! - Any other final response arrives: the body is sent, because the server may still wait for it.
//! - The wait times out: the body is sent, for servers that do not implement 100.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use nova_framing::deadline::LazyTimer;

/// How long to wait for a 100 response before sending the body anyway. RFC 9110, section 10.1.1 leaves this time
/// unspecified.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

const WAITING: u8 = 0;
const RELEASED: u8 = 1;
const REJECTED: u8 = 2;

/// A signal that releases a held request body. It is `Send` because hyper requires that of the response callback that
/// shares it.
#[derive(Clone, Default)]
pub(crate) struct ContinueSignal(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: AtomicU8,
    waker: AtomicWaker,
}

impl ContinueSignal {
    /// Releases the body after a 100 response.
    pub(crate) fn release(&self) {
        self.transition(WAITING, RELEASED);
    }

    /// Records a final response, and returns whether the body was still held. After a rejection, it is then never sent.
    pub(super) fn on_final_response(&self, is_rejection: bool) -> bool {
        self.transition(WAITING, if is_rejection { REJECTED } else { RELEASED })
    }

    fn transition(&self, from: u8, to: u8) -> bool {
        let has_changed = self.0.state.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire).is_ok();
        if has_changed {
            self.0.waker.wake();
        }
        has_changed
    }
}

/// The receiving side of a [`ContinueSignal`].
pub(super) struct ContinueWaiter {
    signal: ContinueSignal,
    timer: LazyTimer,
}

impl ContinueWaiter {
    pub(super) fn new(signal: ContinueSignal) -> Self {
        Self { signal, timer: LazyTimer::default() }
    }

    /// Resolves when the body may be sent. Poll this until the first chunk has arrived.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.signal.0.waker.register(cx.waker());
        match self.signal.0.state.load(Ordering::Acquire) {
            WAITING => {
                self.timer.start(CONTINUE_TIMEOUT);
                ready!(self.timer.poll(cx));
                self.signal.release();
                Poll::Ready(())
            }
            RELEASED => Poll::Ready(()),
            _ => Poll::Pending,
        }
    }
}
