//! The caller's half of [`crate::protocol::preamble`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use nova_audit::{Phase, Reason};
use tokio::io::AsyncReadExt;

use super::tls::dial_error;
use super::{HttpUpstream, UpstreamDialError};
use crate::authz::Permit;
use crate::cause::log_cause;
use crate::conn::reply::DECISION_ID;
use crate::net::stream::{Stream, write_and_flush};
use crate::protocol::message::Headers;
use crate::protocol::preamble::{CALL_ID, Hello, REFUSAL, Refusal, Reply, UPLOADING};
use crate::tls::{ALPN_NOVA, HandshakeError};

/// Timeout for the callee's reply, which it sends within two seconds even if the connection is queued.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The properties of a dial that the callee's supervisor is told about.
#[derive(Debug, Clone, Copy)]
pub(super) struct Greeting<'a> {
    /// The decision ID of the call that needs the connection. May be empty.
    pub(super) call_id: &'a str,
    /// Whether another address remains to be tried. An unhealthy callee refuses the connection only in that case.
    pub(super) has_alternatives: bool,
}

/// Asks the callee's supervisor to accept a new connection. Does nothing unless the handshake selected `nova/1`.
///
/// A refusal is returned as [`Reason::CalleeDenied`] or [`Reason::CalleeUnavailable`].
pub(super) async fn greet(
    mut stream: Stream,
    permit: &Permit,
    Greeting { call_id, has_alternatives }: Greeting<'_>,
    addr: SocketAddr,
) -> Result<Stream, UpstreamDialError> {
    if stream.callee().is_none() || stream.alpn() != Some(ALPN_NOVA) {
        return Ok(stream);
    }

    let forwards_requests = permit.input().phase() == Phase::Request;
    let hello = Hello { call_id: call_id.to_owned(), forwards_requests, has_alternatives }.encode();
    let exchange = async {
        write_and_flush(&mut stream, &hello).await?;
        stream.read_u8().await
    };

    let reply = tokio::time::timeout(REPLY_TIMEOUT, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    // In TLS 1.3, this is also where a client learns that its certificate was rejected.
    let reply = reply.map(Reply::decode).map_err(|error| {
        log_cause!(&error, %addr, "the callee's supervisor did not accept the connection");
        dial_error(HandshakeError::from_io(&error), addr)
    })?;

    if let Reply::Refused(refusal) = reply {
        return Err(UpstreamDialError::for_addr(refusal.caller_reason(), addr));
    }

    // The callee is not shared before the dial returns.
    if let Stream::TlsClient(_, Some(callee)) = &mut stream
        && let Some(callee) = Arc::get_mut(callee)
    {
        callee.filters_headers = reply == Reply::Http;
    }

    Ok(stream)
}

impl HttpUpstream {
    /// Adds the call ID to a request if the callee's supervisor will remove it again. Call this before each attempt.
    pub(crate) fn set_call_id(&self, headers: &mut impl Headers, call_id: &str) {
        if self.is_supervisor()
            && let Ok(mut value) = HeaderValue::from_str(call_id)
        {
            // Keeps a value that never repeats out of the HPACK table.
            value.set_sensitive(true);
            headers.set(CALL_ID, &value);
        } else {
            headers.unset(CALL_ID);
        }
    }

    /// Returns the reason if the callee's supervisor generated this response before any byte reached the app.
    pub(crate) fn refusal(&self, headers: &impl Headers) -> Option<Reason> {
        if !self.is_supervisor() {
            return None;
        }

        let value = headers.value_of(REFUSAL)?;
        Refusal::from_header(value).map(Refusal::caller_reason)
    }

    /// Returns whether these are the headers of any error response that the callee's supervisor generated.
    pub(crate) fn is_supervisor_error(&self, headers: &impl Headers) -> bool {
        self.is_supervisor() && headers.has(DECISION_ID)
    }

    /// Returns whether the callee's supervisor had not passed the whole request to its app when this response began.
    pub(crate) fn is_callee_uploading(&self, headers: &impl Headers) -> bool {
        self.is_supervisor() && headers.has(UPLOADING)
    }

    pub(super) fn is_supervisor(&self) -> bool {
        self.callee().is_some_and(|callee| callee.filters_headers)
    }
}
