//! Callers of apps whose queue is full. They stand in line, and only the first one tries again: each try may be a question to the broker,
//! which answers for all apps of the node.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use nova_proto::broker::BrokerError;
use nova_proto::ids::PodUid;
use nova_proto::uds::SocketFile;
use tokio::time::{Instant, sleep_until, timeout};

/// Shortest and longest pause between two tries while the queue of an app is full: its next `accept` makes room.
const RETRY_DELAY_BOUNDS: (Duration, Duration) = (Duration::from_millis(2), Duration::from_secs(1));

/// The lines, one for each app that somebody calls now.
#[derive(Debug, Default)]
pub(super) struct BacklogQueues(Mutex<HashMap<(PodUid, SocketFile), Weak<WaitQueue>>>);

/// Whoever holds the lock is the first one.
type WaitQueue = tokio::sync::Mutex<Option<BacklogBackoff>>;

/// What the first one knows of an app whose queue is full, and leaves to the next one.
#[derive(Debug)]
struct BacklogBackoff {
    full_since: Instant,
    next_attempt: Instant,
}

impl BacklogQueues {
    /// Opens a connection to an app. While its queue is full, that is tried again for as long as `patience` lasts.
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
                    // Whoever gave up has left word of a queue that was full then.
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

async fn wait_and_retry<T, F: Future<Output = Result<T, BrokerError>>>(queue: &WaitQueue, open: impl Fn() -> F) -> Result<T, BrokerError> {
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

/// How long to rest when the queue has been full for so long: an app that never accepts must not keep the broker busy.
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
        (PodUid::new(pod).expect("a uid"), SocketFile::new("app.sock").expect("a name"))
    }

    #[tokio::test(start_paused = true)]
    async fn only_first_waiter_retries_full_backlog() {
        let (queues, (pod, file), attempts) = (BacklogQueues::default(), app("stuck"), Cell::new(0));
        let open = || async {
            attempts.set(attempts.get() + 1);
            Err::<(), _>(BrokerError::Overloaded)
        };
        // All at once, and then one after another for a minute.
        let calls = (0..900_u64).map(|call| {
            let (queues, pod, file, open) = (&queues, &pod, &file, &open);
            async move {
                sleep(Duration::from_millis(call.saturating_sub(300) * 100)).await;
                queues.connect(pod, file, TIMEOUT, open).await
            }
        });
        assert!(join_all(calls).await.into_iter().all(|call| call == Err(BrokerError::Overloaded)));
        assert!(attempts.get() < 120, "about one a second: {}", attempts.get());
        assert!(queues.connect(&pod, &file, Duration::ZERO, || async { Ok(()) }).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn drains_waiters_without_blocking_others() {
        let (queues, (pod, file), start) = (BacklogQueues::default(), app("busy"), Instant::now());
        let accepts_at = start + Duration::from_secs(4);
        let open = || async { if Instant::now() < accepts_at { Err(BrokerError::Overloaded) } else { Ok(()) } };
        let waiters = join_all((0..300).map(|_| queues.connect(&pod, &file, TIMEOUT, open)));
        let other = async {
            sleep(Duration::from_secs(1)).await;
            let (pod, file) = app("other");
            queues.connect(&pod, &file, TIMEOUT, || async { Ok(()) }).await.expect("nobody is before it");
            start.elapsed()
        };
        let (results, other) = tokio::join!(waiters, other);
        assert!(results.into_iter().all(|call| call.is_ok()));
        assert!(other < Duration::from_secs(2) && start.elapsed() < Duration::from_secs(6), "{:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn resets_backoff_after_success() {
        let (queues, (pod, file)) = (BacklogQueues::default(), app("busy"));
        // Somebody calls it all the time, so that its line stays.
        let _queue = queues.queue(&pod, &file);
        let stuck = queues.connect(&pod, &file, TIMEOUT, || async { Err::<(), _>(BrokerError::Overloaded) });
        assert_eq!(stuck.await, Err(BrokerError::Overloaded));
        queues.connect(&pod, &file, TIMEOUT, || async { Ok(()) }).await.expect("there is room");
        let start = Instant::now();
        let accepts_at = start + Duration::from_millis(10);
        let open = || async { if Instant::now() < accepts_at { Err(BrokerError::Overloaded) } else { Ok(()) } };
        queues.connect(&pod, &file, TIMEOUT, open).await.expect("there is room again");
        assert!(start.elapsed() < Duration::from_millis(100), "{:?}", start.elapsed());
    }

    #[test]
    fn backs_off_while_backlog_is_full() {
        let (mut waited, mut attempts) = (Duration::ZERO, 0);
        while waited < TIMEOUT {
            assert!(retry_delay(waited) <= waited.max(RETRY_DELAY_BOUNDS.0), "room is found soon after it is there");
            waited += retry_delay(waited);
            attempts += 1;
        }
        assert!(attempts < 30, "{attempts}");
    }
}
