//! Integration tests for the `nova-admission` binary and its manifests in `deploy/kubernetes`.
#![allow(clippy::panic, reason = "tests fail by panicking")]

mod fake_api;
mod manifests;
mod pods;
mod policies;
mod support;
mod watch;
mod webhook;
