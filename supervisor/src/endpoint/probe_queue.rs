//! Bounds the connections to an endpoint's probe port.
//!
//! Other clients can have the node's address. A new connection displaces the one that has waited longest, so they
//! cannot keep the kubelet out by holding connections open.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

/// Maximum connections that have yet to send a request, or to start their probe.
const MAX_WAITING: usize = 256;
/// Maximum probes that run at once. The kubelet runs at most two per container.
const MAX_RUNNING: usize = 64;

pub(crate) struct ProbeQueue {
    /// Oldest first. Dropping a sender displaces its connection.
    waiting: Mutex<VecDeque<oneshot::Sender<()>>>,
    running: Semaphore,
}

impl ProbeQueue {
    pub(super) fn new() -> Self {
        Self { waiting: Mutex::default(), running: Semaphore::new(MAX_RUNNING) }
    }

    /// Waits for `request`, and then for the turn to run it. Returns `None` if newer connections displace this one.
    pub(crate) async fn wait<T>(&self, request: impl Future<Output = T>) -> Option<(T, SemaphorePermit<'_>)> {
        let displaced = self.join();
        let turn = async {
            let request = request.await;
            Some((request, self.running.acquire().await.ok()?))
        };

        tokio::select! {
            biased;
            turn = turn => turn,
            _ = displaced => None,
        }
    }

    fn join(&self) -> oneshot::Receiver<()> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.retain(|sender| !sender.is_closed());
        if waiting.len() == MAX_WAITING {
            waiting.pop_front();
        }

        let (sender, receiver) = oneshot::channel();
        waiting.push_back(sender);
        receiver
    }
}
