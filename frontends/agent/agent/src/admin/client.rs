//! Blocking client for the agent's admin socket.

use std::io;
use std::path::{Path, PathBuf};

use nova_daemon::admin::{CallError, call_with_timeout};
use nova_proto::admin::AdminError;
use serde::de::DeserializeOwned;

use super::{AdminRequest, SOCKET_NAME};

/// An error from an admin request.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("no nova-agent is listening on {path}: start one with `nova-agent run`, or set --run-dir")]
    NotRunning { path: PathBuf, source: io::Error },
    #[error("{0}; check the agent's log, and that it is of this release")]
    NoResponse(CallError),
    #[error(transparent)]
    Rejected(AdminError),
}

/// Sends `request` to the agent running in `run_dir` and waits for the result, whose type the request documents.
pub fn send_request<T: DeserializeOwned>(run_dir: &Path, request: &AdminRequest) -> Result<T, ClientError> {
    call_with_timeout(&run_dir.join(SOCKET_NAME), request, None).map_err(|error| match error {
        CallError::Unreachable(path, source) => ClientError::NotRunning { path, source },
        CallError::Rejected(error) => ClientError::Rejected(error),
        error => ClientError::NoResponse(error),
    })
}
