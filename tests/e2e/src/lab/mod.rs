//! The lab environment: private namespaces, a network with external hosts, certificates and a node that runs the real
//! binaries.
//!
//! ```text
//! outside 10.64.98.10 ---- world 10.64.98.1 | 10.64.99.1 ---- 10.64.99.2 node (supervisor, node agent)
//! (an ordinary client)     .53 DNS  .80 stripe  .90 tcp-first  10.64.3.0/26: workload addresses
//! ```
//!
//! Everything runs in one PID namespace and one mount namespace, with the lab as PID 1. When the lab exits for any
//! reason, the kernel kills the other processes, and the namespaces, routes and mounts disappear with them.

pub mod agent;
pub mod artifacts;
pub mod deployment;
pub mod external;
pub mod files;
pub mod guest;
pub mod identities;
pub mod instance;
pub mod isolate;
pub mod memory;
pub mod net;
pub mod node;
pub mod profiling;
pub mod search;
pub mod spawn;
pub mod switch;
pub mod syscalls;
pub(crate) mod usage;
pub mod web;

use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// Polls `probe` until it succeeds, and returns its value.
///
/// # Errors
/// Returns the last error, with `description`, once `timeout` has elapsed. Fails immediately if `probe` reports that a
/// lab process has exited.
pub fn wait_for<T>(
    description: &str,
    timeout: Duration,
    mut probe: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let start = Instant::now();
    loop {
        match probe() {
            Ok(value) => return Ok(value),
            Err(error) if error.is::<spawn::ProcessExitedError>() => return Err(error),
            Err(error) if start.elapsed() > timeout => {
                return Err(error.context(format!("{description}: timed out after {} s", timeout.as_secs())));
            }
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}
