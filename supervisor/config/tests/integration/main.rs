//! Tests of `supervisor.toml` through the public API.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod diagnostics;
