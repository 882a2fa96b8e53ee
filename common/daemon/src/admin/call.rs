//! Sends one request to an admin socket, and decodes its response.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_proto::admin::{AdminError, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};

use super::server::REQUEST_TIMEOUT;

/// Maximum response size for commands, in bytes. A node with thousands of endpoints returns a few MiB.
const MAX_RESPONSE_LEN: u64 = 256 << 20;
/// Maximum response size for daemons, which query many supervisors at once, any of which may be compromised.
const MAX_ASYNC_RESPONSE_LEN: u64 = 8 << 20;

/// A failed admin request. Each variant but the last has the socket's path.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The connection could not be opened.
    #[error("cannot reach {0}: {1}")]
    Unreachable(PathBuf, io::Error),
    /// No response arrived in time.
    #[error("{0} is not responding: timed out")]
    Timeout(PathBuf),
    /// The connection failed before a response arrived.
    #[error("{0} is not responding: {1}")]
    Disconnected(PathBuf, io::Error),
    /// The response is not of the expected type.
    #[error("{0} sent an invalid admin socket response: {1}")]
    Invalid(PathBuf, serde_json::Error),
    /// The daemon responded with an error.
    #[error(transparent)]
    Rejected(AdminError),
}

/// Sends a request and blocks until the response arrives, for slightly longer than [`REQUEST_TIMEOUT`].
pub fn call<T: DeserializeOwned>(socket: &Path, request: &impl Serialize) -> Result<T, CallError> {
    call_with_timeout(socket, request, Some(REQUEST_TIMEOUT + Duration::from_secs(5)))
}

/// Like [`call`], with another timeout for each read and write, or with none.
pub fn call_with_timeout<T: DeserializeOwned>(
    socket: &Path,
    request: &impl Serialize,
    timeout: Option<Duration>,
) -> Result<T, CallError> {
    let stream = UnixStream::connect(socket).map_err(|error| CallError::Unreachable(socket.to_owned(), error))?;
    decode(socket, exchange(&stream, request, timeout))
}

/// Sends a request without blocking the thread. `timeout` covers the whole exchange.
pub async fn call_async<T: DeserializeOwned>(
    socket: &Path,
    request: &impl Serialize,
    timeout: Duration,
) -> Result<T, CallError> {
    let call = async {
        let stream = crate::net::unix::UnixStream::connect(socket).await;
        let stream = stream.map_err(|error| CallError::Unreachable(socket.to_owned(), error))?;
        decode(socket, exchange_async(stream, request).await)
    };
    tokio::time::timeout(timeout, call).await.map_err(|_| CallError::Timeout(socket.to_owned()))?
}

fn exchange(mut stream: &UnixStream, request: &impl Serialize, timeout: Option<Duration>) -> io::Result<Vec<u8>> {
    stream.set_read_timeout(timeout)?;
    stream.set_write_timeout(timeout)?;
    let written = stream.write_all(&encode(request)?);

    let mut line = Vec::new();
    BufReader::new(stream.take(MAX_RESPONSE_LEN)).read_until(b'\n', &mut line)?;
    require_response(line, written)
}

async fn exchange_async(mut stream: crate::net::unix::UnixStream, request: &impl Serialize) -> io::Result<Vec<u8>> {
    let written = stream.write_all(&encode(request)?).await;

    let mut line = Vec::new();
    tokio::io::BufReader::new(stream.take(MAX_ASYNC_RESPONSE_LEN)).read_until(b'\n', &mut line).await?;
    require_response(line, written)
}

/// Prefers a response to a failed write, because the server may reject a client before it reads the request.
fn require_response(line: Vec<u8>, written: io::Result<()>) -> io::Result<Vec<u8>> {
    if line.is_empty() {
        written?;
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the daemon closed the connection"));
    }
    Ok(line)
}

fn encode(request: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    Ok(line)
}

fn decode<T: DeserializeOwned>(socket: &Path, line: io::Result<Vec<u8>>) -> Result<T, CallError> {
    let line = line.map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => CallError::Timeout(socket.to_owned()),
        _ => CallError::Disconnected(socket.to_owned(), error),
    })?;

    let response: Response<T> =
        serde_json::from_slice(&line).map_err(|error| CallError::Invalid(socket.to_owned(), error))?;
    Result::from(response).map_err(CallError::Rejected)
}
