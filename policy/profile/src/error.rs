//! Profile errors.

use nova_bundle::canonical::JsonError;
use nova_bundle::detached::DetachedError;
use nova_daemon::report::{InvalidFieldError, Report};
use thiserror::Error;

use super::change::Role;

/// An error parsing, approving, signing or verifying a profile.
#[derive(Debug, Error)]
pub enum ProfileError {
    /// The file exceeds [`super::MAX_FILE_BYTES`].
    #[error("profile is larger than 1 MiB: list each syscall and program only once")]
    TooLarge,
    /// The JSON is malformed or has a duplicate key.
    #[error("invalid JSON: {0}; correct the file")]
    Json(#[from] JsonError),
    /// The YAML is malformed.
    #[error(transparent)]
    Yaml(#[from] Report),
    /// A field is missing, unknown or of the wrong type.
    #[error("invalid profile structure: {0}; run `nova-policy profile schema` for the expected format")]
    Structure(String),
    /// The profile is well-formed but has invalid values.
    #[error("{}", format_diagnostics(.0))]
    Diagnostics(Vec<InvalidFieldError>),
    /// The signature of the profile or of an approval is unusable.
    #[error("{0}: {1}")]
    Signature(&'static str, DetachedError),
    /// The signature was made with a different key or over a different profile.
    #[error("{0} by key {1} does not match this profile: sign or approve the current file")]
    SignatureMismatch(&'static str, String),
    /// No approval in this role was given.
    #[error("the change needs approval by role {}: run `nova-policy profile approve --role {}`", .0.as_str(), .0.as_str())]
    NotApproved(Role),
    /// One key approved in two roles.
    #[error("key {0} approved in two roles: each role needs a different approver")]
    SameApprover(String),
    /// The files are inconsistent: a different workload or image, or an older serial.
    #[error("{0}")]
    Mismatch(String),
}

impl ProfileError {
    pub(super) fn invalid_field(key: &'static str, message: String, remedy: &'static str) -> Self {
        Self::Diagnostics(vec![InvalidFieldError::new(key, message, remedy)])
    }

    /// Returns the machine-readable error code.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::TooLarge => "too_large",
            Self::Json(_) | Self::Yaml(_) => "bad_text",
            Self::Structure(_) => "bad_form",
            Self::Diagnostics(_) => "bad_fields",
            Self::Signature(_, error) => error.reason(),
            Self::SignatureMismatch(..) => "bad_signature",
            Self::NotApproved(_) => "not_approved",
            Self::SameApprover(_) => "same_approver",
            Self::Mismatch(_) => "mismatch",
        }
    }
}

fn format_diagnostics(diagnostics: &[InvalidFieldError]) -> String {
    diagnostics.iter().map(|diagnostic| format!("{}: {diagnostic}", diagnostic.key)).collect::<Vec<_>>().join("\n")
}
