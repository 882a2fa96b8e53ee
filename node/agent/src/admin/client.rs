//! Blocking client for the agent's admin socket.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use super::{AdminRequest, AdminResponse, SOCKET_NAME};

/// An error from an admin request.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("no nova-agent is listening on {path}: start one with `nova-agent run`, or set --run-dir")]
    NotRunning { path: PathBuf, source: io::Error },
    /// The connection failed before a complete response arrived.
    #[error("nova-agent closed the connection without responding; check its log")]
    Disconnected(#[source] io::Error),
    #[error("{0}")]
    Rejected(String),
}

/// Sends `request` to the agent running in `run_dir` and waits for the response.
pub fn send_request(run_dir: &Path, request: &AdminRequest) -> Result<AdminResponse, ClientError> {
    let path = run_dir.join(SOCKET_NAME);
    let mut stream = UnixStream::connect(&path).map_err(|source| ClientError::NotRunning { path, source })?;

    let mut text = serde_json::to_string(request).map_err(|error| ClientError::Disconnected(error.into()))?;
    text.push('\n');
    stream.write_all(text.as_bytes()).map_err(ClientError::Disconnected)?;

    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).map_err(ClientError::Disconnected)?;
    let response: AdminResponse =
        serde_json::from_str(&line).map_err(|error| ClientError::Disconnected(error.into()))?;
    match response.error {
        Some(error) if !response.ok => Err(ClientError::Rejected(error)),
        _ => Ok(response),
    }
}
