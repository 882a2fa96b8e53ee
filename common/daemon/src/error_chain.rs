//! Type-erased errors, and single-line formatting of an error and its sources.

use std::error::Error;

/// A type-erased error, for callers that only report it.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// Independent errors that are reported together, each with its sources.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.iter().map(|error| format_error_chain(&**error)).collect::<Vec<_>>().join("; "))]
pub struct MultiError(Vec<BoxError>);

impl MultiError {
    /// Returns `Ok(())` if `errors` is empty, and all of them otherwise.
    pub fn check(errors: impl IntoIterator<Item = impl Into<BoxError>>) -> Result<(), Self> {
        let errors: Vec<_> = errors.into_iter().map(Into::into).collect();
        if errors.is_empty() { Ok(()) } else { Err(Self(errors)) }
    }
}

/// Formats `error` and its sources as `outer: inner`, skipping any source whose message is already included.
pub fn format_error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        cause = error.source();
    }

    text
}
