//! The API error code of each failure that can end a call.

use nova_daemon::error_chain::format_error_chain;
use nova_local_api::{Error, ErrorCode};

use crate::grant::GrantError;
use crate::home::StateError;
use crate::host::file_limit::FileLimitError;
use crate::pod::InvalidSpecError;
use crate::profile::ProfileError;
use crate::rules::RuleError;
use crate::secret::SecretError;
use crate::volume::VolumeError;

impl From<StateError> for Error {
    fn from(error: StateError) -> Self {
        Self::new(ErrorCode::Internal, format_error_chain(&error))
    }
}

impl From<InvalidSpecError> for Error {
    fn from(error: InvalidSpecError) -> Self {
        Self::new(ErrorCode::InvalidArgument, format_error_chain(&error))
    }
}

impl From<GrantError> for Error {
    fn from(error: GrantError) -> Self {
        Self::new(ErrorCode::InvalidArgument, format_error_chain(&error))
    }
}

impl From<RuleError> for Error {
    fn from(error: RuleError) -> Self {
        Self::new(ErrorCode::InvalidArgument, format_error_chain(&error))
    }
}

impl From<FileLimitError> for Error {
    fn from(error: FileLimitError) -> Self {
        Self::new(ErrorCode::FailedPrecondition, format_error_chain(&error))
    }
}

impl From<SecretError> for Error {
    fn from(error: SecretError) -> Self {
        let code = match error {
            SecretError::Empty | SecretError::InvalidValue => ErrorCode::InvalidArgument,
            SecretError::State(_) | SecretError::Io(_) => ErrorCode::Internal,
            _ => ErrorCode::FailedPrecondition,
        };
        Self::new(code, format_error_chain(&error))
    }
}

impl From<VolumeError> for Error {
    fn from(error: VolumeError) -> Self {
        let code = match error {
            VolumeError::InvalidName { .. } => ErrorCode::InvalidArgument,
            VolumeError::State(_) => ErrorCode::Internal,
            _ => ErrorCode::FailedPrecondition,
        };
        Self::new(code, format_error_chain(&error))
    }
}

impl From<ProfileError> for Error {
    fn from(error: ProfileError) -> Self {
        let code = match error {
            ProfileError::Id(_) | ProfileError::Invalid(_) => ErrorCode::InvalidArgument,
            ProfileError::SupervisorUnavailable => ErrorCode::Unavailable,
            ProfileError::Key(_) | ProfileError::State(_) | ProfileError::Io(_) => ErrorCode::Internal,
            _ => ErrorCode::FailedPrecondition,
        };
        Self::new(code, format_error_chain(&error))
    }
}
