//! Queue of interim (1xx) responses to relay to the client ahead of the final response.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Context;

use futures_util::task::AtomicWaker;
use http::Response;

/// Maximum total header size of the interim responses in one exchange. Responses beyond it are dropped: they are
/// advisory, and would accumulate in memory if the client is not reading.
const MAX_HEADER_BYTES: usize = 16 * 1024;
/// Maximum number of interim responses in one exchange. Clients may fail on more.
const MAX_RESPONSES: usize = 16;

/// The interim responses of the current exchange. Thread-safe because hyper requires its callback to be `Send + Sync`.
#[derive(Clone, Default)]
pub struct InterimResponses(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    /// Whether anything has ever been queued. Lets most connections skip the lock.
    is_used: AtomicBool,
    waker: AtomicWaker,
}

#[derive(Default)]
struct Queue {
    responses: VecDeque<Response<()>>,
    /// Total header bytes queued since the exchange began.
    bytes: usize,
    count: usize,
}

impl InterimResponses {
    /// Resets the queue and its limits for a new exchange.
    pub fn reset(&self) {
        if self.0.is_used.load(Ordering::Acquire) {
            *self.lock() = Queue::default();
        }
    }

    /// Queues a response received from the upstream.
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

        self.0.is_used.store(true, Ordering::Release);
        self.0.waker.wake();
    }

    /// Passes each queued response to `send`, and registers the task to be woken when another arrives.
    pub fn send(&self, cx: &Context<'_>, mut send: impl FnMut(Response<()>)) {
        self.0.waker.register(cx.waker());
        while let Some(response) = self.pop() {
            send(response);
        }
    }

    /// Takes the oldest queued response.
    pub(crate) fn pop(&self) -> Option<Response<()>> {
        if self.0.is_used.load(Ordering::Acquire) { self.lock().responses.pop_front() } else { None }
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
