//! A thread of its own for the clients of services that hand out keys and credentials.
//!
//! What such a client reads goes through buffers of libraries for HTTP and gRPC, which free them as they are. On this thread every block is
//! wiped when it is freed. What is to be kept belongs into [`SecretBytes`](crate::sys::SecretBytes).

use std::future::Future;
use std::io;

use nova_alloc::enable_wipe_on_free;
use tokio::sync::oneshot;

/// Runs `work` on a thread of this name, with a runtime of its own, until it ends or the returned future is dropped.
///
/// # Errors
/// When there is no thread or runtime to be had, or `work` has panicked.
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
        // Nobody waits for it when the future was dropped.
        let _result = result_tx.send(result);
    })?;
    result_rx.await.unwrap_or_else(|_| Err(io::Error::other("the thread has panicked")))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn ends_on_completion_panic_or_cancel() {
        run("short", || async {}).await.expect("it ran");
        let panicked = run("broken", || async { std::panic::resume_unwind(Box::new(())) }).await;
        assert!(panicked.is_err());
        let (held, released) = oneshot::channel::<()>();
        let endless = run("endless", move || async move {
            let _held = held;
            std::future::pending::<()>().await;
        });
        tokio::time::timeout(Duration::from_millis(10), endless).await.expect_err("it has no end");
        released.await.expect_err("what it held is gone");
    }
}
