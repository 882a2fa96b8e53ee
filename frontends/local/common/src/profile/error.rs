//! The errors of profiles and recordings.

use std::io;
use std::path::PathBuf;

use nova_bundle::KeyError;
use nova_proto::ids::InvalidIdError;

use crate::home::StateError;

/// A failure to read, change or apply a syscall profile.
#[derive(Debug, thiserror::Error)]
pub enum ProfileError {
    #[error("failed to read {path}; delete it and record again: {cause}")]
    DamagedRecording { path: PathBuf, cause: Box<ProfileError> },
    #[error("the syscall profile of {id} is unusable; remove it with `nova profile rm {id}`: {cause}")]
    Unusable { id: String, cause: Box<ProfileError> },
    #[error("it is for another image")]
    OtherImage,
    #[error("the profile has changed meanwhile: run this command again")]
    Superseded,
    #[error("cannot remove them while workload {workload} is recorded or enforced: {remedy}")]
    InUse { workload: String, remedy: String },
    #[error("the syscall supervisor is not responding: run `nova doctor`")]
    SupervisorUnavailable,
    #[error(
        "{name} has changed, and its syscall profile is for the previous image: run it with --record and approve the \
         recording, or run `nova profile rm {previous}` to go without a profile"
    )]
    ImageChanged { name: String, previous: String },
    #[error(transparent)]
    Id(#[from] InvalidIdError),
    #[error(transparent)]
    Invalid(#[from] nova_profile::ProfileError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Io(#[from] io::Error),
}
