//! The app's own TLS, answered in the place of the host that it asked for. Only where a rule says `tls: intercept`.
//!
//! ```text
//! ClientHello, whole, names no other host     -> leaf of the pod's CA -> handshake -> first byte -> HTTP inside
//!      \ else: sni_mismatch          \ not covered: intercept_needs_restart   \ refused: client_rejected_ca
//! ```
//! From its whole ClientHello to the end of the handshake, but for a second at most, a tunnel holds one of the
//! endpoint's places (`max_handshakes`). If all are taken, the tunnel waits, and after 30 s it is reset
//! (`limit_connections`). Nothing is signed for a tunnel without a place.

use std::io;
use std::time::Duration;

use nova_model::host::Host;
use rustls::{AlertDescription, Error};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::{GuestConnection, trust, unless_drained};
use crate::audit::Record;
use crate::net::stream::{PrefixedStream, Stream};
use crate::protocol::client_hello;
use crate::protocol::client_hello::HelloOutcome;
use crate::reason::Reason;
use crate::tls::{ALPN_HTTP1, ALPN_HTTP1_0, ALPN_HTTP2};

/// Longest time for the ClientHello, and again for the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for a place.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// An app that takes longer for the handshake gives its place to others, and goes on.
const MAX_PERMIT_HOLD: Duration = Duration::from_secs(1);
/// Detail of `limit_connections`: which limit is reached.
const HANDSHAKE_LIMIT_DETAIL: &str = "handshakes";
/// Longest time for an app to take an alert.
const ALERT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an app may take from the handshake to its first request.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(60);
/// Protocols that the supervisor speaks inside the app's TLS.
const ALPN: &[&[u8]] = &[ALPN_HTTP2, ALPN_HTTP1, ALPN_HTTP1_0];

/// The detail in the audit log for an app that does not trust our certificate: the sign of that, and what to do.
macro_rules! rejected {
    ($sign:literal) => {
        concat!(
            $sign,
            ": the app pins its certificate or does not trust the pod's CA of now; restart it if it read its store before \
             the CA came, else use tls: passthrough, or call http://"
        )
    };
}

/// Why there is nothing to serve.
struct InterceptError {
    reason: Reason,
    detail: &'static str,
    /// The name in the ClientHello, if it is not the tunnel's host.
    sni: String,
}

/// Answers the app's TLS in the place of `host`. The stream that it returns holds at least one byte of plaintext.
/// `None`: the tunnel is over, and `record` says why.
pub(super) async fn terminate(guest: &GuestConnection, client: PrefixedStream, host: &Host, record: &mut Record) -> Option<PrefixedStream> {
    record.mark_intercepted();
    let (first, stream) = client.into_parts();
    let error = match accept_tls(guest, first.to_vec(), stream, host).await {
        Ok(client) => return Some(client),
        Err(error) => error,
    };
    match error.reason {
        // No denial: the rule allows the tunnel, and the supervisor would have served it.
        Reason::ClientRejectedCa | Reason::Reset => record.fail(error.reason),
        reason => {
            record.deny(reason);
            guest.throttle_denial().await;
        }
    }
    record.set_detail(error.detail);
    record.set_sni(&error.sni);
    record.set_close_reason(error.reason);
    guest.set_close_reason(error.reason);
    None
}

async fn accept_tls(guest: &GuestConnection, mut first: Vec<u8>, mut stream: Stream, host: &Host) -> Result<PrefixedStream, InterceptError> {
    let timed_out = |_| failure(Reason::HandshakeTimeout);
    let hello = timeout(HANDSHAKE_TIMEOUT, client_hello::read_client_hello(&mut stream, &mut first)).await.map_err(timed_out)?;
    let Ok(permit) = timeout(PERMIT_TIMEOUT, guest.endpoint.acquire_interception()).await else {
        stream.abort().await;
        return Err(detailed_failure(Reason::LimitConnections, HANDSHAKE_LIMIT_DETAIL));
    };
    let mut handshaking = std::pin::pin!(timeout(HANDSHAKE_TIMEOUT, handshake(guest, hello, first, stream, host)));
    let finished = timeout(MAX_PERMIT_HOLD, handshaking.as_mut()).await;
    drop(permit);
    let tls = match finished {
        Ok(tls) => tls,
        Err(_) => handshaking.await,
    };
    read_first_bytes(guest, tls.map_err(timed_out)??).await
}

