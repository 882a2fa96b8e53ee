//! TLS interception: terminates the app's TLS on behalf of the destination, for rules with `tls: intercept`.
//!
//! ```text
//! complete ClientHello, SNI matches or absent -> leaf from pod CA -> handshake -> first byte -> inner HTTP
//!      \ else: sni_mismatch          \ not covered: intercept_needs_restart   \ rejected: client_rejected_ca
//! ```
//! Once its ClientHello is complete, a tunnel holds one of the endpoint's handshake permits (`max_handshakes`) until
//! the handshake ends, for at most one second. If none is free, it waits up to 30 s and is then reset
//! (`limit_connections`). Nothing is signed without a permit.

use std::io;
use std::time::{Duration, SystemTime};

use nova_audit::{CaRejection, Detail, DetailCode, Reason};
use nova_model::host::Host;
use rustls::{AlertDescription, Error};
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::{GuestConnection, trust, unless_drained};
use crate::audit::Record;
use crate::cause::log_cause;
use crate::endpoint::HandshakeKind;
use crate::net::stream::{PrefixedStream, Stream, write_and_flush};
use crate::net::tls_records::RecordReader;
use crate::protocol::client_hello::{HelloOutcome, read_client_hello};
use crate::tls::{ALPN_HTTP1, ALPN_HTTP1_0, ALPN_HTTP2};

/// Timeout applied separately to the ClientHello and to the handshake. It is nginx's, because a busy single-threaded
/// client can leave a handshake waiting for many seconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);
const PERMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// A handshake that takes longer than this releases its permit and continues without it.
const MAX_PERMIT_HOLD: Duration = Duration::from_secs(1);
const ALERT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout between the end of the handshake and the app's first request.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(60);
/// Protocols offered to the app.
const ALPN: &[&[u8]] = &[ALPN_HTTP2, ALPN_HTTP1, ALPN_HTTP1_0];

/// A failure to intercept a tunnel.
struct InterceptError {
    reason: Reason,
    detail: Option<Detail>,
    /// The ClientHello's server name, if it differs from the tunnel's host.
    sni: String,
}

/// Terminates the app's TLS on behalf of `host`. The returned stream has at least one byte of plaintext buffered.
///
/// On failure, closes the tunnel, stores the reason in `record` and returns `None`.
pub(super) async fn terminate(
    guest: &GuestConnection,
    client: PrefixedStream,
    host: &Host,
    record: &mut Record,
) -> Option<PrefixedStream> {
    record.mark_intercepted();
    let (first, stream) = client.into_parts();
    let error = match accept_tls(guest, first.to_vec(), stream, host).await {
        Ok(client) => return Some(client),
        Err(error) => error,
    };

    // These two end a tunnel whose handshake has succeeded.
    if !matches!(error.reason, Reason::IdleTimeout | Reason::Draining) {
        guest.endpoint.handshake_stats.record_failure(HandshakeKind::Intercept, error.reason.as_str());
    }

    match error.reason {
        // Not a denial: the rule allows the tunnel, and the supervisor was willing to serve it.
        Reason::ClientRejectedCa | Reason::Reset => record.fail(error.reason),
        reason => {
            record.deny(reason);
            guest.throttle_denial().await;
        }
    }

    record.replace_detail(error.detail);
    record.set_sni(&error.sni);
    record.set_close_reason(error.reason);
    guest.set_close_reason(error.reason);
    None
}

