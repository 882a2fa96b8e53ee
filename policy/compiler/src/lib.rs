//! The rule language, its compiler, the change gate and the publishing of signed bundles.
//! `nova_engine` evaluates them.
//!
//! ```text
//!   rules.yaml + endpoints.yaml --review--> rules in force --compile--> NodeData --publish--> signed bundle
//! ```

#![warn(missing_docs)]

pub mod compile;
pub mod controller;
pub mod import;
mod listing;
pub mod publish;
pub mod queue;
pub mod reach;
pub mod renewal;
pub mod review;
pub mod rules;
pub mod service;
pub mod simulate;
pub mod site;
pub mod spec;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
pub mod workloads;
