//! Interim answers (1xx) on their way to a caller, which gets them while the final one is still to come.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Context;

use futures_util::task::AtomicWaker;
use http::Response;

/// Most bytes of header fields in the interim answers of one exchange. Further answers are left out: nothing depends on
/// them, and they would wait in memory for a caller that reads nothing.
const MAX_HEADER_BYTES: usize = 16 * 1024;
/// Most interim answers of one exchange. Callers may give up on more: the gates do as well.
const MAX_RESPONSES: usize = 16;

/// The interim answers of the current exchange. hyper requires that they can be reached from another thread.
#[derive(Clone, Default)]
pub struct InterimResponses(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    waker: AtomicWaker,
}

#[derive(Default)]
struct Queue {
    responses: VecDeque<Response<()>>,
    /// Bytes of all answers since the exchange began.
    bytes: usize,
    count: usize,
}

impl InterimResponses {
    /// Forgets the interim answers of the exchange before.
    pub fn reset(&self) {
        *self.lock() = Queue::default();
    }

    /// Adds an answer that has come from the other side.
    pub fn push(&self, response: Response<()>) {
        let bytes: usize = response.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        {
            let mut queue = self.lock();
            if queue.bytes + bytes > MAX_HEADER_BYTES || queue.count == MAX_RESPONSES {
                return;
            }
            queue.bytes += bytes;
            queue.count += 1;
            queue.responses.push_back(response);
        }
        self.0.waker.wake();
    }

    /// Gives the answers that are there to `tell`, and wakes the task of `cx` when another one comes.
    pub fn send(&self, cx: &Context<'_>, mut send: impl FnMut(Response<()>)) {
        self.0.waker.register(cx.waker());
        loop {
            // The lock is not held while `tell` runs.
            let Some(response) = self.lock().responses.pop_front() else { return };
            send(response);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
