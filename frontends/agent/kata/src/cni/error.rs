//! Errors in the JSON format defined by the CNI specification.

use serde::Serialize;

/// The latest supported version of the CNI specification.
pub(super) const LATEST_VERSION: &str = "1.0.0";

/// A CNI error code. Values below 100 are defined by the specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCode {
    /// The configuration uses an unsupported CNI version.
    IncompatibleVersion = 1,
    UnknownContainer = 3,
    /// Required environment variables are missing or invalid.
    InvalidEnvironment = 4,
    Io = 5,
    Decode = 6,
    InvalidConfig = 7,
    /// The runtime should retry later.
    TryAgain = 11,
    /// A delegated plugin returned an unexpected result.
    Ipam = 100,
}

/// An error reported to the container runtime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CniError {
    #[serde(rename = "cniVersion")]
    version: String,
    code: u32,
    msg: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    details: String,
}

impl CniError {
    /// Creates an error with a short message.
    pub fn new(code: ErrorCode, msg: impl Into<String>) -> Self {
        Self::from_parts(code as u32, msg.into(), String::new())
    }

    /// Creates an error from raw fields, such as those reported by a delegated plugin.
    pub(super) fn from_parts(code: u32, msg: String, details: String) -> Self {
        Self { version: LATEST_VERSION.to_owned(), code, msg, details }
    }

    /// Adds a cause or remedy.
    #[must_use]
    pub fn with_details(self, details: impl ToString) -> Self {
        Self { details: details.to_string(), ..self }
    }

    /// Sets the CNI version to match the configuration.
    pub(super) fn with_version(self, version: &str) -> Self {
        Self { version: version.to_owned(), ..self }
    }
}
