//! Readiness probe for the node's syscall supervisor.

use std::io;
use std::path::Path;
use std::time::Duration;

use nova_daemon::admin::AdminResponse;
use nova_daemon::unix::UnixStream;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

/// A supervisor that takes longer than this is not serving its guests either.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum response length in bytes.
const MAX_RESPONSE_LEN: u64 = 1024 * 1024;

/// Queries readiness on the admin socket. The error includes a remedy.
pub(super) async fn check(socket: &Path) -> Result<(), String> {
    let problem = match timeout(PROBE_TIMEOUT, query_ready(socket)).await {
        Ok(Ok(AdminResponse::Result(response))) if response["ready"] == true => return Ok(()),
        Ok(Ok(AdminResponse::Result(_))) => "is not ready; see `nova-syscall-supervisor ready`".to_owned(),
        Ok(Ok(AdminResponse::Error(failure))) => format!("{}; {}", failure.message, failure.remedy),
        Ok(Err(error)) => format!("is unreachable: {error}; start it and give this agent access to its socket"),
        Err(_) => "did not respond in time; check its log".to_owned(),
    };
    Err(format!("the syscall supervisor at {} {problem}", socket.display()))
}

async fn query_ready(socket: &Path) -> io::Result<AdminResponse> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(b"{\"op\":\"ready\"}\n").await?;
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
        assert!(check(&socket).await.expect_err("nothing is listening").contains("start it"));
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
