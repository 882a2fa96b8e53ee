//! The node's supervisors: their configuration, bundles, state and replacement. `nova_agent` runs the processes.

pub(crate) mod admin;
pub(crate) mod bundles;
pub(crate) mod config;
pub(crate) mod upgrade;

pub(crate) use admin::check_serving;
