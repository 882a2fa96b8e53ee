//! End-to-end tests of the `nova` command.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod agents;
mod api;
mod audit_budget;
mod common;
mod compat;
mod cp;
mod doctor;
mod faults;
mod grants;
mod images;
mod jail;
mod networks;
mod profiles;
mod repo;
mod run;
mod shares;
mod terminal;
mod tutorial;
mod vm_cost;
mod volumes;
