//! Reads a TOML file as typed values, and reports every mistake in it at once, each with its place and a remedy.
//!
//! `document` finds sections and keys and knows where they stand, [`value`] turns one value into a typed one. What a section may hold
//! is for each program to say; those that all have are in `common`.
//! Relative paths are relative to the file.

mod common;
mod document;
pub mod value;

pub use common::{SandboxConfig, admin_socket, audit_file, run_as, sandbox};
pub use document::{Document, Parse, Section, read};
pub use value::InvalidValueError;
