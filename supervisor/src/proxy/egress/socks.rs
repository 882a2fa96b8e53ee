//! SOCKS5 server (RFC 1928). Supports only CONNECT, without authentication. A user name offered by an app is never
//! treated as an identity.

use std::rc::Rc;
use std::time::Duration;

use nova_audit::{PublicReason, Reason};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tracing::Instrument;

use super::{GuestConnection, http, tunnel};
use crate::cause::log_cause;
use crate::net::stream::{PrefixedStream, write_and_flush};
use crate::protocol::socks5::{self, COMMAND_NOT_SUPPORTED, GENERAL_FAILURE, ParseStatus, VERSION};

/// Timeout for the whole negotiation.
const NEGOTIATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for shutting down a rejected connection.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

const NO_AUTHENTICATION: u8 = 0;
const NO_ACCEPTABLE_METHOD: u8 = 0xff;

const SUCCEEDED: u8 = 0;
const NOT_ALLOWED: u8 = 2;
const HOST_UNREACHABLE: u8 = 4;
const CONNECTION_REFUSED: u8 = 5;
const TTL_EXPIRED: u8 = 6;

pub(super) async fn serve(guest: Rc<GuestConnection>, mut stream: PrefixedStream) {
    guest.wait_for_audit_budget().await;
    let mut record = guest.open_record();
    let negotiation = negotiate(&mut stream).instrument(record.span());
    let destination = tokio::time::timeout(NEGOTIATION_TIMEOUT, negotiation).await.unwrap_or(Err(None));
    record.set_request("SOCKS5", "");

    let (host, port) = match destination {
        Ok(destination) => destination,
        Err(code) => {
            let unsupported = code == Some(COMMAND_NOT_SUPPORTED);
            let reason = if unsupported { Reason::Unsupported } else { Reason::Malformed };
            record.deny(reason);
            guest.set_close_reason(reason);
            guest.throttle_denial().await;

            if let Some(code) = code {
                reject(&mut stream, code).await;
            }

            return;
        }
    };

    match tunnel::open_by_name(&guest, &host, port, &mut record).await {
        Ok(opened) => {
            if send_reply(&mut stream, SUCCEEDED).await {
                http::run_tunnel(guest, opened, stream, record).await;
            }
        }
        Err(reason) => {
            guest.set_close_reason(reason);
            guest.throttle_denial().await;
            reject(&mut stream, reply_code(reason)).await;
        }
    }
}

/// Reads the greeting and the request. An error holds the reply code to send, or `None` to close without a reply.
async fn negotiate(stream: &mut PrefixedStream) -> Result<(String, u16), Option<u8>> {
    let acceptable = read_message(stream, socks5::parse_greeting).await?;
    let method = if acceptable { NO_AUTHENTICATION } else { NO_ACCEPTABLE_METHOD };
    write_and_flush(stream, &[VERSION, method]).await.map_err(no_reply)?;

    if !acceptable {
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, stream.shutdown()).await;
        return Err(None);
    }

    read_message(stream, socks5::parse_request).await
}

/// Reads exactly one message, without consuming any bytes after it.
async fn read_message<T>(
    stream: &mut PrefixedStream,
    parse: impl Fn(&[u8]) -> ParseStatus<T>,
) -> Result<T, Option<u8>> {
    let mut bytes = Vec::new();
    loop {
        match parse(&bytes) {
            ParseStatus::Complete(message) => return Ok(message),
            ParseStatus::Rejected(code) => return Err(Some(code)),
            ParseStatus::Incomplete(len) => {
                let filled = bytes.len();
                bytes.resize(len, 0);
                stream.read_exact(&mut bytes[filled..]).await.map_err(no_reply)?;
            }
        }
    }
}

fn no_reply(error: std::io::Error) -> Option<u8> {
    log_cause!(&error, "SOCKS5 negotiation failed");
    None
}

/// Sends an error reply and shuts down gracefully, so that a reset cannot overtake the reply.
async fn reject(stream: &mut PrefixedStream, code: u8) {
    if send_reply(stream, code).await {
        // Best effort: the reply has already been sent.
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, stream.shutdown()).await;
    }
}

/// Sends a reply with an unspecified bound address. Returns `false` if the app has disconnected.
async fn send_reply(stream: &mut PrefixedStream, code: u8) -> bool {
    let reply = [VERSION, code, 0, 1, 0, 0, 0, 0, 0, 0];
    write_and_flush(stream, &reply).await.is_ok()
}

fn reply_code(reason: Reason) -> u8 {
    match (reason, reason.public()) {
        (Reason::UpstreamRefused | Reason::CalleeUnavailable, _) => CONNECTION_REFUSED,
        (Reason::ResolveFailed, _) => HOST_UNREACHABLE,
        (_, PublicReason::Denied | PublicReason::CalleeDenied | PublicReason::UseHttp) => NOT_ALLOWED,
        (_, PublicReason::UpstreamTimeout) => TTL_EXPIRED,
        _ => GENERAL_FAILURE,
    }
}
