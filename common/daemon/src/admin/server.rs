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

use super::protocol::{ErrorCode, AdminError, AdminResponse};
use super::socket::{AdminSocket, is_authorized, own_uid};
use crate::unix::UnixStream;

/// Clients at once; one more is told to come again.
pub const MAX_CLIENTS: usize = 16;
/// Longest question. A decision input has a path of at most 8 KiB.
pub const MAX_REQUEST_LEN: usize = 64 * 1024;
/// Longest time for a question to arrive, again for its answer to be made, and again for the answer to be read.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// What answers a question of the type `Q`. It may block.
pub trait RequestHandler<Q>: Fn(Q) -> Result<Value, AdminError> + Send + Sync + 'static {}

impl<Q, F: Fn(Q) -> Result<Value, AdminError> + Send + Sync + 'static> RequestHandler<Q> for F {}

/// Serves until `stop` resolves; then clients are cut off.
///
/// # Errors
/// When the socket cannot be used on this runtime.
pub async fn serve<Q: DeserializeOwned + Send + 'static>(
    socket: &AdminSocket,
    handler: impl RequestHandler<Q>,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let handler = Arc::new(handler);
    let listener = socket.listener()?;
    let mut spare = SpareFd::default();
    let mut clients = JoinSet::new();
    tokio::pin!(stop);
    loop {
        spare.reserve();
        tokio::select! {
            () = &mut stop => return Ok(()),
            Some(_) = clients.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok(stream) => admit(stream, &handler, &mut clients),
                // Out of descriptors, which is when an operator has questions: one client gets the one that was kept.
                Err(error) => {
                    tracing::warn!(%error, "the operator's socket cannot accept a client");
                    spare.release();
                    if let Some(Ok(stream)) = listener.accept().now_or_never() {
                        admit(stream, &handler, &mut clients);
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
struct SpareFd(Option<std::fs::File>);

impl SpareFd {
    /// Opens a spare descriptor if there is none and one is free.
    fn reserve(&mut self) {
        if self.0.is_none() {
            self.0 = std::fs::File::open("/dev/null").ok();
        }
    }

    fn release(&mut self) {
        self.0 = None;
    }
}

fn admit<Q: DeserializeOwned + Send + 'static>(
    stream: UnixStream,
    handler: &Arc<impl RequestHandler<Q>>,
    clients: &mut JoinSet<()>,
) {
    let daemon_uid = own_uid();
    let uid = stream.peer_cred().ok().map(|cred| cred.uid());
    let rejection = match uid {
        Some(uid) if is_authorized(uid, daemon_uid) => (clients.len() >= MAX_CLIENTS)
            .then(|| AdminError::new(ErrorCode::Busy, format!("{MAX_CLIENTS} clients are connected"), "try again")),
        _ => {
            tracing::warn!(uid, "refused a client of the operator's socket");
            Some(AdminError::new(ErrorCode::Forbidden, "this user may not ask", format!("run it as root or as uid {daemon_uid}")))
        }
    };
    match rejection {
        // One small write into an empty socket buffer: it does not wait.
        Some(error) => {
            let _ = send(&stream, &encode_line(&AdminResponse::Error(error)), SendFlags::NOSIGNAL);
        }
        None => {
            let handler = Arc::clone(handler);
            clients.spawn(async move { serve_client(stream, handler).await.unwrap_or_default() });
        }
    }
}

async fn serve_client<Q: DeserializeOwned + Send + 'static>(stream: UnixStream, handler: Arc<impl RequestHandler<Q>>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut request_line = Vec::new();
    loop {
        request_line.clear();
        let mut bounded = (&mut stream).take(MAX_REQUEST_LEN as u64 + 1);
        let len = timeout(REQUEST_TIMEOUT, bounded.read_until(b'\n', &mut request_line)).await??;
        if len == 0 {
            return Ok(());
        }
        let is_complete = request_line.last() == Some(&b'\n');
        let response = if is_complete { respond(&request_line, &handler).await } else { too_long() };
        timeout(REQUEST_TIMEOUT, stream.write_all(&encode_line(&response))).await??;
        // After half a question nobody knows where the next one starts.
        if !is_complete {
            return Ok(());
        }
    }
}

async fn respond<Q: DeserializeOwned + Send + 'static>(request_line: &[u8], handler: &Arc<impl RequestHandler<Q>>) -> AdminResponse {
    let request: Q = match serde_json::from_slice(request_line) {
        Ok(request) => request,
        Err(error) => {
            let remedy = "send one JSON object a line, such as {\"op\":\"ready\"}";
            return AdminResponse::Error(AdminError::new(ErrorCode::BadInput, format!("not a question: {error}"), remedy));
        }
    };
    let handler = Arc::clone(handler);
    // An answer may take long, and must not hold up the connections of this thread.
    let task = tokio::task::spawn_blocking(move || handler(request));
    match timeout(REQUEST_TIMEOUT, task).await {
        Ok(Ok(Ok(result))) => AdminResponse::Result(result),
        Ok(Ok(Err(error))) => AdminResponse::Error(error),
        Ok(Err(_)) => AdminResponse::Error(AdminError::new(ErrorCode::Failed, "the answer panicked", "see the daemon's log")),
        Err(_) => AdminResponse::Error(AdminError::new(
            ErrorCode::Failed,
            "the answer took too long",
            "try again when the node is less busy",
        )),
    }
}

fn too_long() -> AdminResponse {
    let message = format!("the question has no end within {MAX_REQUEST_LEN} bytes");
    AdminResponse::Error(AdminError::new(ErrorCode::BadInput, message, "end it with a newline"))
}

fn encode_line(response: &AdminResponse) -> Vec<u8> {
    let mut bytes = serde_json::to_vec(response).unwrap_or_default();
    bytes.push(b'\n');
    bytes
}
