//! The API of the local node, which `nova node` serves on a Unix socket.
//!
//! Each message is one line of JSON. The node sends a [`Greeting`], the client sends one [`Request`], and the node
//! answers with the [result](Call::Output) or an [`Error`] in the envelope of the admin sockets. After [`Watch`], it
//! then sends one [`Event`] per line.
//!
//! A change that the node has begun is completed even if the client disconnects. Every call except [`Signal`] can be
//! repeated after a lost connection.

#![warn(missing_docs)]

mod calls;
mod grant;
mod record;
mod spec;
mod status;
mod storage;

use serde::{Deserialize, Serialize};

pub use self::calls::*;
pub use self::grant::*;
pub use self::record::*;
pub use self::spec::*;
pub use self::status::*;
pub use self::storage::*;

/// Incremented with every incompatible change. [`Greeting`] and [`Shutdown`] never change, so that any client can
/// recognize and stop any node.
pub const API_VERSION: u32 = 6;
/// Maximum length of a request, in bytes. It exceeds Linux's limit on a command and its environment.
pub const MAX_REQUEST_LEN: u64 = 8 << 20;

/// The node's first message on each connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// The node's [`API_VERSION`].
    pub api_version: u32,
    /// The release of nova, such as `0.1.0`.
    pub version: String,
}

impl Greeting {
    /// Returns the greeting of this build.
    pub fn current() -> Self {
        Self { api_version: API_VERSION, version: env!("CARGO_PKG_VERSION").to_owned() }
    }
}

/// A failed call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The class of the failure, for programs.
    pub code: ErrorCode,
    /// The human-readable cause and remedy.
    pub message: String,
}

impl Error {
    /// Creates an error. The alternate form of `message` is used, in which an error chain includes its causes.
    pub fn new(code: ErrorCode, message: impl std::fmt::Display) -> Self {
        Self { code, message: format!("{message:#}") }
    }
}

/// The classes of [`Error`]. They have the meanings of the gRPC status codes of the same names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// The request is malformed, or describes an invalid workload or grant.
    InvalidArgument,
    /// The workload, image or grant does not exist.
    NotFound,
    /// Another workload has the name or the ID.
    AlreadyExists,
    /// The state of the workload or of the host does not permit the call.
    FailedPrecondition,
    /// The node or a supervisor is not responding.
    Unavailable,
    /// Any other failure, such as a full disk.
    Internal,
}
