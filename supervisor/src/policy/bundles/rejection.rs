//! The reasons for rejecting a bundle.

use nova_bundle::{BundleError, KeyError};
use nova_daemon::file_watch::ReadError;
use nova_engine::engine::LoadError;
use nova_proto::admin::ProblemCode;
use thiserror::Error;

use super::http::BundleFetchError;
use super::store::StoreError;

/// The reason why a bundle was rejected. Its message includes a remedy, and [`Self::reason`] gives a stable code for
/// metrics and status.
#[derive(Debug, Error)]
pub enum BundleLoadError {
    #[error(transparent)]
    Read(ReadError),
    #[error(transparent)]
    Fetch(BundleFetchError),
    #[error("verifier keys: {0}")]
    Keys(ReadError),
    #[error("verifier keys: {0}")]
    KeyFormat(KeyError),
    #[error("{0}; publish a bundle built and signed by nova-policy for this node")]
    Bundle(BundleError),
    /// The bundle is scoped to a workload that this supervisor is not dedicated to.
    #[error(
        "the bundle contains only the rules of workload {0} and is meant for the supervisor with `dedicated \
         = \"{0}\"`; publish one here that was built without --only"
    )]
    ForOneWorkload(String),
    #[error("the manifest has no metadata.serial; build it with nova-policy")]
    NoSerial,
    /// The bundle is older than one that was active.
    #[error(
        "serial {offered} is too old, {minimum} or more is needed; publish with a higher serial, even to \
         roll back to older rules"
    )]
    Serial { offered: u64, minimum: u64 },
    /// A stored bundle's serial does not match its file name.
    #[error("the stored bundle {named} contains serial {found}; remove it from the store")]
    Misnamed { named: u64, found: u64 },
    /// The engine could not load the bundle, or failed its test vectors.
    #[error(transparent)]
    Load(LoadError),
    #[error("{0}: {source}", source = cause(.0))]
    Store(StoreError),
}

impl BundleLoadError {
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Read(ReadError::Missing(_)) => "bundle_missing",
            Self::Read(ReadError::TooLarge { .. }) => "too_large",
            Self::Read(_) => "bundle_unreadable",
            Self::Fetch(BundleFetchError::Ca(_)) => "server_ca",
            Self::Fetch(BundleFetchError::ClientCertificate(_)) => "client_certificate",
            Self::Fetch(BundleFetchError::Token(_)) => "client_token",
            Self::Fetch(BundleFetchError::Unauthorized { .. }) => "server_unauthorized",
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

    /// Returns the category that `ready` reports.
    pub(super) fn code(&self) -> ProblemCode {
        match self {
            Self::Bundle(BundleError::Signature(_) | BundleError::UnknownKey(_)) => ProblemCode::PolicyWrongKey,
            Self::Bundle(BundleError::Expired(_)) => ProblemCode::PolicyExpired,
            Self::Fetch(BundleFetchError::Unreachable { .. } | BundleFetchError::TimedOut { .. }) => {
                ProblemCode::PolicyUnreachable
            }
            Self::Store(_) => ProblemCode::PolicyStore,
            _ => ProblemCode::PolicyRejected,
        }
    }

    /// Returns whether the stored file is corrupt. After any other error, the bundle is known to have been active once.
    pub(super) fn is_corruption(&self) -> bool {
        matches!(self, Self::Read(_) | Self::Bundle(BundleError::Archive(_)) | Self::Misnamed { .. })
    }

    /// Returns whether the cause can clear without a change to the files, as with a wrong clock, a full disk or a write
    /// in progress.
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