async fn accept_tls(
    guest: &GuestConnection,
    mut first: Vec<u8>,
    mut stream: Stream,
    host: &Host,
) -> Result<PrefixedStream, InterceptError> {
    let in_flight = guest.endpoint.handshake_stats.start(HandshakeKind::Intercept);
    let timed_out = |_| failure(Reason::HandshakeTimeout);
    let hello = timeout(HANDSHAKE_TIMEOUT, read_client_hello(&mut stream, &mut first)).await.map_err(timed_out)?;

    let Ok(permit) = timeout(PERMIT_TIMEOUT, guest.endpoint.acquire_interception()).await else {
        stream.abort().await;
        return Err(detailed_failure(Reason::LimitConnections, DetailCode::Handshakes));
    };

    let mut handshaking = std::pin::pin!(timeout(HANDSHAKE_TIMEOUT, handshake(guest, hello, first, stream, host)));
    let finished = timeout(MAX_PERMIT_HOLD, handshaking.as_mut()).await;
    drop(permit);

    let tls = match finished {
        Ok(tls) => tls,
        Err(_) => handshaking.await,
    };

    drop(in_flight);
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
        // SNI is optional here because the upstream connection always goes to the tunnel's host.
        HelloOutcome::Parsed(None) => leaf_config(guest, host),
        HelloOutcome::Parsed(Some(sni)) => {
            Err(InterceptError { sni, ..detailed_failure(Reason::SniMismatch, DetailCode::DifferentSni) })
        }
        HelloOutcome::Rejected(alert) => {
            // Best effort: the handshake fails whether or not the alert is delivered.
            let _ = timeout(ALERT_TIMEOUT, write_and_flush(&mut stream, &alert)).await;
            Err(failure(Reason::HandshakeFailed))
        }
        HelloOutcome::TooLong => Err(detailed_failure(Reason::SniMismatch, DetailCode::HelloTooLong)),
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
    // One time for both steps, since the CA could expire between them.
    let now = SystemTime::now();
    let ca = trust::signing_ca(guest, host.as_str(), now).map_err(|trust::NoCaError(reason, detail)| {
        InterceptError { detail: detail.map(Detail::Code), ..failure(reason) }
    })?;
    guest.egress.leaves.config(&ca, host.as_str(), ALPN, now).map_err(|error| {
        tracing::error!(%error, "failed to issue leaf certificate");
        failure(Reason::InterceptNeedsRestart)
    })
}

/// Waits for the first plaintext. An app that pins certificates checks ours after the handshake and then closes
/// silently.
async fn read_first_bytes(
    guest: &GuestConnection,
    mut tls: Box<TlsStream<PrefixedStream>>,
) -> Result<PrefixedStream, InterceptError> {
    let mut first = vec![0; 4096];
    let reading = timeout(FIRST_BYTE_TIMEOUT, tls.read(&mut first));
    let reason = match unless_drained(&guest.endpoint, reading).await {
        Some(Ok(Ok(read @ 1..))) => {
            first.truncate(read);
            return Ok(PrefixedStream::new(first.into(), Stream::Intercepted(RecordReader::boxed(*tls))));
        }
        Some(Ok(Ok(_))) => {
            return Err(rejected(CaRejection::ClosedWithoutRequest));
        }
        Some(Ok(Err(error))) => return Err(InterceptError::from_handshake(&error)),
        Some(Err(_)) => Reason::IdleTimeout,
        None => Reason::Draining,
    };

    Stream::Intercepted(RecordReader::boxed(*tls)).abort().await;
    Err(failure(reason))
}

fn failure(reason: Reason) -> InterceptError {
    InterceptError { reason, detail: None, sni: String::new() }
}

fn detailed_failure(reason: Reason, code: DetailCode) -> InterceptError {
    InterceptError { detail: Some(Detail::Code(code)), ..failure(reason) }
}

fn rejected(rejection: CaRejection) -> InterceptError {
    InterceptError { detail: Some(Detail::Sentence(rejection)), ..failure(Reason::ClientRejectedCa) }
}

impl InterceptError {
    /// Classifies a handshake error from a client that has seen our certificate.
    fn from_handshake(error: &io::Error) -> Self {
        log_cause!(error, "TLS handshake with the app failed");
        match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
            Some(Error::AlertReceived(alert)) => match alert {
                AlertDescription::UnknownCA => rejected(CaRejection::UnknownCa),
                AlertDescription::BadCertificate => rejected(CaRejection::BadCertificate),
                AlertDescription::CertificateUnknown => rejected(CaRejection::CertificateUnknown),
                AlertDescription::UnsupportedCertificate => rejected(CaRejection::UnsupportedCertificate),
                AlertDescription::CertificateExpired => rejected(CaRejection::CertificateExpired),
                AlertDescription::AccessDenied => rejected(CaRejection::AccessDenied),
                _ => failure(Reason::HandshakeFailed),
            },
            Some(_) => failure(Reason::HandshakeFailed),
            // A transport error: the connection closed without any TLS error.
            None => rejected(CaRejection::ClosedAfterCertificate),
        }
    }
}
