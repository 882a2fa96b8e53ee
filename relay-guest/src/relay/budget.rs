//! Limits the relay's concurrent connections. Connections over the limit wait.
//!
//! Each direction has a reserved share, so that egress cannot starve ingress or vice versa.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Connections reserved for each direction, capped at a quarter of the total.
const RESERVED: usize = 64;
/// Time in which the listeners can accept their backlogs, between two waits for all permits.
const BACKLOG_DELAY: Duration = Duration::from_millis(10);

/// A connection limit shared by both directions.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionBudget {
    total: Arc<Semaphore>,
    outbound: Arc<Semaphore>,
    inbound: Arc<Semaphore>,
    max: u32,
    max_per_direction: usize,
    /// Has one receiver for each [`FlushGuard`].
    unflushed: watch::Sender<()>,
}

/// Marks a connection that may still have data of the app for the host. Shutdown waits until it is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct FlushGuard {
    _receiver: watch::Receiver<()>,
}

/// A permit for one connection, released on drop.
#[derive(Debug)]
#[must_use]
pub(crate) struct ConnectionPermit {
    _total: Option<OwnedSemaphorePermit>,
    _direction: Option<OwnedSemaphorePermit>,
}

impl ConnectionBudget {
    pub(crate) fn new(max: usize) -> Self {
        let max_per_direction = max - RESERVED.min(max / 4);
        Self {
            total: Arc::new(Semaphore::new(max)),
            outbound: Arc::new(Semaphore::new(max_per_direction)),
            inbound: Arc::new(Semaphore::new(max_per_direction)),
            max: u32::try_from(max).unwrap_or(u32::MAX),
            max_per_direction,
            unflushed: watch::Sender::new(()),
        }
    }

    pub(crate) fn flush_guard(&self) -> FlushGuard {
        FlushGuard { _receiver: self.unflushed.subscribe() }
    }

    /// Waits until no [`FlushGuard`] exists.
    pub(crate) async fn flushed(&self) {
        self.unflushed.closed().await;
    }

    /// Waits until all connections have closed, including those that had to wait for a permit.
    pub(crate) async fn idle(&self) {
        loop {
            // The semaphore is fair, so new connections wait behind this request, and get their permits when it ends.
            drop(self.total.acquire_many(self.max).await);

            // A connection that waits for the total has the permit of its direction.
            if self.outbound.available_permits() + self.inbound.available_permits() == 2 * self.max_per_direction {
                return;
            }

            tokio::time::sleep(BACKLOG_DELAY).await;
        }
    }

    /// Acquires a permit for a connection from the app to the host.
    pub(crate) async fn outbound(&self) -> ConnectionPermit {
        self.acquire(&self.outbound).await
    }

    /// Acquires a permit for a connection from the host to the app.
    pub(crate) async fn inbound(&self) -> ConnectionPermit {
        self.acquire(&self.inbound).await
    }

    async fn acquire(&self, direction: &Arc<Semaphore>) -> ConnectionPermit {
        // The semaphores are never closed, so acquiring cannot fail.
        let direction = Arc::clone(direction).acquire_owned().await.ok();
        let total = Arc::clone(&self.total).acquire_owned().await.ok();
        ConnectionPermit { _total: total, _direction: direction }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use tokio::time::timeout;

    use super::*;

    #[test]
    fn reserves_share_for_each_direction() {
        let budget = ConnectionBudget::new(900);
        let outbound: Vec<ConnectionPermit> = std::iter::from_fn(|| budget.outbound().now_or_never()).collect();
        assert_eq!(outbound.len(), 836);
        let inbound: Vec<ConnectionPermit> = std::iter::from_fn(|| budget.inbound().now_or_never()).collect();
        assert_eq!(inbound.len(), 64);
        drop(outbound);
        assert!(budget.outbound().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_waits_for_queued_connection() {
        let budget = ConnectionBudget::new(1);
        let first = budget.outbound().await;
        let mut queued = pin!(budget.outbound());
        let mut idle = pin!(budget.idle());
        assert!(queued.as_mut().now_or_never().is_none() && idle.as_mut().now_or_never().is_none());

        drop(first);
        assert!(timeout(Duration::from_secs(1), idle.as_mut()).await.is_err());

        drop(queued.await);
        idle.await;
    }

    #[test]
    fn allows_limit_of_one() {
        let budget = ConnectionBudget::new(1);
        let permit = budget.inbound().now_or_never();
        assert!(permit.is_some() && budget.outbound().now_or_never().is_none());
    }
}
