//! Integration tests of the whole system.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod agent;
mod architecture;
mod chaos;
mod cluster;
mod conventions;
mod demo;
mod deputy;
mod e2e;
mod examples;
mod kubernetes;
mod local;
mod machine;
mod node_vm;
mod ordinary_user;
mod package;
mod platform;
mod scenario;
mod schemas;
mod source;
mod upgrade;
mod upgrade_script;
mod vsock;
