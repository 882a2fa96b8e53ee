//! Backpressure between `accept` and the task that serves a connection.
//!
//! Connections accepted faster than they are served would pile up in the run queue, uncounted by any limit and ahead of
//! other endpoints' tasks. Only a few of an endpoint's connections may therefore be pending at once. The rest stay in
//! the kernel's listen backlog.

use std::sync::Arc;
use std::time::Duration;

use nova_daemon::token_bucket::TokenBucket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum accepted but not yet polled connections per endpoint, across all threads.
///
/// Large enough that no thread waits for the acceptor, and small enough that other endpoints' tasks run promptly.
const MAX_PENDING_ACCEPTS: usize = 4;

/// Limits the rate and concurrency at which one endpoint accepts connections.
pub(crate) struct AcceptLimiter {
    rate: TokenBucket,
    pending: Arc<Semaphore>,
}

impl Default for AcceptLimiter {
    fn default() -> Self {
        Self { rate: TokenBucket::default(), pending: Arc::new(Semaphore::new(MAX_PENDING_ACCEPTS)) }
    }
}

impl AcceptLimiter {
    /// Charges one connection against `rate` per second (0 for unlimited) and returns how long it must wait.
    ///
    /// Returns `None` if that would exceed `max_wait`.
    pub(crate) fn charge_rate(&self, rate: u64, max_wait: Duration) -> Option<Duration> {
        if rate == 0 { Some(Duration::ZERO) } else { self.rate.acquire_within(1, rate, max_wait) }
    }

    pub(crate) fn refund_rate(&self, rate: u64) {
        if rate != 0 {
            self.rate.release(1, rate);
        }
    }

    /// Waits until another connection may be accepted.
    pub(crate) async fn acquire(&self) -> AcceptPermit {
        // The semaphore is never closed, so this cannot fail.
        AcceptPermit(Arc::clone(&self.pending).acquire_owned().await.ok())
    }
}

/// A permit held from `accept` until the connection's task is first polled.
#[must_use]
pub struct AcceptPermit(#[allow(dead_code, reason = "held for its Drop")] Option<OwnedSemaphorePermit>);

impl AcceptPermit {
    /// Runs the connection's task, releasing the permit after the first poll.
    pub fn run(self, task: impl Future<Output = ()>) -> impl Future<Output = ()> {
        // An `async fn` would reserve space for the task twice.
        let mut permit = Some(self);
        let mut task = Box::pin(task);
        std::future::poll_fn(move |cx| {
            let _permit = permit.take();
            task.as_mut().poll(cx)
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn releases_permit_after_first_poll() {
        let limiter = AcceptLimiter::default();
        let mut permits: Vec<_> = std::iter::from_fn(|| limiter.acquire().now_or_never()).collect();
        assert_eq!(permits.len(), MAX_PENDING_ACCEPTS);

        let task = permits.remove(0).run(std::future::pending());
        assert!(limiter.acquire().now_or_never().is_none(), "the task has not been polled yet");

        let mut task = std::pin::pin!(task);
        assert!(task.as_mut().now_or_never().is_none());
        assert!(limiter.acquire().now_or_never().is_some(), "the first poll releases the permit");
    }
}
