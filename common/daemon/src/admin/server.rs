//! The admin socket server, with limits on client count, request size and time.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use nova_proto::admin::{AdminError, ErrorCode, Response};
use rustix::net::{SendFlags, send};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::socket::{AdminSocket, is_authorized, own_uid};
use crate::net::unix::UnixStream;

/// Maximum number of concurrent clients. Further clients get a `Busy` error.
pub const MAX_CLIENTS: usize = 16;
/// Maximum request length, in bytes. A decision input contains a path of at most 8 KiB.
pub const MAX_REQUEST_LEN: usize = 64 * 1024;
/// Timeout applied separately to reading a request, handling it, and writing the response.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A handler for requests of type `Q`. It runs on the blocking thread pool.
pub trait RequestHandler<Q>: Fn(Q) -> Result<Value, AdminError> + Send + Sync + 'static {}

impl<Q, F: Fn(Q) -> Result<Value, AdminError> + Send + Sync + 'static> RequestHandler<Q> for F {}

/// Serves requests until `stop` resolves, then aborts all client connections.
///
/// # Errors
/// Fails if the socket cannot be registered with the current runtime.
pub async fn serve<Q: DeserializeOwned + Send + 'static>(
    socket: &AdminSocket,
    handler: impl RequestHandler<Q>,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let handler = Arc::new(handler);
    let listener = socket.listener()?;

    // A descriptor held in reserve so that a client can be accepted at the descriptor limit.
    let mut spare = None;
    let mut clients = JoinSet::new();
    tokio::pin!(stop);

    loop {
        spare = spare.or_else(|| File::open("/dev/null").ok());
        tokio::select! {
            () = &mut stop => return Ok(()),
            Some(_) = clients.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok(stream) => admit(stream, &handler, &mut clients),
                // Out of descriptors, which is when operators need this socket most. Use the spare for one client.
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a client on the admin socket");
                    spare = None;
                    if let Some(Ok(stream)) = listener.accept().now_or_never() {
                        admit(stream, &handler, &mut clients);
                    }
                    // The error persists until a descriptor is free, so wait instead of spinning. Wake as soon as a
                    // client leaves, to reserve its descriptor before another task takes it.
                    tokio::select! {
                        Some(_) = clients.join_next() => {}
                        () = tokio::time::sleep(Duration::from_millis(100)) => {}
                    }
                }
            },
        }
    }
}

/// Decodes one request line.
pub fn parse_request<Q: DeserializeOwned>(request_line: &[u8]) -> Result<Q, AdminError> {
    serde_json::from_slice(request_line).map_err(|error| {
        let remedy = "send one JSON object per line, such as {\"op\":\"ready\"}";
        AdminError::new(ErrorCode::BadInput, format!("invalid request: {error}"), remedy)
    })
}

/// Converts a handler's result to JSON.
pub fn to_json(result: &impl Serialize) -> Result<Value, AdminError> {
    serde_json::to_value(result).map_err(|error| {
        AdminError::new(ErrorCode::Failed, format!("failed to serialize the response: {error}"), "report this as a bug")
    })
}

/// Encodes one response line.
pub fn encode_response(response: Result<Value, AdminError>) -> Vec<u8> {
    let mut bytes = serde_json::to_vec(&Response::from(response)).unwrap_or_default();
    bytes.push(b'\n');
    bytes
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
            tracing::warn!(uid, "rejected unauthorized client on the admin socket");
            let remedy = format!("run it as root or as uid {daemon_uid}");
            Some(AdminError::new(ErrorCode::Forbidden, "this user may not use the admin socket", remedy))
        }
    };

    match rejection {
        // A small write to an empty socket buffer does not block.
        Some(error) => {
            let _ = send(&stream, &encode_response(Err(error)), SendFlags::NOSIGNAL);
        }
        None => {
            let handler = Arc::clone(handler);
            clients.spawn(async move { serve_client(stream, handler).await.unwrap_or_default() });
        }
    }
}

async fn serve_client<Q: DeserializeOwned + Send + 'static>(
    stream: UnixStream,
    handler: Arc<impl RequestHandler<Q>>,
) -> io::Result<()> {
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
        let response = if is_complete { respond(&request_line, &handler).await } else { Err(too_long()) };
        timeout(REQUEST_TIMEOUT, stream.write_all(&encode_response(response))).await??;

        // After a partial request, the start of the next one is unknown.
        if !is_complete {
            return Ok(());
        }
    }
}

async fn respond<Q: DeserializeOwned + Send + 'static>(
    request_line: &[u8],
    handler: &Arc<impl RequestHandler<Q>>,
) -> Result<Value, AdminError> {
    let request: Q = parse_request(request_line)?;

    let handler = Arc::clone(handler);
    // A slow handler must not block the other connections on this thread.
    let task = tokio::task::spawn_blocking(move || handler(request));
    match timeout(REQUEST_TIMEOUT, task).await {
        Ok(Ok(response)) => response,
        Ok(Err(_)) => Err(AdminError::new(ErrorCode::Failed, "request handler panicked", "see the daemon's log")),
        Err(_) => Err(AdminError::new(
            ErrorCode::Timeout,
            "request handler timed out",
            "try again when the node is less busy",
        )),
    }
}

fn too_long() -> AdminError {
    let message = format!("request is not terminated within {MAX_REQUEST_LEN} bytes");
    AdminError::new(ErrorCode::BadInput, message, "end it with a newline")
}
