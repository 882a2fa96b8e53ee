//! Failures as the specification wants them: JSON on standard output, which the runtime shows to people.

use serde::Serialize;

/// The newest version of the specification that this plugin speaks.
pub(super) const LATEST_VERSION: &str = "1.0.0";

/// What kind of failure it is. Those below 100 are the specification's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCode {
    /// The configuration is for a version that the plugin does not speak.
    IncompatibleVersion = 1,
    /// Variables are missing or not valid.
    InvalidEnvironment = 4,
    /// Something cannot be read or written.
    Io = 5,
    /// The configuration is not JSON of the right shape.
    Decode = 6,
    /// The configuration's values do not fit.
    InvalidConfig = 7,
    /// The IPAM plugin did something unexpected.
    Ipam = 100,
}

/// A failure that the runtime reads.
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
    /// A failure with a short message.
    #[must_use]
    pub fn new(code: ErrorCode, msg: impl Into<String>) -> Self {
        Self::from_parts(code as u32, msg.into(), String::new())
    }

    /// What another plugin reported.
    pub(super) fn from_parts(code: u32, msg: String, details: String) -> Self {
        Self { version: LATEST_VERSION.to_owned(), code, msg, details }
    }

    /// Adds what led to it, or what to do.
    #[must_use]
    pub fn with_details(self, details: impl ToString) -> Self {
        Self { details: details.to_string(), ..self }
    }

    /// For a configuration of this version.
    pub(super) fn with_version(self, version: &str) -> Self {
        Self { version: version.to_owned(), ..self }
    }
}
