//! Errors from loading profiles and the files that they are checked against.

use std::io;
use std::path::PathBuf;

use nova_bundle::{BundleError, KeyError};
use nova_daemon::file_watch::ReadError;

use crate::ProfileError;

/// An error refreshing the profile store.
#[derive(Debug, thiserror::Error)]
pub enum ProfileStoreError {
    /// The verification keys are unusable.
    #[error("{0} (set in [profiles] keys)")]
    Keys(KeysError),
    /// The revocation list could not be updated.
    #[error("{0} (set in [profiles] bundle)")]
    Revocations(RevocationError),
    /// The profile directory could not be listed.
    #[error("{path}: {1}; create the directory and make it readable by the daemon's user", path = .0.display())]
    List(PathBuf, io::Error),
    /// The directory has more profiles than the given limit.
    #[error("{path} has more than {1} profiles; remove those that no pod needs", path = .0.display())]
    TooMany(PathBuf, usize),
    /// A profile could not be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A profile failed verification.
    #[error("{path}: {1}", path = .0.display())]
    Invalid(PathBuf, ProfileError),
    /// The serials file could not be written.
    #[error("{path} cannot be written: {1}; make its directory writable by the daemon's user", path = .0.display())]
    SaveSerials(PathBuf, io::Error),
}

#[derive(Debug, thiserror::Error)]
pub enum KeysError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("{} is not UTF-8", .0.display())]
    NotUtf8(PathBuf),
    #[error("{path}: {1}", path = .0.display())]
    Invalid(PathBuf, KeyError),
}

#[derive(Debug, thiserror::Error)]
pub enum RevocationError {
    #[error("{path} cannot be read: {1}; make it readable by the daemon's group", path = .0.display())]
    List(PathBuf, io::Error),
    #[error("{} has no bundle yet", .0.display())]
    NoBundle(PathBuf),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("{path}: {1}", path = .0.display())]
    Bundle(PathBuf, BundleError),
    #[error("{path}: {1}", path = .0.display())]
    Data(PathBuf, serde_json::Error),
    #[error("{}: its serial is {serial}, but this node has seen {highest}; publish a newer bundle", path.display())]
    Rollback { path: PathBuf, serial: u64, highest: u64 },
}
