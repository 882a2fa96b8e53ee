//! Finds, reads and merges the files of a project, and resolves their variables.

pub(crate) mod discovery;
pub(crate) mod document;
pub(crate) mod error;
pub(crate) mod loader;
pub(crate) mod merge;
pub(crate) mod sources;
pub(crate) mod variables;
pub(crate) mod yaml;
