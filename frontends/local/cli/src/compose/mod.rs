//! `nova up` and `nova down`. Each service of a Compose file becomes one workload.
//!
//! ```text
//! discovery > loader > service > project (the plan) > approval > images > runner
//! ```

#[path = "../../../compose/src/access.rs"]
mod access;
#[path = "../../../compose/src/approval.rs"]
mod approval;
#[path = "../../../compose/src/service/build.rs"]
mod build;
#[path = "../../../compose/src/up.rs"]
mod commands;
#[path = "../../../compose/src/file/discovery.rs"]
mod discovery;
#[path = "../../../compose/src/file/document.rs"]
mod document;
#[path = "../../../compose/src/service/files.rs"]
mod files;
#[path = "../../../compose/src/images.rs"]
mod images;
#[path = "../../../compose/src/file/loader.rs"]
mod loader;
#[path = "../../../compose/src/file/merge.rs"]
mod merge;
#[path = "../../../compose/src/service/mounts.rs"]
mod mounts;
#[path = "../../../compose/src/service/naming.rs"]
mod naming;
#[path = "../../../compose/src/service/networks.rs"]
mod networks;
#[path = "../../../compose/src/ownership.rs"]
mod ownership;
#[path = "../../../compose/src/ports.rs"]
mod ports;
#[path = "../../../compose/src/project.rs"]
mod project;
#[path = "../../../compose/src/runner.rs"]
mod runner;
#[path = "../../../compose/src/selection.rs"]
mod selection;
#[path = "../../../compose/src/service/mod.rs"]
mod service;
#[path = "../../../compose/src/service/settings.rs"]
mod settings;
#[path = "../../../compose/src/sharing.rs"]
mod sharing;
#[path = "../../../compose/src/file/sources.rs"]
mod sources;
#[cfg(test)]
#[path = "../../../compose/src/tests.rs"]
mod tests;
#[path = "../../../compose/src/file/variables.rs"]
mod variables;
#[path = "../../../compose/src/file/yaml.rs"]
mod yaml;

pub(crate) use commands::{DownArgs, UpArgs, down, up};
