//! The thread on which bundles are loaded.
//!
//! glibc keeps a heap and a cache of freed blocks for each thread, and those of a thread that has loaded bundles retain
//! about half a MiB. On Tokio's blocking pool, the polls would reach every thread that a burst of other work had
//! started, and would also keep it from exiting.

use std::io;
use std::panic::{self, AssertUnwindSafe};

use tokio::sync::{mpsc, oneshot};

type Job = Box<dyn FnOnce() + Send>;

/// Runs jobs one at a time. The thread exits when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Loader {
    jobs: mpsc::Sender<Job>,
}

impl Loader {
    pub(super) fn start() -> io::Result<Self> {
        let (jobs, queue) = mpsc::channel(1);
        std::thread::Builder::new().name("bundle-loader".to_owned()).spawn(move || run_jobs(queue))?;
        Ok(Self { jobs })
    }

    /// Returns the result of `job`, or `None` if it panicked.
    pub(super) async fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (result_tx, result_rx) = oneshot::channel();
        let job = move || {
            // The receiver is gone if the future was dropped.
            let _result = result_tx.send(job());
        };

        self.jobs.send(Box::new(job)).await.ok()?;
        result_rx.await.ok()
    }
}

fn run_jobs(mut queue: mpsc::Receiver<Job>) {
    while let Some(job) = queue.blocking_recv() {
        if panic::catch_unwind(AssertUnwindSafe(job)).is_err() {
            tracing::error!("panic while loading a bundle: keeping the active policy; report this with the bundle");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn survives_panic() {
        let loader = Loader::start().unwrap();

        assert_eq!(loader.run(|| -> u8 { panic!("bad bundle") }).await, None);
        assert_eq!(loader.run(|| 1).await, Some(1));
    }
}
