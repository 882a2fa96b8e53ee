//! Integration tests for the `nova-admission` binary and its manifests in `deploy/kubernetes`.
#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod fake_api;
mod manifests;
mod pods;
mod policies;
mod support;
mod watch;
mod webhook;
