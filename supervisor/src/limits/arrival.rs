//! Connections of an endpoint between accept and the task that serves them.
//!
//! Connections that are accepted faster than they are served would queue where no limit counts them, and ahead of
//! everybody else's tasks. So only a few of an endpoint's connections are on their way at a time. The others wait in
//! the kernel's queue of the socket that they came to.

use std::sync::Arc;
use std::time::Duration;

use nova_daemon::bucket::TokenBucket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Connections of an endpoint that may be on their way at a time, on all threads together: enough that no thread waits for
/// the acceptor, and few enough that another endpoint's task has its turn after a moment.
const MAX_PENDING_ACCEPTS: usize = 4;

/// How the connections of one endpoint arrive.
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
    /// Counts one more connection against `rate` a second (0: no rate) and says how long it must wait for its turn.
    /// `None`: longer than `longest`.
    pub(crate) fn charge_rate(&self, rate: u64, max_wait: Duration) -> Option<Duration> {
        if rate == 0 { Some(Duration::ZERO) } else { self.rate.acquire_within(1, rate, max_wait) }
    }

    /// Takes back the count of a connection.
    pub(crate) fn refund_rate(&self, rate: u64) {
        if rate != 0 {
            self.rate.release(1, rate);
        }
    }

    /// Waits until one more connection may be on its way.
    pub(crate) async fn acquire(&self) -> AcceptPermit {
        // The semaphore is never closed, so a place always comes.
        AcceptPermit(Arc::clone(&self.pending).acquire_owned().await.ok())
    }
}

/// The place of a connection that was accepted and whose task has not begun yet.
#[must_use]
pub struct AcceptPermit(#[allow(dead_code, reason = "held for its Drop")] Option<OwnedSemaphorePermit>);

impl AcceptPermit {
    /// Runs the task of the connection, and gives the place back as soon as the task waits for something.
    pub async fn run(self, task: impl Future<Output = ()>) {
        let mut task = std::pin::pin!(task);
        let first_poll = futures_util::poll!(task.as_mut());
        drop(self);
        if first_poll.is_pending() {
            task.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn releases_permit_after_first_poll() {
        let limiter = AcceptLimiter::default();
        let mut permits = Vec::new();
        while let Some(permit) = limiter.acquire().now_or_never() {
            permits.push(permit);
        }
        assert_eq!(permits.len(), MAX_PENDING_ACCEPTS);
        let task = permits.remove(0).run(std::future::pending());
        assert!(limiter.acquire().now_or_never().is_none(), "nothing of it ran yet");
        let mut task = std::pin::pin!(task);
        assert!(task.as_mut().now_or_never().is_none());
        assert!(limiter.acquire().now_or_never().is_some(), "it waits for something");
    }
}
