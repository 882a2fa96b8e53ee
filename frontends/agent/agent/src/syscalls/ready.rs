//! Requests to the admin socket of the node's syscall supervisor.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_daemon::admin::{CallError, call_async};
use nova_proto::admin::syscalls::{EndpointProfile, Request};
use nova_proto::admin::{AdminError, Readiness};

/// A supervisor that takes longer than this is not serving its guests either.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A failed readiness probe. The message continues a sentence about the syscall supervisor.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error("is not ready; see `nova-syscall-supervisor ready`")]
    NotReady,
    #[error("rejected the probe: {0}")]
    Rejected(AdminError),
    #[error("is unreachable: {0}; start it and give this agent access to its socket")]
    Unreachable(io::Error),
    #[error("did not respond in time; check its log")]
    Timeout,
    #[error("sent an invalid response: {0}; restart it with this release")]
    Invalid(serde_json::Error),
}

impl From<CallError> for ProbeError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Rejected(error) => Self::Rejected(error),
            CallError::Timeout(_) => Self::Timeout,
            CallError::Unreachable(_, error) | CallError::Disconnected(_, error) => Self::Unreachable(error),
            CallError::Invalid(_, error) => Self::Invalid(error),
        }
    }
}

/// Queries readiness on the admin socket.
pub(super) async fn check(socket: &Path) -> Result<(), ProbeError> {
    let readiness: Readiness = call_async(socket, &Request::Ready, PROBE_TIMEOUT).await?;
    if readiness.ready { Ok(()) } else { Err(ProbeError::NotReady) }
}

/// Lists the endpoints and their active profiles.
pub(super) async fn profiles(socket: &Path) -> Result<Vec<EndpointProfile>, ProbeError> {
    Ok(call_async(socket, &Request::Profiles, PROBE_TIMEOUT).await?)
}

/// Asks the supervisor to read the endpoints file now. If that fails, it still notices the change with its next polls.
pub(super) async fn request_reload(socket: PathBuf) {
    let _ = call_async::<bool>(&socket, &Request::Reload, PROBE_TIMEOUT).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn requires_ready_response() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        assert!(matches!(check(&socket).await, Err(ProbeError::Unreachable(_))));

        let listener = UnixListener::bind(&socket).unwrap();
        for is_ready in [true, false] {
            let response = serde_json::json!({"result": {"ready": is_ready, "checks": [], "warnings": []}});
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
