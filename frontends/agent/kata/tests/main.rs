//! Integration tests for `nova-kata`.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod cni;
mod deploy;
mod push;
mod shim;
