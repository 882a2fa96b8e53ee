//! The closed set of pod failure reasons reported to the controller and to operators.

use serde::{Deserialize, Serialize};

use crate::children::{CidError, UidError};
use crate::guest::GuestError;
use crate::net::flows::FlowError;
use crate::supervisors::StartError;
use crate::syscalls::SyscallError;

/// The reason a pod failed. Reports pair it with a human-readable message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, strum::VariantArray)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum FailureReason {
    /// The placement is invalid. The message lists all errors.
    InvalidSpec,
    /// The image requires a syscall profile, but none is active.
    SyscallProfileMissing,
    /// The guest failed to start.
    VmBootFailed,
    /// The guest exited on its own.
    GuestEnded,
    /// No suitable supervisor is connected and ready.
    SupervisorUnavailable,
    /// A supervisor rejected the endpoint. The message contains its reason.
    SupervisorRefused,
    /// The pod's SVID was not issued in time.
    SvidTimeout,
    /// The active policy does not cover the workload.
    PolicyMissing,
    /// The app failed its health check.
    HealthCheckFailed,
}

/// An error booting a pod.
#[derive(Debug, thiserror::Error)]
pub(super) enum BootError {
    #[error(transparent)]
    Flows(#[from] FlowError),
    #[error(transparent)]
    User(#[from] UidError),
    #[error(transparent)]
    Cid(#[from] CidError),
    #[error(transparent)]
    Supervisor(#[from] StartError),
    #[error(transparent)]
    Syscalls(#[from] SyscallError),
    #[error(transparent)]
    Guest(#[from] GuestError),
}

impl FailureReason {
    /// Returns the reason code used in reports and admin responses.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl BootError {
    pub(super) fn reason(&self) -> FailureReason {
        match self {
            Self::Guest(GuestError::Placement(_)) => FailureReason::InvalidSpec,
            Self::Syscalls(_) => FailureReason::SyscallProfileMissing,
            Self::Flows(_) | Self::User(_) | Self::Cid(_) | Self::Supervisor(_) | Self::Guest(_) => {
                FailureReason::VmBootFailed
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use strum::VariantArray;

    use super::*;

    #[test]
    fn reason_codes_match_serde_and_docs() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/agent.md");
        let page = std::fs::read_to_string(page).unwrap();
        for failure in FailureReason::VARIANTS {
            let name = failure.as_str();
            assert_eq!(serde_json::to_value(failure).unwrap(), name);
            assert!(page.contains(&format!("| `{name}` |")), "{name} is not in docs/reference/agent.md");
        }
    }

    #[test]
    fn classifies_boot_errors() {
        let error = BootError::from(SyscallError::NoImage("a".parse().unwrap()));
        assert_eq!(error.reason(), FailureReason::SyscallProfileMissing);
        let error = BootError::from(GuestError::Placement("no command".to_owned()));
        assert_eq!(error.reason(), FailureReason::InvalidSpec);
        let error = BootError::from(GuestError::MissingFile("qemu".into()));
        assert_eq!(error.reason(), FailureReason::VmBootFailed);
    }
}
