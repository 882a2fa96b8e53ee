//! What plays a part in the lab. The first group runs in guests too.

pub mod agent;
pub mod app;
pub mod flood;
pub mod http;
pub mod link;
pub mod load;
pub mod probe;
pub mod records;
pub mod talk;
pub mod tcp_first;

pub mod client;
pub mod dns;
pub mod upstream;

use std::future::Future;
use std::time::SystemTime;

/// Milliseconds since 1970: what all parts of a lab have in common.
#[must_use]
pub fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Runs one program on a runtime of its own.
///
/// # Errors
/// What the program returns, or that no runtime can be had.
pub fn block_on<F: Future<Output = anyhow::Result<()>>>(program: F) -> anyhow::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(program)
}
