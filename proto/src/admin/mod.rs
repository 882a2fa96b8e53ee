//! The admin sockets of all daemons, which carry one JSON request or [`Response`] per line.
//!
//! ```text
//! {"op":"ready"}   {"result":{"ready":true,"checks":[...],"warnings":[...]}}
//! on failure       {"error":{"code":"bad_input","message":"...","remedy":"..."}}
//! ```
//!
//! Every daemon responds to `ready` with a [`Readiness`]. An upgrade runs two releases side by side, so clients ignore
//! unknown fields and accept unknown codes, and a new field needs a default.

mod ready;
pub mod supervisor;
pub mod syscalls;

use serde::{Deserialize, Serialize};

pub use self::ready::{Problem, ProblemCode, Readiness, ReadinessCheck};

/// The envelope of a response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response<T, E = AdminError> {
    /// The request succeeded with this value.
    Result(T),
    /// The request failed.
    Error(E),
}

impl<T, E> From<Result<T, E>> for Response<T, E> {
    fn from(result: Result<T, E>) -> Self {
        result.map_or_else(Self::Error, Self::Result)
    }
}

impl<T, E> From<Response<T, E>> for Result<T, E> {
    fn from(response: Response<T, E>) -> Self {
        match response {
            Response::Result(value) => Ok(value),
            Response::Error(error) => Err(error),
        }
    }
}

/// An error response, with a suggested fix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}; {remedy}")]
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
    /// The pod, audit record or other object does not exist.
    NotFound,
    /// The audit record holds no decision, because the policy was never evaluated.
    NoDecision,
    /// There is no active policy to evaluate.
    NoPolicy,
    /// The client is not authorized.
    Forbidden,
    /// Too many clients are connected.
    Busy,
    /// The operation did not complete in time.
    Timeout,
    /// The operation failed on the node. Also stands for the codes of later releases.
    #[serde(other)]
    Failed,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::supervisor::{EndpointView, Prerequisite};
    use super::*;
    use crate::phase::{Phase, PhaseReason};

    #[test]
    fn accepts_codes_of_later_releases() {
        let error = json!({"error": {"code": "new", "message": "m", "remedy": "r"}});
        assert_eq!(
            from_value::<Response<()>>(error).unwrap(),
            Err(AdminError::new(ErrorCode::Failed, "m", "r")).into()
        );

        let check = json!({"name": "n", "ok": false, "code": "new", "message": "m", "new": 1});
        assert_eq!(from_value::<ReadinessCheck>(check).unwrap().problem, Some(Problem::other("m")));

        let endpoint = json!({"phase": "NEW", "reason": "new", "lacks": ["new", "credential:key"]});
        let endpoint: EndpointView = from_value(endpoint).unwrap();
        assert_eq!(endpoint.phase, Phase::Unknown);
        assert_eq!(endpoint.reason, PhaseReason::Unknown);
        assert_eq!(endpoint.lacks, [Prerequisite::Other("new".into()), Prerequisite::Credential("key".into())]);
    }
}
