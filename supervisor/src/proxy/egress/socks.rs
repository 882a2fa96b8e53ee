//! SOCKS5 (RFC 1928): CONNECT only, no authentication. A user name that an app offers is nobody's identity.

use std::rc::Rc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{GuestConnection, http, tunnel};
use crate::net::stream::PrefixedStream;
use crate::protocol::socks5::{COMMAND_NOT_SUPPORTED, GENERAL_FAILURE, ParseStatus, VERSION};
use crate::reason::{PublicReason, Reason};

/// The whole negotiation must be over by then.
const NEGOTIATION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the end of a refused connection may take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

const NO_AUTHENTICATION: u8 = 0;
const NO_ACCEPTABLE_METHOD: u8 = 0xff;

const SUCCEEDED: u8 = 0;
const NOT_ALLOWED: u8 = 2;
const HOST_UNREACHABLE: u8 = 4;
const CONNECTION_REFUSED: u8 = 5;
const TTL_EXPIRED: u8 = 6;

/// Serves one SOCKS5 connection.
pub(super) async fn serve(guest: Rc<GuestConnection>, mut stream: PrefixedStream) {
    guest.wait_for_audit_budget().await;
    let mut record = guest.open_record();
    let destination = tokio::time::timeout(NEGOTIATION_TIMEOUT, negotiate(&mut stream)).await.unwrap_or(Err(None));
    let (host, port) = match destination {
        Ok(destination) => destination,
        Err(code) => {
            let unsupported = code == Some(COMMAND_NOT_SUPPORTED);
            let reason = if unsupported { Reason::Unsupported } else { Reason::Malformed };
            record.set_request("SOCKS5", "");
            record.deny(reason);
            guest.set_close_reason(reason);
            guest.throttle_denial().await;
            if let Some(code) = code {
                reject(&mut stream, code).await;
            }
            return;
        }
    };
    record.set_request("SOCKS5", "");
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

/// Reads greeting and request. `Err(Some(code))` is answered, `Err(None)` only closed.
async fn negotiate(stream: &mut PrefixedStream) -> Result<(String, u16), Option<u8>> {
    let acceptable = read_message(stream, crate::protocol::socks5::parse_greeting).await?;
    let method = if acceptable { NO_AUTHENTICATION } else { NO_ACCEPTABLE_METHOD };
    stream.write_all(&[VERSION, method]).await.map_err(|_| None)?;
    stream.flush().await.map_err(|_| None)?;
    if !acceptable {
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, stream.shutdown()).await;
        return Err(None);
    }
    read_message(stream, crate::protocol::socks5::parse_request).await
}

/// Reads one message, and nothing of what follows it.
async fn read_message<T>(stream: &mut PrefixedStream, parse: impl Fn(&[u8]) -> ParseStatus<T>) -> Result<T, Option<u8>> {
    let mut bytes = Vec::new();
    loop {
        match parse(&bytes) {
            ParseStatus::Complete(message) => return Ok(message),
            ParseStatus::Rejected(code) => return Err(Some(code)),
            ParseStatus::Incomplete(len) => {
                let filled = bytes.len();
                bytes.resize(len, 0);
                stream.read_exact(&mut bytes[filled..]).await.map_err(|_| None)?;
            }
        }
    }
}

/// Writes a reply and ends this side in good order, so that no reset overtakes it.
async fn reject(stream: &mut PrefixedStream, code: u8) {
    if send_reply(stream, code).await {
        // The app has its reply; whether it also sees the end does not matter.
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, stream.shutdown()).await;
    }
}

/// Writes a reply with an empty bound address; false when the app is gone.
async fn send_reply(stream: &mut PrefixedStream, code: u8) -> bool {
    let reply = [VERSION, code, 0, 1, 0, 0, 0, 0, 0, 0];
    stream.write_all(&reply).await.is_ok() && stream.flush().await.is_ok()
}

fn reply_code(reason: Reason) -> u8 {
    match (reason, reason.public()) {
        (Reason::UpstreamRefused, _) => CONNECTION_REFUSED,
        (Reason::ResolveFailed, _) => HOST_UNREACHABLE,
        (_, PublicReason::Denied | PublicReason::UseHttp) => NOT_ALLOWED,
        (_, PublicReason::UpstreamTimeout) => TTL_EXPIRED,
        _ => GENERAL_FAILURE,
    }
}
