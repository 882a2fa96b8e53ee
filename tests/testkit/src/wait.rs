//! Waits for conditions, with a deadline.

use std::time::{Duration, Instant};

/// Upper bound on any wait, generous enough for a heavily loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Polls until `condition` is true. Panics after [`TIMEOUT`].
#[track_caller]
pub fn wait_until(description: &str, condition: impl FnMut() -> bool) {
    wait_until_within(TIMEOUT, description, condition);
}

/// Like [`wait_until`], with a custom timeout for slow external programs.
#[track_caller]
pub fn wait_until_within(timeout: Duration, description: &str, mut condition: impl FnMut() -> bool) {
    wait_for_within(timeout, description, || condition().then_some(()));
}

/// Polls until `probe` returns a value. Panics after [`TIMEOUT`].
#[track_caller]
pub fn wait_for<T>(description: &str, probe: impl FnMut() -> Option<T>) -> T {
    wait_for_within(TIMEOUT, description, probe)
}

/// Like [`wait_for`], with a custom timeout.
#[track_caller]
pub fn wait_for_within<T>(timeout: Duration, description: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out after {timeout:?}: {description}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Runs `run` on another thread. Panics if it does not finish within [`TIMEOUT`].
pub fn with_timeout<T: Send + 'static>(description: &str, run: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(run()));
    receiver.recv_timeout(TIMEOUT).unwrap_or_else(|_| panic!("timed out or panicked: {description}"))
}
