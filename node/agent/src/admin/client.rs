//! Asks a running agent something.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use super::{AdminResponse, AdminRequest, SOCKET_NAME};

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// Nobody listens.
    #[error("no nova-agent answers at {path}: start one with `nova-agent run`, or name its folder with --run-dir")]
    NotRunning {
        /// Where.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// The conversation broke off.
    #[error("nova-agent went away before it answered; its log says why")]
    Disconnected(#[source] io::Error),
    /// The agent said no.
    #[error("{0}")]
    Rejected(String),
}

/// Sends `request` to the agent of `run_dir` and waits for its answer.
///
/// # Errors
/// When no agent answers, or when it refuses.
pub fn send_request(run_dir: &Path, request: &AdminRequest) -> Result<AdminResponse, ClientError> {
    let path = run_dir.join(SOCKET_NAME);
    let mut stream = match UnixStream::connect(&path) {
        Ok(stream) => stream,
        Err(source) => return Err(ClientError::NotRunning { path, source }),
    };
    let mut text = serde_json::to_string(request).map_err(|error| ClientError::Disconnected(error.into()))?;
    text.push('\n');
    stream.write_all(text.as_bytes()).map_err(ClientError::Disconnected)?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).map_err(ClientError::Disconnected)?;
    let response: AdminResponse = serde_json::from_str(&line).map_err(|error| ClientError::Disconnected(error.into()))?;
    match response.error {
        Some(error) if !response.ok => Err(ClientError::Rejected(error)),
        _ => Ok(response),
    }
}
