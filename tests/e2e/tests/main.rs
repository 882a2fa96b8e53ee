//! Integration tests of the whole system.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod api_server;
mod apparmor;
mod architecture;
mod arm64;
mod chaos;
mod cluster;
mod conventions;
mod demo;
mod deputy;
mod e2e;
mod examples;
mod host_image;
mod kubernetes;
mod kvm;
mod node_vm;
mod ordinary_user;
mod ovs;
mod package;
mod scenario;
mod source;
mod two_nodes;
mod uds;
mod upgrade;
mod upgrade_script;
mod vm;
mod vsock;
