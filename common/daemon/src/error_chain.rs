//! Single-line formatting of an error and its sources.

use std::error::Error;

/// Formats `error` and its sources as `outer: inner`, skipping any source whose message is already
/// included.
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
