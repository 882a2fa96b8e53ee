//! Drivers for the real clients and servers. The sources of our own programs are in `tests/clients`.

pub(crate) mod clients;
mod curl;
mod databases;
mod git;
pub(crate) mod server_env;
pub(crate) mod servers;
mod web;
