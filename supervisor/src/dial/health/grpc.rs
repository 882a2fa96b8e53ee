//! gRPC health check: calls `grpc.health.v1.Health/Check`. The empty service name covers the whole server.

use std::future::pending;

use bytes::Bytes;
use h2::client::{Builder, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request, StatusCode, Version};
use nova_audit::Reason;
use nova_framing::MessageLimits;
use nova_proto::health;
use tokio::io::{AsyncRead, AsyncWrite};

use super::check_failed;

const PATH: &str = "/grpc.health.v1.Health/Check";
/// Flow-control window. The response is only a few bytes.
const WINDOW_SIZE: u32 = 16 * 1024;
const MAX_MESSAGE_LEN: usize = 1024;

/// Succeeds if the app reports `SERVING`. The caller's timeout also bounds a flood of frames.
pub(super) async fn check(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    authority: &str,
    service: &str,
) -> Result<(), Reason> {
    let mut builder = Builder::new();
    builder
        .enable_push(false)
        .initial_window_size(WINDOW_SIZE)
        .initial_connection_window_size(WINDOW_SIZE)
        .max_header_list_size(u32::try_from(MessageLimits::default().head_bytes).unwrap_or(u32::MAX));

    let (sender, connection) = builder.handshake::<_, Bytes>(stream).await.map_err(check_failed)?;
    let drive_connection = async {
        // If the connection ends, `call_check` fails too and reports the error.
        let _ = connection.await;
        pending::<()>().await;
    };

    tokio::select! {
        biased;
        result = call_check(sender, authority, service) => result.map_err(check_failed)?,
        () = drive_connection => Err(Reason::GuestRefused),
    }
}

/// Performs the RPC. The outer error is a connection or stream failure.
async fn call_check(
    sender: SendRequest<Bytes>,
    authority: &str,
    service: &str,
) -> Result<Result<(), Reason>, h2::Error> {
    let request = Request::post(format!("http://{authority}{PATH}"))
        .version(Version::HTTP_2)
        .header("content-type", "application/grpc")
        .header("te", "trailers");

    // Workload IDs are valid host names, so this should not fail.
    let Ok(request) = request.body(()) else { return Ok(Err(Reason::GuestRefused)) };
    let (response, mut body): (_, SendStream<Bytes>) = sender.ready().await?.send_request(request, false)?;
    body.send_data(health::request_body(service).into(), true)?;

    let (head, mut body) = response.await?.into_parts();
    let is_grpc = head.headers.get("content-type").is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    if head.status != StatusCode::OK || !is_grpc || !is_status_ok(&head.headers).unwrap_or(true) {
        return Ok(Err(Reason::GuestRefused));
    }

    let Some(message) = read_body(&mut body).await? else { return Ok(Err(Reason::GuestRefused)) };
    let status = body.trailers().await?.and_then(|trailers| is_status_ok(&trailers));
    let is_serving = status == Some(true) && single_message(&message).is_some_and(health::is_serving);
    Ok(if is_serving { Ok(()) } else { Err(Reason::GuestRefused) })
}

/// Returns whether `grpc-status` is 0, or `None` if it is absent.
fn is_status_ok(headers: &HeaderMap) -> Option<bool> {
    headers.get("grpc-status").map(|status| status.as_bytes() == b"0")
}

/// Reads the whole body. Returns `None` if it is too long.
async fn read_body(body: &mut RecvStream) -> Result<Option<Vec<u8>>, h2::Error> {
    let mut message = Vec::new();
    while let Some(data) = body.data().await {
        let data = data?;
        if message.len() + data.len() > MAX_MESSAGE_LEN {
            return Ok(None);
        }
        message.extend_from_slice(&data);
        // Fails only if the stream is closed, in which case the window no longer matters.
        let _ = body.flow_control().release_capacity(data.len());
    }

    Ok(Some(message))
}

/// Returns the body's only message. It must be uncompressed, since no compression was offered.
fn single_message(body: &[u8]) -> Option<&[u8]> {
    let ([0, length @ ..], message) = body.split_first_chunk::<5>()? else { return None };
    (u32::from_be_bytes(*length) as usize == message.len()).then_some(message)
}
