//! Why a process did not start or was killed.

use std::fmt::Display;

/// Exit code when the container could not be set up, as under Docker.
pub(super) const EXIT_NOT_STARTED: u8 = 125;

/// A failure that is reported to the host as an error message and an exit code.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct ProcessError {
    pub(super) code: u8,
    pub(super) message: String,
}

impl ProcessError {
    /// Creates an error with [`EXIT_NOT_STARTED`].
    pub(super) fn new(message: impl Display) -> Self {
        Self { code: EXIT_NOT_STARTED, message: message.to_string() }
    }
}

/// Returns a function that turns the cause of a failed `operation` into an error.
pub(super) fn failed_to<E: Display>(operation: impl Display) -> impl FnOnce(E) -> ProcessError {
    move |cause| ProcessError::new(format_args!("failed to {operation}: {cause}"))
}
