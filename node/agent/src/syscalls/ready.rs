//! Whether the node's syscall supervisor answers, and can decide.

use std::io;
use std::path::Path;
use std::time::Duration;

use nova_daemon::admin::Response;
use nova_daemon::unix::UnixStream;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

/// One that does not answer in this time does not answer its guests either.
const PATIENCE: Duration = Duration::from_secs(2);
/// Longest answer that is read, in bytes.
const LONGEST: u64 = 1024 * 1024;

/// Asks it on its operator's socket.
///
/// # Errors
/// What is wrong, and what to do.
pub(super) async fn check(socket: &Path) -> Result<(), String> {
    let problem = match timeout(PATIENCE, ask(socket)).await {
        Ok(Ok(Response::Result(answer))) if answer["ready"] == true => return Ok(()),
        Ok(Ok(Response::Result(_))) => "cannot decide; `nova-syscall-supervisor ready` says why".to_owned(),
        Ok(Ok(Response::Error(failure))) => format!("{}; {}", failure.message, failure.remedy),
        Ok(Err(error)) => format!("does not answer: {error}; start it, and let this agent use its socket"),
        Err(_) => "does not answer in time; its log says why".to_owned(),
    };
    Err(format!("the syscall supervisor at {} {problem}", socket.display()))
}

async fn ask(socket: &Path) -> io::Result<Response> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(b"{\"op\":\"ready\"}\n").await?;
    let mut line = Vec::new();
    BufReader::new(stream.take(LONGEST)).read_until(b'\n', &mut line).await?;
    Ok(serde_json::from_slice(&line)?)
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn only_a_supervisor_that_says_that_it_is_ready_counts() {
        let folder = tempfile::tempdir().expect("a folder");
        let socket = folder.path().join("s");
        assert!(check(&socket).await.expect_err("nobody is there").contains("start it"));
        let listener = UnixListener::bind(&socket).expect("binds");
        for (answer, is_ready) in [("{\"result\":{\"ready\":true}}", true), ("{\"result\":{\"ready\":false}}", false)] {
            let server = async {
                let (mut stream, _) = listener.accept().await.expect("asked");
                let mut question = [0; 15];
                stream.read_exact(&mut question).await.expect("a question");
                assert_eq!(question, *b"{\"op\":\"ready\"}\n");
                stream.write_all(format!("{answer}\n").as_bytes()).await.expect("answered");
            };
            let (found, ()) = tokio::join!(check(&socket), server);
            assert_eq!(found.is_ok(), is_ready, "{found:?}");
        }
    }
}
