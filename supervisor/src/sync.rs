//! Locking and wakeup helpers.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker, ready};

/// Locks `mutex` even if it is poisoned, so that one panic does not disable every other user of the lock.
///
/// Every critical section must leave the value consistent, even if it panics.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Wraps `future` so that it is polled only after its own wakeups, and not after every wakeup of its task.
///
/// This is for rare events that are awaited next to I/O. Polling a `watch` channel locks a list that all threads share,
/// whereas the wrapper reads one flag, however many channels and timers `future` waits for.
pub(crate) fn poll_on_wake<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(future);
    let mut filter = WakeFilter::default();
    poll_fn(move |cx| filter.poll(cx, |cx| future.as_mut().poll(cx)))
}

/// The state behind [`poll_on_wake`], for poll functions.
#[derive(Default)]
pub(crate) struct WakeFilter(Option<Arc<WakeFlag>>);

impl WakeFilter {
    /// Calls `poll`, unless its previous call returned `Pending` and it has not been woken since.
    pub(crate) fn poll<T>(&mut self, cx: &Context<'_>, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        self.0.take_if(|flag| !flag.task.will_wake(cx.waker()));
        let new_flag = || Arc::new(WakeFlag { is_set: AtomicBool::new(true), task: cx.waker().clone() });
        let flag = self.0.get_or_insert_with(new_flag);
        // The load spares most calls an atomic write. A wakeup that it misses polls the task again.
        if !flag.is_set.load(Ordering::Acquire) || !flag.is_set.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }

        let output = ready!(poll(&mut Context::from_waker(&Arc::clone(flag).into())));
        flag.is_set.store(true, Ordering::Relaxed);
        Poll::Ready(output)
    }
}

struct WakeFlag {
    is_set: AtomicBool,
    task: Waker,
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::time::Duration;

    use futures_util::{FutureExt, poll};
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn skips_unrelated_wakeups() {
        // Connections run in spawned tasks. `will_wake` may not recognize clones of the waker of `block_on`.
        let task = tokio::spawn(async {
            let (tx, mut rx) = oneshot::channel();
            let polls = AtomicUsize::new(0);
            let mut future = poll_on_wake(poll_fn(|cx| {
                polls.fetch_add(1, Ordering::Relaxed);
                rx.poll_unpin(cx)
            }));

            for _ in 0..10 {
                assert!(poll!(&mut future).is_pending());
            }

            tx.send(7).unwrap();
            (future.await, polls.load(Ordering::Relaxed))
        });
        assert_eq!(task.await.unwrap(), (Ok(7), 2));
    }

    #[tokio::test(start_paused = true)]
    async fn wakes_the_latest_task() {
        let mut future = poll_on_wake(tokio::time::sleep(Duration::from_secs(1)));
        assert!(poll!(&mut future).is_pending());
        tokio::time::timeout(Duration::from_secs(60), tokio::spawn(future)).await.unwrap().unwrap();
    }
}
