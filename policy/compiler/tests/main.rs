//! Integration tests for `nova-policy`.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod bundle_vectors;
mod cli;
mod cli_explain;
mod cli_files;
mod cli_profile;
mod cli_review;
mod cli_simulate;
mod cli_support;
mod controller;
mod design;
#[cfg(feature = "wasm")]
mod opa;
mod site;
