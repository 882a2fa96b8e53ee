//! Requests to the admin socket of the node's syscall supervisor.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_daemon::admin::{AdminError, AdminResponse};
use nova_daemon::unix::UnixStream;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

/// A supervisor that takes longer than this is not serving its guests either.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum response length in bytes.
const MAX_RESPONSE_LEN: u64 = 16 * 1024 * 1024;

/// A failed readiness probe. The message continues a sentence about the syscall supervisor.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error("is not ready; see `nova-syscall-supervisor ready`")]
    NotReady,
    #[error("rejected the probe: {}; {}", .0.message, .0.remedy)]
    Rejected(AdminError),
    #[error("is unreachable: {0}; start it and give this agent access to its socket")]
    Unreachable(io::Error),
    #[error("did not respond in time; check its log")]
    Timeout,
}

/// Queries readiness on the admin socket.
pub(super) async fn check(socket: &Path) -> Result<(), ProbeError> {
    let response = request(socket, "ready").await?;
    if response["ready"] == true { Ok(()) } else { Err(ProbeError::NotReady) }
}

/// Lists the endpoints and their active profiles.
pub(super) async fn profiles(socket: &Path) -> Result<Value, ProbeError> {
    request(socket, "profiles").await
}

async fn request(socket: &Path, op: &str) -> Result<Value, ProbeError> {
    match timeout(PROBE_TIMEOUT, query(socket, op)).await {
        Ok(Ok(AdminResponse::Result(response))) => Ok(response),
        Ok(Ok(AdminResponse::Error(error))) => Err(ProbeError::Rejected(error)),
        Ok(Err(error)) => Err(ProbeError::Unreachable(error)),
        Err(_) => Err(ProbeError::Timeout),
    }
}

/// Asks the supervisor to read the endpoints file now. If that fails, it still notices the change with its next polls.
pub(super) async fn request_reload(socket: PathBuf) {
    let _ = timeout(PROBE_TIMEOUT, query(&socket, "reload")).await;
}

async fn query(socket: &Path, op: &str) -> io::Result<AdminResponse> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(format!("{{\"op\":\"{op}\"}}\n").as_bytes()).await?;

    let mut line = Vec::new();
    BufReader::new(stream.take(MAX_RESPONSE_LEN)).read_until(b'\n', &mut line).await?;
    Ok(serde_json::from_slice(&line)?)
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn requires_ready_response() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        assert!(matches!(check(&socket).await, Err(ProbeError::Unreachable(_))));

        let listener = UnixListener::bind(&socket).unwrap();
        for (response, is_ready) in [("{\"result\":{\"ready\":true}}", true), ("{\"result\":{\"ready\":false}}", false)]
        {
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 15];
                stream.read_exact(&mut request).await.unwrap();
                assert_eq!(request, *b"{\"op\":\"ready\"}\n");
                stream.write_all(format!("{response}\n").as_bytes()).await.unwrap();
            };

            let (result, ()) = tokio::join!(check(&socket), server);
            assert_eq!(result.is_ok(), is_ready, "{result:?}");
        }
    }
}
