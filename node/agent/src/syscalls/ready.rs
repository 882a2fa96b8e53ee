//! Whether the node's syscall supervisor answers, and can decide.

use std::io;
use std::path::Path;
use std::time::Duration;

use nova_daemon::admin::AdminResponse;
use nova_daemon::unix::UnixStream;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

/// One that does not answer in this time does not answer its guests either.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest answer that is read, in bytes.
const MAX_RESPONSE_LEN: u64 = 1024 * 1024;

/// Asks it on its operator's socket.
///
/// # Errors
/// What is wrong, and what to do.
pub(super) async fn check(socket: &Path) -> Result<(), String> {
    let problem = match timeout(PROBE_TIMEOUT, query_ready(socket)).await {
        Ok(Ok(AdminResponse::Result(response))) if response["ready"] == true => return Ok(()),
        Ok(Ok(AdminResponse::Result(_))) => "cannot decide; `nova-syscall-supervisor ready` says why".to_owned(),
        Ok(Ok(AdminResponse::Error(failure))) => format!("{}; {}", failure.message, failure.remedy),
        Ok(Err(error)) => format!("does not answer: {error}; start it, and let this agent use its socket"),
        Err(_) => "does not answer in time; its log says why".to_owned(),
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
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        assert!(check(&socket).await.expect_err("nobody is there").contains("start it"));
        let listener = UnixListener::bind(&socket).expect("binds");
        for (response, is_ready) in [("{\"result\":{\"ready\":true}}", true), ("{\"result\":{\"ready\":false}}", false)] {
            let server = async {
                let (mut stream, _) = listener.accept().await.expect("asked");
                let mut request = [0; 15];
                stream.read_exact(&mut request).await.expect("a question");
                assert_eq!(request, *b"{\"op\":\"ready\"}\n");
                stream.write_all(format!("{response}\n").as_bytes()).await.expect("answered");
            };
            let (result, ()) = tokio::join!(check(&socket), server);
            assert_eq!(result.is_ok(), is_ready, "{result:?}");
        }
    }
}
