//! What every answer looks like.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// An answer.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminResponse {
    /// What was asked for.
    Result(Value),
    /// Why there is no answer.
    Error(AdminError),
}

/// Why there is no answer, and what to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminError {
    /// The kind of failure.
    pub code: ErrorCode,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub remedy: String,
}

impl AdminError {
    /// A failure; it always has a remedy.
    pub fn new(code: ErrorCode, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { code, message: message.into(), remedy: remedy.into() }
    }
}

/// Kinds of failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// The question is wrong.
    BadInput,
    /// No audit line has this decision id.
    NotFound,
    /// The audit line holds no decision: policy was never asked.
    NoDecision,
    /// There is no active policy to decide on.
    NoPolicy,
    /// The asker may not ask.
    Forbidden,
    /// Too many clients.
    Busy,
    /// Something on this node failed.
    Failed,
}
