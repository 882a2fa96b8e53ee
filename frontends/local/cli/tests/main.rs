//! End-to-end tests of the `nova` command.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod agents;
mod api;
mod attach;
mod build;
mod common;
mod compat;
mod compose;
mod connections;
mod cp;
mod doctor;
mod emulation;
mod faults;
mod grants;
mod images;
mod jail;
mod layers;
mod mcp;
mod name_servers;
mod nested;
mod networks;
mod port_forward;
mod processes;
mod profiles;
mod projects;
mod pulls;
mod registry;
mod repo;
mod resources;
mod run;
mod secrets;
mod serve;
mod settings;
mod share_modes;
mod share_mounts;
mod shared_volumes;
mod shares;
mod stacks;
mod terminal;
mod top;
mod tutorial;
mod udp;
mod vm_cost;
mod volumes;
