//! Why a profile cannot be used.

use nova_bundle::canonical::JsonError;
use nova_bundle::detached::DetachedError;
use nova_daemon::report::{InvalidFieldError, Report};
use thiserror::Error;

use super::change::Role;

/// Why a profile cannot be read, approved, signed or trusted.
#[derive(Debug, Error)]
pub enum ProfileError {
    /// More than [`super::MAX_FILE`].
    #[error("larger than 1 MiB, which no profile is: name calls and programs once")]
    TooLarge,
    /// Not JSON, or a member twice.
    #[error("not strict JSON: {0}; correct it there")]
    Json(#[from] JsonError),
    /// Not YAML.
    #[error(transparent)]
    Yaml(#[from] Report),
    /// Something is missing or unknown.
    #[error("not of the right form: {0}; `nova-policy profile schema` prints what belongs there")]
    Structure(String),
    /// Values that mean nothing or cannot work.
    #[error("{}", format_diagnostics(.0))]
    Diagnostics(Vec<InvalidFieldError>),
    /// The signature cannot be used, or an approval's.
    #[error("{0}: {1}")]
    Signature(&'static str, DetachedError),
    /// It is somebody else's signature, or one over another profile.
    #[error("{0} of key {1} is not over this profile: sign or approve the file as it is now")]
    SignatureMismatch(&'static str, String),
    /// Approvals are missing.
    #[error("the change needs an approval of role {}: `nova-policy profile approve --role {}`", .0.as_str(), .0.as_str())]
    NotApproved(Role),
    /// One key approved in two roles.
    #[error("key {0} approved in two roles: somebody else must take one of them")]
    SameApprover(String),
    /// Files that do not belong together: another workload, another image, an older serial.
    #[error("{0}")]
    Mismatch(String),
}

impl ProfileError {
    /// The code for programs.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::TooLarge => "too_large",
            Self::Json(_) | Self::Yaml(_) => "bad_text",
            Self::Structure(_) => "bad_form",
            Self::Diagnostics(_) => "mistakes",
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
