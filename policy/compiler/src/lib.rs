//! Who may talk to whom: rules, compiler, signed bundles, decisions and their explanations.
//!
//! ```text
//!   rules.yaml + endpoints.yaml --compile--> NodeData --publish--> signed bundle
//!                                                                      |
//!   Input --Evaluator::decide--> Decision <--Policy::load-- VerifiedBundle <--verify
//! ```
//!
//! The decision core (`path`, `host`, `input`, `engine`, `explain`) has no tokio, no clock and no logging; whoever calls
//! it passes the time in.

pub mod compile;
pub mod import;
pub mod publish;
pub mod review;
pub mod rules;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
