//! Reads a TOML file into typed values, reporting all errors together, each with its location and a remedy.
//!
//! [`Document`] locates sections and keys, and [`value`] converts individual values. Each daemon defines its own
//! sections; this module also parses the ones that all daemons share. Relative paths are resolved against the file's
//! directory.

mod common;
mod document;
pub mod file;
pub mod value;

pub use common::{
    MetricsConfig, SandboxConfig, admin_socket, audit_file, file_poll_interval, metrics, run_as, sandbox,
};
pub use document::{Document, Parse, Section, read};
pub use value::InvalidValueError;
