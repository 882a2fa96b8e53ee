//! Tests of the identity sources through their public API.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod sources;
mod spire;
