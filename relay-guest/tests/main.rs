//! Integration tests for `nova-init`, `nova-relay` and `nova-shim`.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod app_sockets;
mod capture;
mod common;
mod container;
mod egress_sockets;
mod guest;
mod init;
mod relay;
mod service;
mod shim;
mod streams;
mod trust;
