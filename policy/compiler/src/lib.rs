//! Authorization policy: the rule language, its compiler, signed bundles, and decisions with explanations.
//!
//! ```text
//!   rules.yaml + endpoints.yaml --compile--> NodeData --publish--> signed bundle
//!                                                                      |
//!   Input --Evaluator::decide--> Decision <--Policy::load-- VerifiedBundle <--verify
//! ```
//!
//! The decision core (`path`, `host`, `input`, `engine`, `explain`) does not use Tokio, a clock or logging. Callers
//! pass in the current time.

#![warn(missing_docs)]

pub mod compile;
pub mod import;
pub mod publish;
pub mod review;
pub mod rules;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
