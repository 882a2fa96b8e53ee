//! Queues dials to apps whose listen backlog is full.
//!
//! Only the first waiter retries, because each attempt may be a request to the broker, which serves every app on the
//! node.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use nova_proto::broker::BrokerError;
use nova_proto::ids::PodUid;
use nova_proto::uds::SocketFile;
use tokio::time::{Instant, sleep_until, timeout};

/// Minimum and maximum delay between retries. A full backlog clears as soon as the app calls `accept`.
const RETRY_DELAY_BOUNDS: (Duration, Duration) = (Duration::from_millis(2), Duration::from_secs(1));

/// One wait queue for each app that is currently being dialed.
#[derive(Debug, Default)]
pub(super) struct BacklogQueues(Mutex<HashMap<(PodUid, SocketFile), Weak<WaitQueue>>>);

/// A FIFO queue. The lock holder is the first waiter.
type WaitQueue = tokio::sync::Mutex<Option<BacklogBackoff>>;

/// Backoff state for an app with a full backlog, inherited by each successive first waiter.
#[derive(Debug)]
struct BacklogBackoff {
    full_since: Instant,
    next_attempt: Instant,
}

impl BacklogQueues {
    /// Connects to an app with `open`, retrying for up to `max_wait` while its backlog is full.
    pub(super) async fn connect<T, F: Future<Output = Result<T, BrokerError>>>(
        &self,
        pod: &PodUid,
        file: &SocketFile,
        max_wait: Duration,
        open: impl Fn() -> F,
    ) -> Result<T, BrokerError> {
        if max_wait.is_zero() {
            return open().await;
        }

        let queue = self.queue(pod, file);
        let is_queue_empty = queue.try_lock().is_ok();
        if is_queue_empty {
            match open().await {
                Err(BrokerError::Overloaded) => {}
                result => {
                    // Clear any backoff state left by a waiter that timed out.
                    if let Ok(mut backoff) = queue.try_lock() {
                        *backoff = None;
                    }
                    return result;
                }
            }
        }

        timeout(max_wait, wait_and_retry(&queue, open)).await.unwrap_or(Err(BrokerError::Overloaded))
    }

    fn queue(&self, pod: &PodUid, file: &SocketFile) -> Arc<WaitQueue> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let app = (pod.clone(), file.clone());
        if let Some(queue) = queues.get(&app).and_then(Weak::upgrade) {
            return queue;
        }

        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::default();
        queues.insert(app, Arc::downgrade(&queue));
        queue
    }
}

async fn wait_and_retry<T, F: Future<Output = Result<T, BrokerError>>>(
    queue: &WaitQueue,
    open: impl Fn() -> F,
) -> Result<T, BrokerError> {
    let mut backoff = queue.lock().await;
    loop {
        if let Some(backoff) = &*backoff {
            sleep_until(backoff.next_attempt).await;
        }
        match open().await {
            Err(BrokerError::Overloaded) => {
                let now = Instant::now();
                let full_since = backoff.as_ref().map_or(now, |backoff| backoff.full_since);
                *backoff = Some(BacklogBackoff { full_since, next_attempt: now + retry_delay(now - full_since) });
            }
            result => {
                *backoff = None;
                return result;
            }
        }
    }
}

/// Returns the retry delay. It grows with `full_for` so that an app that never accepts cannot keep the broker busy.
fn retry_delay(full_for: Duration) -> Duration {
    (full_for / 2).clamp(RETRY_DELAY_BOUNDS.0, RETRY_DELAY_BOUNDS.1)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(8);

    fn app(pod: &str) -> (PodUid, SocketFile) {
        (PodUid::new(pod).unwrap(), SocketFile::new("app.sock").unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn only_first_waiter_retries_full_backlog() {
        let queues = BacklogQueues::default();
        let (pod, file) = app("stuck");

        let attempts = Cell::new(0);
        let open = || async {
            attempts.set(attempts.get() + 1);
            Err::<(), _>(BrokerError::Overloaded)
        };

        // A burst, followed by a steady stream for one minute.
        let calls = (0..900_u64).map(|call| {
            let queues = &queues;
            let pod = &pod;

            let file = &file;
            let open = &open;
            async move {
                sleep(Duration::from_millis(call.saturating_sub(300) * 100)).await;
                queues.connect(pod, file, TIMEOUT, open).await
            }
        });
        assert!(join_all(calls).await.into_iter().all(|call| call == Err(BrokerError::Overloaded)));
        assert!(attempts.get() < 120, "expected about one attempt per second: {}", attempts.get());
        assert!(queues.connect(&pod, &file, Duration::ZERO, || async { Ok(()) }).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn drains_waiters_without_blocking_others() {
        let queues = BacklogQueues::default();
        let (pod, file) = app("busy");
        let start = Instant::now();
        let accepts_at = start + Duration::from_secs(4);
        let open = || async { if Instant::now() < accepts_at { Err(BrokerError::Overloaded) } else { Ok(()) } };
        let waiters = join_all((0..300).map(|_| queues.connect(&pod, &file, TIMEOUT, open)));

        let other = async {
            sleep(Duration::from_secs(1)).await;
            let (pod, file) = app("other");
            queues.connect(&pod, &file, TIMEOUT, || async { Ok(()) }).await.unwrap();
            start.elapsed()
        };

        let (results, other) = tokio::join!(waiters, other);
        assert!(results.into_iter().all(|call| call.is_ok()));
        assert!(other < Duration::from_secs(2) && start.elapsed() < Duration::from_secs(6), "{:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn resets_backoff_after_success() {
        let queues = BacklogQueues::default();
        let (pod, file) = app("busy");

        // Keep the queue alive, as continuous traffic would.
        let _queue = queues.queue(&pod, &file);
        let stuck = queues.connect(&pod, &file, TIMEOUT, || async { Err::<(), _>(BrokerError::Overloaded) });
        assert_eq!(stuck.await, Err(BrokerError::Overloaded));

        queues.connect(&pod, &file, TIMEOUT, || async { Ok(()) }).await.unwrap();
        let start = Instant::now();
        let accepts_at = start + Duration::from_millis(10);
        let open = || async { if Instant::now() < accepts_at { Err(BrokerError::Overloaded) } else { Ok(()) } };
        queues.connect(&pod, &file, TIMEOUT, open).await.unwrap();
        assert!(start.elapsed() < Duration::from_millis(100), "{:?}", start.elapsed());
    }

    #[test]
    fn backs_off_while_backlog_is_full() {
        let mut waited = Duration::ZERO;
        let mut attempts = 0;
        while waited < TIMEOUT {
            let delay = retry_delay(waited);
            assert!(delay <= waited.max(RETRY_DELAY_BOUNDS.0), "the delay should not exceed the time already waited");
            waited += delay;
            attempts += 1;
        }

        assert!(attempts < 30, "{attempts}");
    }
}
