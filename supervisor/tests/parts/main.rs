//! Component tests: each supervisor subsystem is tested through its own public API.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod accept;
mod bundles_feed;
mod bundles_http;
mod bundles_https;
mod control_addresses;
mod control_faults;
mod control_file;
mod control_random;
mod control_stream;
mod control_support;
mod credentials_login;
mod decide;
mod decide_credentials;
mod decide_slow_disk;
mod tls_chains;
mod tls_constraints;
mod tls_identity;
mod tls_names;
mod tls_peers;
mod tls_support;
mod tokens_keys;
mod tokens_verify;

/// Runs `task` in the background of a synchronous test, until the returned runtime is dropped.
fn spawn_on_new_runtime(task: impl Future<Output: Send> + Send + 'static) -> tokio::runtime::Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.spawn(task);
    runtime
}
