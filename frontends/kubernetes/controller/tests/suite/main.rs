//! Integration tests for the parts of `nova-controller` that need no API server.
#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod manifests;
mod pods;
mod policies;
mod resources;
mod support;
mod webhook;
