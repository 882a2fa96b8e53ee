//! Serving the socket within bounds: so many clients, so long a line, so much time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use rustix::net::{SendFlags, send};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::protocol::{Code, Failure, Response};
use super::socket::{OperatorSocket, may_ask, own_uid};
use crate::unix::UnixStream;

/// Clients at once; one more is told to come again.
pub const MAX_CLIENTS: usize = 16;
/// Longest question. A decision input has a path of at most 8 KiB.
pub const MAX_LINE: usize = 64 * 1024;
/// Longest time for a question to arrive, again for its answer to be made, and again for the answer to be read.
pub const DEADLINE: Duration = Duration::from_secs(30);

/// What answers a question of the type `Q`. It may block.
pub trait Answer<Q>: Fn(Q) -> Result<Value, Failure> + Send + Sync + 'static {}

impl<Q, F: Fn(Q) -> Result<Value, Failure> + Send + Sync + 'static> Answer<Q> for F {}

/// Serves until `stop` resolves; then clients are cut off.
///
/// # Errors
/// When the socket cannot be used on this runtime.
pub async fn serve<Q: DeserializeOwned + Send + 'static>(
    socket: &OperatorSocket,
    answer: impl Answer<Q>,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let answer = Arc::new(answer);
    let listener = socket.listener()?;
    let mut spare = Spare::default();
    let mut clients = JoinSet::new();
    tokio::pin!(stop);
    loop {
        spare.keep();
        tokio::select! {
            () = &mut stop => return Ok(()),
            Some(_) = clients.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok(stream) => admit(stream, &answer, &mut clients),
                // Out of descriptors, which is when an operator has questions: one client gets the one that was kept.
                Err(error) => {
                    tracing::warn!(%error, "the operator's socket cannot accept a client");
                    spare.give_up();
                    if let Some(Ok(stream)) = listener.accept().now_or_never() {
                        admit(stream, &answer, &mut clients);
                    }
                    // The error stays until a descriptor is free, so wait instead of spinning. A client that goes leaves its
                    // own behind, which is to be kept again before anybody else takes it.
                    tokio::select! {
                        Some(_) = clients.join_next() => {}
                        () = tokio::time::sleep(Duration::from_millis(100)) => {}
                    }
                }
            },
        }
    }
}

/// A descriptor that is kept for the moment when there are no others.
#[derive(Default)]
struct Spare(Option<std::fs::File>);

impl Spare {
    /// Opens a spare descriptor if there is none and one is free.
    fn keep(&mut self) {
        if self.0.is_none() {
            self.0 = std::fs::File::open("/dev/null").ok();
        }
    }

    fn give_up(&mut self) {
        self.0 = None;
    }
}

fn admit<Q: DeserializeOwned + Send + 'static>(
    stream: UnixStream,
    answer: &Arc<impl Answer<Q>>,
    clients: &mut JoinSet<()>,
) {
    let own = own_uid();
    let uid = stream.peer_cred().ok().map(|cred| cred.uid());
    let refusal = match uid {
        Some(uid) if may_ask(uid, own) => (clients.len() >= MAX_CLIENTS)
            .then(|| Failure::new(Code::Busy, format!("{MAX_CLIENTS} clients are connected"), "try again")),
        _ => {
            tracing::warn!(uid, "refused a client of the operator's socket");
            Some(Failure::new(Code::Forbidden, "this user may not ask", format!("run it as root or as uid {own}")))
        }
    };
    match refusal {
        // One small write into an empty socket buffer: it does not wait.
        Some(failure) => {
            let _ = send(&stream, &line(&Response::Error(failure)), SendFlags::NOSIGNAL);
        }
        None => {
            let answer = Arc::clone(answer);
            clients.spawn(async move { talk(stream, answer).await.unwrap_or_default() });
        }
    }
}

async fn talk<Q: DeserializeOwned + Send + 'static>(stream: UnixStream, answer: Arc<impl Answer<Q>>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut question = Vec::new();
    loop {
        question.clear();
        let mut bounded = (&mut stream).take(MAX_LINE as u64 + 1);
        let got = timeout(DEADLINE, bounded.read_until(b'\n', &mut question)).await??;
        if got == 0 {
            return Ok(());
        }
        let whole = question.last() == Some(&b'\n');
        let response = if whole { respond(&question, &answer).await } else { too_long() };
        timeout(DEADLINE, stream.write_all(&line(&response))).await??;
        // After half a question nobody knows where the next one starts.
        if !whole {
            return Ok(());
        }
    }
}

async fn respond<Q: DeserializeOwned + Send + 'static>(question: &[u8], answer: &Arc<impl Answer<Q>>) -> Response {
    let request: Q = match serde_json::from_slice(question) {
        Ok(request) => request,
        Err(error) => {
            let remedy = "send one JSON object a line, such as {\"op\":\"ready\"}";
            return Response::Error(Failure::new(Code::BadInput, format!("not a question: {error}"), remedy));
        }
    };
    let answer = Arc::clone(answer);
    // An answer may take long, and must not hold up the connections of this thread.
    let work = tokio::task::spawn_blocking(move || answer(request));
    match timeout(DEADLINE, work).await {
        Ok(Ok(Ok(result))) => Response::Result(result),
        Ok(Ok(Err(failure))) => Response::Error(failure),
        Ok(Err(_)) => Response::Error(Failure::new(Code::Failed, "the answer panicked", "see the daemon's log")),
        Err(_) => Response::Error(Failure::new(
            Code::Failed,
            "the answer took too long",
            "try again when the node is less busy",
        )),
    }
}

fn too_long() -> Response {
    let message = format!("the question has no end within {MAX_LINE} bytes");
    Response::Error(Failure::new(Code::BadInput, message, "end it with a newline"))
}

fn line(response: &Response) -> Vec<u8> {
    let mut bytes = serde_json::to_vec(response).unwrap_or_default();
    bytes.push(b'\n');
    bytes
}
