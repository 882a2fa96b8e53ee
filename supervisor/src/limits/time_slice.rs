//! Limits how long the HTTP/2 connections of one endpoint hold their thread.
//!
//! Thousands of a connection's streams can become ready at once, and the work for each depends on its head. A
//! connection therefore stops after a time slice. It then queues behind the other busy connections of its endpoint, so
//! that together they delay other endpoints by one slice in each round of the event loop.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use nova_proto::ids::PodUid;
use tokio::sync::Mutex;

use super::memory::uncharged;

/// Long enough for dozens of ordinary requests, whose responses then share a write.
const SLICE: Duration = Duration::from_millis(1);

thread_local! {
    /// The busy connections of each pod. Tokio's mutex is FIFO.
    static QUEUES: RefCell<HashMap<PodUid, Weak<Mutex<()>>>> = RefCell::default();
}

/// The time for which one connection may keep working.
pub(crate) struct TimeSlice {
    ends_at: Cell<Instant>,
    /// Kept after the first wait, so that later ones allocate nothing.
    queue: OnceCell<Rc<Mutex<()>>>,
}

/// The future of [`TimeSlice::limit`].
pub(crate) struct Limited<'a, F> {
    slice: &'a TimeSlice,
    stream: F,
}

impl TimeSlice {
    pub(crate) fn new() -> Self {
        Self { ends_at: Cell::new(Instant::now() + SLICE), queue: OnceCell::new() }
    }

    /// Starts the slice. Call this whenever the connection's task is polled.
    pub(crate) fn restart(&self) {
        self.ends_at.set(Instant::now() + SLICE);
    }

    pub(crate) fn is_over(&self) -> bool {
        Instant::now() >= self.ends_at.get()
    }

    /// Wraps `stream` so that it runs only while the slice lasts.
    pub(crate) fn limit<F>(&self, stream: F) -> Limited<'_, F> {
        Limited { slice: self, stream }
    }

    /// Waits for the next slice of a connection of `pod`, if the current one is over.
    pub(crate) async fn renew(&self, pod: &PodUid) {
        if !self.is_over() {
            return;
        }

        let queue = self.queue.get_or_init(|| uncharged(|| queue_of(pod)));
        let _first = queue.lock().await;
        tokio::task::yield_now().await;
        self.restart();
    }
}

impl<F: Future + Unpin> Future for Limited<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        if !self.slice.is_over() {
            return Pin::new(&mut self.stream).poll(cx);
        }

        // This also makes `FuturesUnordered` return without polling the rest.
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

fn queue_of(pod: &PodUid) -> Rc<Mutex<()>> {
    QUEUES.with_borrow_mut(|queues| {
        if let Some(queue) = queues.get(pod).and_then(Weak::upgrade) {
            return queue;
        }

        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Rc::default();
        queues.insert(pod.clone(), Rc::downgrade(&queue));
        queue
    })
}

#[cfg(test)]
mod tests {
    use tokio::task::{LocalSet, spawn_local, yield_now};

    use super::*;

    #[tokio::test]
    async fn busy_connections_take_turns() {
        const CONNECTIONS: usize = 20;
        let slices = Rc::new(Cell::new(0));
        let connection = async |slices: Rc<Cell<usize>>| {
            let slice = TimeSlice::new();
            std::thread::sleep(SLICE);
            slice.renew(&PodUid::new("busy").unwrap()).await;
            slices.set(slices.get() + 1);
        };

        let bystander = async {
            let _tasks = [(); CONNECTIONS].map(|()| spawn_local(connection(Rc::clone(&slices))));
            while slices.get() < CONNECTIONS {
                let before = slices.get();
                yield_now().await;
                assert!(slices.get() <= before + 2, "{} slices ran in one round", slices.get() - before);
            }
        };
        LocalSet::new().run_until(bystander).await;
    }
}
