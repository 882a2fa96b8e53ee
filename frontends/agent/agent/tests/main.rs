//! Integration tests for the node agent.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod agent;
mod common;
mod conform;
mod containers;
mod controller;
mod dedicated;
mod exits;
mod flows;
mod guest_commands;
mod guests;
mod images;
mod instances;
mod kata;
mod kata_jail;
mod keep;
mod microvm;
mod server;
mod spire_proxy;
mod test_node;
mod vmm;
