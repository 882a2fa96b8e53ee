//! The apps, upstreams and clients behind the subcommands of `nova-lab`.
//!
//! `nova-lab` is copied into guest images, so this crate must stay small and must not depend on the test kit. The first
//! group of modules runs inside guests.

pub mod agent;
pub mod app;
pub mod flood;
mod grpc;
pub mod http;
pub mod link;
pub mod load;
pub mod orders;
pub mod probe;
pub mod records;
mod response;
pub mod talk;
pub mod tcp_first;

pub mod client;
pub mod dns;
pub mod upstream;

use std::time::SystemTime;

/// Returns the Unix time in milliseconds, the clock shared by all lab processes.
pub fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Runs `program` on a new single-threaded Tokio runtime.
pub fn block_on<T>(program: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(program)
}
