//! The errors of the directory driver.

use std::io;
use std::path::{Path, PathBuf};

use nova_bundle::KeyError;
use nova_daemon::report::Report;
use thiserror::Error;

/// An error that prevents a start or a whole reconciliation.
#[derive(Debug, Error)]
pub enum DirectoryError {
    /// A file or directory of the controller cannot be used.
    #[error("failed to access {}", .0.display())]
    Io(PathBuf, #[source] io::Error),
    /// Another process holds the lock.
    #[error("{} is in use: stop the other controller, and keep the state and output directories apart", .0.display())]
    Locked(PathBuf),
    /// The signing key cannot be loaded.
    #[error("failed to load the signing key")]
    Key(#[from] KeyError),
    /// The gate is on, but the record of approved rules is missing or corrupt.
    #[error(
        "failed to load the approved rules from {}: {}\nrestore the file from a backup, or review the current rules \
         and adopt them:\nrun this command with --once and without --approvers and --approvals", .0.display(), .1
    )]
    NoState(PathBuf, String),
    /// The rules, the workload table or a site module are unusable, and there is no earlier version.
    #[error("{0}")]
    NoInput(Report),
}

pub(super) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> DirectoryError {
    move |error| DirectoryError::Io(path.to_owned(), error)
}
