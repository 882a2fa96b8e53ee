//! Integration tests for `nova-kata`.

#![allow(clippy::panic, reason = "tests fail by panicking")]

mod cni;
mod deploy;
mod push;
mod shim;
