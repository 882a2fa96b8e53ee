//! Makes blocking calls concurrently.

use std::thread;

/// Each call needs a descriptor, and the usual limit is 1024.
const MAX_PARALLEL_CALLS: usize = 256;

/// Runs `task` for each item on a thread of its own, and returns the results in order.
pub fn in_parallel<T: Sync, R: Send>(items: &[T], task: impl Fn(&T) -> R + Sync) -> Vec<R> {
    items.chunks(MAX_PARALLEL_CALLS).flat_map(|chunk| in_threads(chunk, &task)).collect()
}

fn in_threads<T: Sync, R: Send>(items: &[T], task: impl Fn(&T) -> R + Sync) -> Vec<R> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| task(item))).collect();
        threads.into_iter().map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}
