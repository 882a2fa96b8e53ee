//! Integration tests for `nova-uds-csi`.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod broker;
mod credentials;
mod descriptors;
mod node;
