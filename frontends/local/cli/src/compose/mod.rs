//! `nova up` and `nova down`. Each service of a Compose file becomes one workload.
//!
//! ```text
//! discovery > loader > service > project (the plan) > approval > images > runner
//! ```

mod access;
mod approval;
mod build;
mod commands;
mod discovery;
mod document;
mod files;
mod images;
mod loader;
mod merge;
mod mounts;
mod naming;
mod networks;
mod ownership;
mod ports;
mod project;
mod runner;
mod selection;
mod service;
mod settings;
mod sharing;
mod sources;
#[cfg(test)]
mod tests;
mod variables;
mod yaml;

pub(crate) use commands::{DownArgs, UpArgs, down, up};
