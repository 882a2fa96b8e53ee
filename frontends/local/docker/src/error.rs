//! Error responses.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bollard_stubs::models::ErrorResponse;
use nova_local::files::OpenError;
use nova_local::home::StateError;
use nova_local_api::ErrorCode;

pub(crate) type Result<T, E = ApiError> = std::result::Result<T, E>;

/// A failed request, with its HTTP status.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    pub(crate) status: StatusCode,
    message: String,
}

/// A failure to start or to run a server.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("invalid --name: start with a letter, and use at most {max_len} of a-z, 0-9 and -")]
    InvalidName { max_len: usize },
    #[error("the server {name} is already running: stop it, or choose another --name")]
    AlreadyRunning { name: String },
    #[error("failed to listen on {path}: {cause}")]
    Listen { path: PathBuf, cause: io::Error },
    #[error("failed to read {path}; repair or delete it: {cause}")]
    DamagedRecord { path: PathBuf, cause: serde_json::Error },
    #[error(
        "containers from an earlier run exceed these flags: {cause}\nadd the missing flag, undo a `nova allow` with \
         `nova revoke`, choose another --name, or delete them and their files with `nova rm -f {names}`"
    )]
    ExceedsCeiling { cause: ApiError, names: String },
    #[error(transparent)]
    Request(#[from] ApiError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Node(#[from] nova_local_api::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl ApiError {
    /// Creates a 400 error, for a request that is malformed or that nova cannot honor.
    pub(crate) fn invalid(message: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Creates a 404 error.
    pub(crate) fn not_found(message: impl Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// Creates a 500 error.
    pub(crate) fn internal(message: impl Display) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    /// Creates a 400 error for one field or parameter.
    pub(crate) fn field(name: &str, cause: impl Display) -> Self {
        Self::invalid(format!("{name}: {cause:#}"))
    }

    /// Creates a 403 error, for a request that exceeds the ceiling.
    pub(crate) fn forbidden(message: impl Display) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    pub(crate) fn conflict(message: impl Display) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    pub(crate) fn new(status: StatusCode, message: impl Display) -> Self {
        Self { status, message: format!("{message:#}") }
    }
}

/// Names the field of a request that an error is about.
pub(crate) trait FieldContext<T> {
    fn field(self, name: &str) -> Result<T>;
}

impl<T, E: Display> FieldContext<T> for Result<T, E> {
    fn field(self, name: &str) -> Result<T> {
        self.map_err(|cause| ApiError::field(name, cause))
    }
}

impl From<nova_local_api::Error> for ApiError {
    fn from(error: nova_local_api::Error) -> Self {
        let status = match error.code {
            ErrorCode::InvalidArgument => StatusCode::BAD_REQUEST,
            ErrorCode::NotFound => StatusCode::NOT_FOUND,
            ErrorCode::AlreadyExists | ErrorCode::FailedPrecondition => StatusCode::CONFLICT,
            ErrorCode::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorCode::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error)
    }
}

impl From<StateError> for ApiError {
    fn from(error: StateError) -> Self {
        Self::internal(error)
    }
}

impl From<OpenError> for ApiError {
    fn from(error: OpenError) -> Self {
        Self::internal(error)
    }
}

impl From<io::Error> for ApiError {
    fn from(error: io::Error) -> Self {
        Self::internal(error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(ErrorResponse { message: self.message })).into_response()
    }
}
