//! The response envelope of the admin protocol.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A response on the admin socket.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminResponse {
    /// The request succeeded with this value.
    Result(Value),
    /// The request failed.
    Error(AdminError),
}

/// An error response, with a suggested fix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminError {
    /// The machine-readable error category.
    pub code: ErrorCode,
    /// A human-readable description.
    pub message: String,
    /// A suggested fix for the operator.
    pub remedy: String,
}

impl AdminError {
    /// Creates an error. Every error must have a remedy.
    pub fn new(code: ErrorCode, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { code, message: message.into(), remedy: remedy.into() }
    }
}

/// The category of an [`AdminError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// The request is invalid.
    BadInput,
    /// No audit record has the given decision ID.
    NotFound,
    /// The audit record holds no decision, because the policy was never evaluated.
    NoDecision,
    /// There is no active policy to evaluate.
    NoPolicy,
    /// The client is not authorized.
    Forbidden,
    /// Too many clients are connected.
    Busy,
    /// An internal error occurred on the node.
    Failed,
}
