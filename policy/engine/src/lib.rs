//! Evaluates authorization requests against a signed policy bundle and explains the decisions.
//!
//! ```text
//! bundle --verify--> VerifiedBundle --Policy::load--> Policy
//!                                                       |
//!                   Input --Evaluator::decide--> Decision
//! ```
//!
//! This crate does no I/O, reads no clock and does not log. Callers pass the time in.

#![warn(missing_docs)]

pub mod condition;
pub mod credential_names;
pub mod data;
pub mod decision;
pub mod engine;
pub mod explain;
pub mod fold;
pub mod input;
pub mod method_guard;
mod modules;
pub mod path;
pub mod query;
pub mod reference;
pub mod site;
mod suggest;
pub mod transport;

use nova_bundle::{BundleError, VerifiedBundle, VerifyOptions};

pub use self::engine::{Evaluator, LoadError, Policy};
pub use self::modules::foreign::ForeignRegoError;
pub use self::modules::subset::{BUILT_INS, SubsetError};
pub use self::modules::{RefusedFunctionError, rego_digest};

/// The static Rego policy included in every bundle.
pub const REGO: &str = include_str!("../../rego/authz.rego");
/// [`REGO`] compiled by OPA. Regenerate it with `cargo xtask policy-wasm`.
pub const WASM: &[u8] = include_bytes!("../../rego/policy.wasm");

/// Bundle file with the Wasm policy. Its presence selects the Wasm engine.
pub const WASM_FILE: &str = "policy.wasm";

/// Verifies a bundle's signature, scope, validity period and contents, and parses its Rego modules.
pub fn verify(bundle: &[u8], options: &VerifyOptions<'_>) -> Result<VerifiedBundle, BundleError> {
    nova_bundle::verify_with(bundle, options, modules::check)
}

/// Reads a bundle without checking its signature. Only for offline tools; never use the result to authorize traffic.
///
/// # Errors
/// Fails if the archive or its contents are malformed.
pub fn dangerous_unverified(bundle: &[u8]) -> Result<VerifiedBundle, BundleError> {
    nova_bundle::dangerous_unverified_with(bundle, modules::check)
}
