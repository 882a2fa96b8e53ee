//! The rule language, its compiler, and the publishing and review of signed bundles. `nova_engine` evaluates them.
//!
//! ```text
//!   rules.yaml + endpoints.yaml --compile--> NodeData --publish--> signed bundle --review--> risks
//! ```

#![warn(missing_docs)]

pub mod compile;
pub mod controller;
pub mod import;
pub mod publish;
pub mod review;
pub mod rules;
pub mod simulate;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
