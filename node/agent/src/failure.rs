//! Why a pod fails: a closed set, for whoever placed it. The words for people stand beside it.

use serde::{Deserialize, Serialize};

use crate::guest::GuestError;

/// What a pod fails of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureReason {
    /// The placement has mistakes; all of them are in the message.
    InvalidSpec,
    /// No profile of system calls is in force for its image, and it must have one.
    SyscallProfileMissing,
    /// Its guest did not start.
    VmBootFailed,
    /// Its guest ended by itself.
    GuestEnded,
    /// No supervisor that it needs is connected and ready.
    SupervisorUnavailable,
    /// A supervisor is there and cannot serve it; its reason is in the message.
    SupervisorRefused,
    /// Its SVID did not come.
    SvidTimeout,
    /// The policy does not know its workload.
    PolicyMissing,
    /// Its app does not answer.
    HealthCheckFailed,
}

impl FailureReason {
    /// All of them.
    pub const ALL: [Self; 9] = [
        Self::InvalidSpec,
        Self::SyscallProfileMissing,
        Self::VmBootFailed,
        Self::GuestEnded,
        Self::SupervisorUnavailable,
        Self::SupervisorRefused,
        Self::SvidTimeout,
        Self::PolicyMissing,
        Self::HealthCheckFailed,
    ];

    /// The reason in a report, and in the operator's answers.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::InvalidSpec => "invalid_spec",
            Self::SyscallProfileMissing => "syscall_profile_missing",
            Self::VmBootFailed => "vm_boot_failed",
            Self::GuestEnded => "guest_ended",
            Self::SupervisorUnavailable => "supervisor_unavailable",
            Self::SupervisorRefused => "supervisor_refused",
            Self::SvidTimeout => "svid_timeout",
            Self::PolicyMissing => "policy_missing",
            Self::HealthCheckFailed => "health_check_failed",
        }
    }

    /// What kept a pod from booting.
    pub(crate) fn from_boot_error(error: &anyhow::Error) -> Self {
        match error.downcast_ref() {
            Some(GuestError::Placement(_)) => Self::InvalidSpec,
            _ if error.is::<MissingProfileError>() => Self::SyscallProfileMissing,
            _ => Self::VmBootFailed,
        }
    }
}

/// The node's syscall supervisor would not let the app run.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct MissingProfileError(pub(crate) String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_codes_match_serde_and_docs() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/novalet.md");
        let page = std::fs::read_to_string(page).expect("the page is there");
        for failure in FailureReason::ALL {
            let name = failure.as_str();
            assert_eq!(serde_json::to_value(failure).expect("a text"), name);
            assert!(page.contains(&format!("| `{name}` |")), "{name} is not in docs/novalet.md");
        }
    }

    #[test]
    fn classifies_boot_errors() {
        let error = anyhow::Error::new(MissingProfileError("no profile".to_owned()));
        assert_eq!(FailureReason::from_boot_error(&error), FailureReason::SyscallProfileMissing);
        let error = anyhow::Error::new(GuestError::Placement("no command".to_owned()));
        assert_eq!(FailureReason::from_boot_error(&error), FailureReason::InvalidSpec);
        assert_eq!(FailureReason::from_boot_error(&anyhow::Error::msg("no qemu")), FailureReason::VmBootFailed);
    }
}
