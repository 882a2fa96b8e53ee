//! A dedicated thread for clients of services that provide keys and credentials.
//!
//! Secrets pass through the internal buffers of the HTTP and gRPC libraries, which are freed without being cleared. On
//! this thread the allocator zeroes every block when it is freed. Store long-lived secrets in
//! [`SecretBytes`](crate::sys::SecretBytes).

use std::io;

use nova_alloc::enable_wipe_on_free;
use tokio::sync::oneshot;

/// Runs `work` on a new thread called `name`, with its own runtime, until it completes or the returned future is
/// dropped.
///
/// # Errors
/// Fails if the thread or runtime cannot be created, or if `work` panics.
pub async fn run<F>(name: &str, work: impl FnOnce() -> F + Send + 'static) -> io::Result<()>
where
    F: Future<Output = ()>,
{
    let (mut result_tx, result_rx) = oneshot::channel::<io::Result<()>>();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        enable_wipe_on_free();
        let result = tokio::runtime::Builder::new_current_thread().enable_all().build().map(|runtime| {
            runtime.block_on(async {
                tokio::select! {
                    () = work() => {}
                    () = result_tx.closed() => {}
                }
            });
        });

        // The receiver is gone if the future was dropped.
        let _result = result_tx.send(result);
    })?;

    result_rx.await.unwrap_or_else(|_| Err(io::Error::other("thread panicked")))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn ends_on_completion_panic_or_cancel() {
        run("short", || async {}).await.unwrap();
        let panicked = run("broken", || async { std::panic::resume_unwind(Box::new(())) }).await;
        assert!(panicked.is_err());

        let (held, released) = oneshot::channel::<()>();
        let endless = run("endless", move || async move {
            let _held = held;
            std::future::pending::<()>().await;
        });

        tokio::time::timeout(Duration::from_millis(10), endless).await.expect_err("the work never completes");
        released.await.expect_err("cancellation drops the work's state");
    }
}
