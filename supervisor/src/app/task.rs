//! A task handle that aborts on drop.

use tokio::task::AbortHandle;

/// A spawned task that is aborted when this handle is dropped.
pub(super) struct ScopedTask(AbortHandle);

impl ScopedTask {
    pub(super) fn spawn(future: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(future).abort_handle())
    }
}

impl Drop for ScopedTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}
