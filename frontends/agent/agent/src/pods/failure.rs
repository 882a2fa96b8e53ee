//! The closed set of pod failure reasons reported to the controller and to operators.

use serde::{Deserialize, Serialize};

use crate::guest::GuestError;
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

impl FailureReason {
    /// Returns the reason code used in reports and admin responses.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Classifies an error from booting a guest.
    pub(crate) fn from_boot_error(error: &anyhow::Error) -> Self {
        match error.downcast_ref() {
            Some(GuestError::Placement(_)) => Self::InvalidSpec,
            _ if error.is::<SyscallError>() => Self::SyscallProfileMissing,
            _ => Self::VmBootFailed,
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
        let error = anyhow::Error::new(SyscallError::NoImage("a".parse().unwrap()));
        assert_eq!(FailureReason::from_boot_error(&error), FailureReason::SyscallProfileMissing);
        let error = anyhow::Error::new(GuestError::Placement("no command".to_owned()));
        assert_eq!(FailureReason::from_boot_error(&error), FailureReason::InvalidSpec);
        assert_eq!(FailureReason::from_boot_error(&anyhow::Error::msg("no qemu")), FailureReason::VmBootFailed);
    }
}
