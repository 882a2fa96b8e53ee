//! Work that goes on for as long as somebody holds it.

use tokio::task::AbortHandle;

/// Ends when it is dropped.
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