async fn handshake(
    guest: &GuestConnection,
    hello: HelloOutcome,
    first: Vec<u8>,
    mut stream: Stream,
    host: &Host,
) -> Result<Box<TlsStream<PrefixedStream>>, InterceptError> {
    let config = match hello {
        HelloOutcome::Parsed(Some(name)) if name == host.as_str() => leaf_config(guest, host),
        // The name selects nothing here: the upstream connection is always made to the tunnel's host.
        HelloOutcome::Parsed(None) => leaf_config(guest, host),
        HelloOutcome::Parsed(Some(sni)) => Err(InterceptError { sni, ..detailed_failure(Reason::SniMismatch, client_hello::DIFFERENT_SNI) }),
        HelloOutcome::Rejected(alert) => {
            // The app is refused, whether or not it gets the alert.
            let send_alert = async {
                stream.write_all(&alert).await?;
                stream.flush().await
            };
            let _ = timeout(ALERT_TIMEOUT, send_alert).await;
            Err(failure(Reason::HandshakeFailed))
        }
        HelloOutcome::TooLong => Err(detailed_failure(Reason::SniMismatch, client_hello::TOO_LONG)),
        HelloOutcome::Closed => Err(failure(Reason::Reset)),
    };
    let config = match config {
        Ok(config) => config,
        Err(error) => {
            stream.abort().await;
            return Err(error);
        }
    };
    let stream = PrefixedStream::new(first.into(), stream);
    match TlsAcceptor::from(config).accept(stream).into_fallible().await {
        Ok(tls) => Ok(Box::new(tls)),
        Err((error, stream)) => {
            stream.abort().await;
            Err(InterceptError::from_handshake(&error))
        }
    }
}

fn leaf_config(guest: &GuestConnection, host: &Host) -> Result<std::sync::Arc<rustls::ServerConfig>, InterceptError> {
    let ca = trust::signing_ca(guest, host.as_str()).map_err(|(reason, detail)| detailed_failure(reason, detail))?;
    guest.egress.leaves.config(&ca, host.as_str(), ALPN).map_err(|error| {
        tracing::error!(%error, "a leaf cannot be made");
        failure(Reason::InterceptNeedsRestart)
    })
}

/// Waits for the first plaintext. An app that pins certificates checks ours after the handshake, and closes silently.
async fn read_first_bytes(guest: &GuestConnection, mut tls: Box<TlsStream<PrefixedStream>>) -> Result<PrefixedStream, InterceptError> {
    let mut first = vec![0; 4096];
    let reading = timeout(FIRST_BYTE_TIMEOUT, tls.read(&mut first));
    let reason = match unless_drained(&guest.endpoint, reading).await {
        Some(Ok(Ok(read @ 1..))) => {
            first.truncate(read);
            return Ok(PrefixedStream::new(first.into(), Stream::Intercepted(tls)));
        }
        Some(Ok(Ok(_))) => return Err(detailed_failure(Reason::ClientRejectedCa, rejected!("closed without a request"))),
        Some(Ok(Err(error))) => return Err(InterceptError::from_handshake(&error)),
        Some(Err(_)) => Reason::IdleTimeout,
        None => Reason::Draining,
    };
    Stream::Intercepted(tls).abort().await;
    Err(failure(reason))
}

fn failure(reason: Reason) -> InterceptError {
    detailed_failure(reason, "")
}

fn detailed_failure(reason: Reason, detail: &'static str) -> InterceptError {
    InterceptError { reason, detail, sni: String::new() }
}

impl InterceptError {
    /// Why the handshake failed with a client that has seen our certificate.
    fn from_handshake(error: &io::Error) -> Self {
        let rejected = |detail| detailed_failure(Reason::ClientRejectedCa, detail);
        match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
            Some(Error::AlertReceived(alert)) => match alert {
                AlertDescription::UnknownCA => rejected(rejected!("unknown_ca")),
                AlertDescription::BadCertificate => rejected(rejected!("bad_certificate")),
                AlertDescription::CertificateUnknown => rejected(rejected!("certificate_unknown")),
                AlertDescription::UnsupportedCertificate => rejected(rejected!("unsupported_certificate")),
                AlertDescription::CertificateExpired => rejected(rejected!("certificate_expired")),
                AlertDescription::AccessDenied => rejected(rejected!("access_denied")),
                _ => failure(Reason::HandshakeFailed),
            },
            Some(_) => failure(Reason::HandshakeFailed),
            // The connection itself: nothing was wrong with the TLS before it ended.
            None => rejected(rejected!("closed after our certificate")),
        }
    }
}
