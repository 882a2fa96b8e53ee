//! Why a bundle was not taken.

use nova_bundle::{BundleError, KeyError};
use nova_daemon::file_watch::ReadError;
use nova_engine::engine::LoadError;
use thiserror::Error;

use super::http::BundleFetchError;
use super::store::StoreError;

/// Why a bundle was not taken. The text says what to do; [`Refusal::reason`] is the closed set for metrics and status.
#[derive(Debug, Error)]
pub enum BundleRejection {
    /// The bundle's file cannot be read.
    #[error(transparent)]
    Read(ReadError),
    /// The server gave no bundle.
    #[error(transparent)]
    Fetch(BundleFetchError),
    /// The verifier keys cannot be read.
    #[error("verifier keys: {0}")]
    Keys(ReadError),
    /// The verifier keys are not of the form we read.
    #[error("verifier keys: {0}")]
    KeyFormat(KeyError),
    /// The bundle does not verify.
    #[error("{0}; publish a bundle that nova-policy made and signed for this node")]
    Bundle(BundleError),
    /// It has the rules of one workload, and this supervisor is not dedicated to that one.
    #[error(
        "it has the rules of workload {0} alone and is for the supervisor with `dedicated = \"{0}\"`; publish one here that was built \
         without --only"
    )]
    ForOneWorkload(String),
    /// The bundle's manifest has no serial.
    #[error("the manifest has no metadata.serial; build it with nova-policy")]
    NoSerial,
    /// The bundle is older than one that was active.
    #[error(
        "serial {offered} is too old, {minimum} or more is needed; publish with a higher serial, also to go back to older rules"
    )]
    Serial {
        /// Serial of the bundle.
        offered: u64,
        /// Least serial that would be accepted.
        minimum: u64,
    },
    /// A stored bundle is not the one that its name says.
    #[error("the stored bundle {named} has serial {found} inside; remove it from the store")]
    Misnamed {
        /// Serial in the file's name.
        named: u64,
        /// Serial in its manifest.
        found: u64,
    },
    /// The engine cannot use the bundle, or decides the test vectors in it wrongly.
    #[error("{0}; build it with the nova-policy of this release")]
    Load(LoadError),
    /// The bundle cannot be stored.
    #[error("{0}: {source}", source = cause(.0))]
    Store(StoreError),
}

impl BundleRejection {
    /// The label, out of a closed set.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Read(ReadError::Missing(_)) => "bundle_missing",
            Self::Read(ReadError::TooLarge { .. }) => "too_large",
            Self::Read(_) => "bundle_unreadable",
            Self::Fetch(BundleFetchError::Ca(_)) => "server_ca",
            Self::Fetch(BundleFetchError::Unreachable { .. }) => "server_unreachable",
            Self::Fetch(BundleFetchError::TimedOut { .. }) => "server_timeout",
            Self::Fetch(BundleFetchError::Redirect { .. }) => "server_redirect",
            Self::Fetch(BundleFetchError::Status { .. }) => "server_status",
            Self::Fetch(BundleFetchError::TooLarge { .. }) => "too_large",
            Self::Keys(_) | Self::KeyFormat(_) => "verification_keys",
            Self::Bundle(error) => error.reason(),
            Self::ForOneWorkload(_) => "for_one_workload",
            Self::NoSerial => "no_serial",
            Self::Serial { .. } => "older_serial",
            Self::Misnamed { .. } => "misnamed",
            Self::Load(error) => error.reason(),
            Self::Store(_) => "store_failed",
        }
    }

    /// Whether a stored bundle is not what was stored there. Whatever else is wrong with one, it was active once.
    pub(super) fn is_corruption(&self) -> bool {
        matches!(self, Self::Read(_) | Self::Bundle(BundleError::Archive(_)) | Self::Misnamed { .. })
    }

    /// Whether the cause may pass although neither file changes: the clock moves, disks are emptied, writers finish.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Store(_) | Self::Read(ReadError::ChangedDuringRead(_) | ReadError::Io { .. }) => true,
            Self::Bundle(error) => matches!(error, BundleError::Expired(_) | BundleError::NotYetValid(_)),
            _ => false,
        }
    }
}

fn cause(error: &StoreError) -> String {
    std::error::Error::source(error).map(ToString::to_string).unwrap_or_default()
}
