//! A token endpoint's own explanation of an error.

use nova_daemon::terminal::escape;

use crate::credentials::Redactor;

/// Maximum length in bytes. Entra ID's descriptions are the longest that we know, and their cause fits.
const MAX_LEN: usize = 512;

/// Text from a token endpoint that is safe to show to the operator: short, printable ASCII, and without secrets.
///
/// It is not for the workload, because it can describe the server's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorDescription(String);

impl ErrorDescription {
    /// Returns `None` if `text` is blank.
    pub(super) fn new(text: &str, redactor: Redactor<'_>) -> Option<Self> {
        let start = &text[..text.floor_char_boundary(MAX_LEN)];
        let mut escaped = escape(&redactor.redact(start));
        if escaped.is_empty() {
            return None;
        }

        if text.len() > MAX_LEN || escaped.len() > MAX_LEN {
            escaped.truncate(MAX_LEN);
            escaped.push_str("...");
        }

        Some(Self(escaped))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }
}
