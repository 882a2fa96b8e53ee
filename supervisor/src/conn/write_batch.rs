//! Groups the small writes of a thread's connections.
//!
//! A write wakes its reader, which often preempts the writer and evicts its code and data from the CPU's caches. When
//! writes follow each other, one wakeup serves many. A batch waits only for tasks that were already runnable, never for
//! a timer or a peer.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Weak;
use std::task::{Context, Poll, Waker};

use crate::limits::memory;

thread_local! {
    /// `None` unless [`run`] is waiting for entries.
    static BATCH: RefCell<Option<Batch>> = const { RefCell::new(None) };
}

/// A connection with output for the batch to write. Both methods must do nothing if its own task has done so meanwhile.
pub(super) trait DeferredFlush {
    /// Writes the output without blocking, and leaves any rest to the connection's task.
    fn flush(&self);
    /// Leaves all output to the connection's task.
    fn cancel(&self);
}

struct Batch {
    entries: Vec<Entry>,
    flusher: Waker,
}

/// A connection in a batch. If the write of another one panics, the drop keeps this one from waiting forever.
struct Entry(Weak<dyn DeferredFlush>);

/// Flushes the current thread's batches. Must be a task of its own, and never returns.
pub(crate) async fn run() {
    // A batch can have more writes than Tokio's budget for one poll.
    tokio::task::unconstrained(poll_fn(poll_batch)).await;
}

/// Flushes `connection` after the thread's runnable tasks, unless it has been dropped by then. Returns `false` if the
/// thread does not batch writes.
pub(super) fn try_push(connection: Weak<dyn DeferredFlush>) -> bool {
    BATCH.with_borrow_mut(|batch| {
        let Some(batch) = batch else { return false };
        if batch.entries.is_empty() {
            batch.flusher.wake_by_ref();
        }

        if batch.entries.len() == batch.entries.capacity() {
            memory::uncharged(|| batch.entries.reserve(1));
        }
        batch.entries.push(Entry(connection));
        true
    })
}

fn poll_batch(cx: &mut Context<'_>) -> Poll<()> {
    let mut batch = BATCH.take().unwrap_or_else(|| Batch { entries: Vec::new(), flusher: cx.waker().clone() });
    for entry in batch.entries.drain(..) {
        if let Some(connection) = entry.0.upgrade() {
            connection.flush();
        }
    }

    BATCH.set(Some(batch));
    Poll::Pending
}

impl Drop for Entry {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(connection) = self.0.upgrade()
        {
            connection.cancel();
        }
    }
}
