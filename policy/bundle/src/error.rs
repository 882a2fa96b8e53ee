//! Bundle verification errors.

use std::time::{Duration, UNIX_EPOCH};

use thiserror::Error;

/// An error that causes a bundle to be rejected. The codes from [`BundleError::reason`] are stable; the messages are
/// not.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BundleError {
    /// The bundle exceeds a size limit.
    #[error("bundle exceeds the limit of {0}")]
    TooLarge(&'static str),
    /// The bundle is not a complete gzipped tar archive.
    #[error("the bundle cannot be unpacked: {0}")]
    Archive(String),
    /// An entry is not a regular file, or its name is not a normalized relative path.
    #[error("entry {0:?}: {1}")]
    Entry(String, &'static str),
    /// Two entries have the same name.
    #[error("duplicate entry {0:?}")]
    DuplicateEntry(String),
    /// The bundle is a delta bundle, whose files are not covered by signatures.
    #[error("delta bundles are not supported: {0:?}")]
    Delta(String),
    /// The bundle has no signature file.
    #[error("the bundle is not signed: no .signatures.json")]
    Unsigned,
    /// The signature file is malformed.
    #[error(".signatures.json: {0}")]
    SignaturesFile(String),
    /// The signature token is not a supported JWT.
    #[error("the signature token cannot be read: {0}")]
    Token(String),
    /// The token names a key that is not configured.
    #[error("no verification key with id {0:?}")]
    UnknownKey(String),
    /// The key uses an unsupported algorithm.
    #[error("key {0:?} has algorithm {1:?}: use ES256, EdDSA or RS256")]
    KeyAlgorithm(String, String),
    /// The key could not be parsed.
    #[error("key {0:?} cannot be read: {1}")]
    Key(String, String),
    /// The token's `alg` differs from the algorithm configured for its key.
    #[error("token algorithm does not match its key")]
    AlgorithmMismatch,
    /// The signature is invalid.
    #[error("the signature does not verify with key {0:?}")]
    Signature(String),
    /// The bundle was signed for another node.
    #[error("signed for scope {actual:?}, expected {expected:?}")]
    Scope {
        /// The scope of this node.
        expected: String,
        /// The scope in the token.
        actual: String,
    },
    /// The bundle expired at this time, in Unix seconds.
    #[error("expired at {}", rfc3339(*.0))]
    Expired(u64),
    /// The bundle's validity period starts at this later time, in Unix seconds.
    #[error("not valid before {}: check the clocks", rfc3339(*.0))]
    NotYetValid(u64),
    /// The bundle contains a file that the signature does not list.
    #[error("file {0:?} is not covered by the signature")]
    Unlisted(String),
    /// The signature lists a file that the bundle does not contain.
    #[error("file {0:?} is signed but not in the bundle")]
    Missing(String),
    /// A file is hashed with an algorithm other than SHA-256, SHA-384 or SHA-512.
    #[error("file {0:?} is hashed with {1:?}: use SHA-256, SHA-384 or SHA-512")]
    HashAlgorithm(String, String),
    /// A file's digest differs from the signed one.
    #[error("file {0:?} does not match its signed digest")]
    Digest(String),
    /// A structured file is not a single strict JSON document.
    #[error("file {0:?} is not valid strict JSON: {1}")]
    Json(String, String),
    /// The manifest is missing or invalid.
    #[error(".manifest: {0}")]
    Manifest(String),
    /// The bundle declares a Rego version other than 1.
    #[error("Rego version {0} is not supported: use 1")]
    RegoVersion(i64),
    /// A package or data path is not covered by the manifest's roots.
    #[error("{0:?} is outside the roots of the manifest")]
    OutsideRoots(String),
    /// Two data files define the same path.
    #[error("data path {0:?} is defined twice")]
    DataConflict(String),
    /// A Rego module has a syntax error.
    #[error("module {0:?} does not parse: {1}")]
    Module(String, String),
    /// A data file is in an unsupported format.
    #[error("file {0:?} is not supported: data must be in data.json")]
    UnsupportedFile(String),
    /// The bundle is not newer than the active one.
    #[error("serial {actual:?} is not newer than {active}")]
    OlderSerial {
        /// The serial of the bundle, if it has one.
        actual: Option<u64>,
        /// The serial of the active bundle.
        active: u64,
    },
}

impl BundleError {
    /// Returns the stable error code used in logs, metrics and JSON output.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::TooLarge(_) => "too_large",
            Self::Archive(_) => "bad_archive",
            Self::Entry(..) => "bad_entry",
            Self::DuplicateEntry(_) => "duplicate_entry",
            Self::Delta(_) => "delta_bundle",
            Self::Unsigned => "unsigned",
            Self::SignaturesFile(_) => "bad_signatures_file",
            Self::Token(_) => "bad_token",
            Self::UnknownKey(_) => "unknown_key",
            Self::KeyAlgorithm(..) => "key_algorithm",
            Self::Key(..) => "bad_key",
            Self::AlgorithmMismatch => "algorithm_mismatch",
            Self::Signature(_) => "bad_signature",
            Self::Scope { .. } => "scope_mismatch",
            Self::Expired(_) => "expired",
            Self::NotYetValid(_) => "not_yet_valid",
            Self::Unlisted(_) => "unlisted_file",
            Self::Missing(_) => "missing_file",
            Self::HashAlgorithm(..) => "hash_algorithm",
            Self::Digest(_) => "digest_mismatch",
            Self::Json(..) => "bad_json",
            Self::Manifest(_) => "bad_manifest",
            Self::RegoVersion(_) => "rego_version",
            Self::OutsideRoots(_) => "outside_roots",
            Self::DataConflict(_) => "data_conflict",
            Self::Module(..) => "bad_module",
            Self::UnsupportedFile(_) => "unsupported_file",
            Self::OlderSerial { .. } => "older_serial",
        }
    }
}

fn rfc3339(unix_seconds: u64) -> humantime::Rfc3339Timestamp {
    // `humantime` cannot format times after the year 9999, and a bundle's times are external input.
    const MAX_SECONDS: u64 = 253_402_300_799;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(unix_seconds.min(MAX_SECONDS)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_times_as_rfc3339() {
        assert_eq!(BundleError::Expired(1_000_000_000).to_string(), "expired at 2001-09-09T01:46:40Z");
        let far_future = BundleError::NotYetValid(u64::MAX);
        assert_eq!(far_future.to_string(), "not valid before 9999-12-31T23:59:59Z: check the clocks");
    }
}
