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

use super::{Guest, trust, while_wanted};
use crate::audit::Record;
use crate::net::stream::{Prefixed, Stream};
use crate::protocol::client_hello;
use crate::protocol::client_hello::Hello;
use crate::reason::Reason;
use crate::tls::{ALPN_HTTP1, ALPN_HTTP1_0, ALPN_HTTP2};

/// Longest time for the ClientHello, and again for the handshake.
const DEADLINE: Duration = Duration::from_secs(10);
/// Longest wait for a place.
const LONGEST_WAIT: Duration = Duration::from_secs(30);
/// An app that takes longer for the handshake gives its place to others, and goes on.
const PAUSE: Duration = Duration::from_secs(1);
/// Detail of `limit_connections`: which limit is reached.
const HANDSHAKES: &str = "handshakes";
/// Longest time for an app to take an alert.
const ALERT: Duration = Duration::from_secs(1);
/// How long an app may take from the handshake to its first request.
const FIRST_BYTE: Duration = Duration::from_secs(60);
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
struct Refused {
    reason: Reason,
    detail: &'static str,
    /// The name in the ClientHello, if it is not the tunnel's host.
    sni: String,
}

/// Answers the app's TLS in the place of `host`. The stream that it returns holds at least one byte of plaintext.
/// `None`: the tunnel is over, and `record` says why.
pub(super) async fn terminate(guest: &Guest, caller: Prefixed, host: &Host, record: &mut Record) -> Option<Prefixed> {
    record.intercepted();
    let (first, stream) = caller.into_parts();
    let refused = match answer(guest, first.to_vec(), stream, host).await {
        Ok(caller) => return Some(caller),
        Err(refused) => refused,
    };
    match refused.reason {
        // No denial: the rule allows the tunnel, and the supervisor would have served it.
        Reason::ClientRejectedCa | Reason::Reset => record.fail(refused.reason),
        reason => {
            record.deny(reason);
            guest.throttle().await;
        }
    }
    record.detail(refused.detail);
    record.sni(&refused.sni);
    record.close(refused.reason);
    guest.ended(refused.reason);
    None
}

async fn answer(guest: &Guest, mut first: Vec<u8>, mut stream: Stream, host: &Host) -> Result<Prefixed, Refused> {
    let late = |_| refused(Reason::HandshakeTimeout);
    let hello = timeout(DEADLINE, client_hello::hello(&mut stream, &mut first)).await.map_err(late)?;
    let Ok(place) = timeout(LONGEST_WAIT, guest.endpoint.interception()).await else {
        stream.abort().await;
        return Err(detailed(Reason::LimitConnections, HANDSHAKES));
    };
    let mut finishing = std::pin::pin!(timeout(DEADLINE, handshake(guest, hello, first, stream, host)));
    let finished = timeout(PAUSE, finishing.as_mut()).await;
    drop(place);
    let tls = match finished {
        Ok(tls) => tls,
        Err(_) => finishing.await,
    };
    first_byte(guest, tls.map_err(late)??).await
}

async fn handshake(
    guest: &Guest,
    hello: Hello,
    first: Vec<u8>,
    mut stream: Stream,
    host: &Host,
) -> Result<Box<TlsStream<Prefixed>>, Refused> {
    let config = match hello {
        Hello::Names(Some(name)) if name == host.as_str() => config(guest, host),
        // The name selects nothing here: the upstream connection is always made to the tunnel's host.
        Hello::Names(None) => config(guest, host),
        Hello::Names(Some(sni)) => Err(Refused { sni, ..detailed(Reason::SniMismatch, client_hello::ANOTHER_NAME) }),
        Hello::Unacceptable(alert) => {
            // The app is refused, whether or not it gets the alert.
            let telling = async {
                stream.write_all(&alert).await?;
                stream.flush().await
            };
            let _ = timeout(ALERT, telling).await;
            Err(refused(Reason::HandshakeFailed))
        }
        Hello::TooLong => Err(detailed(Reason::SniMismatch, client_hello::TOO_LONG)),
        Hello::Ended => Err(refused(Reason::Reset)),
    };
    let config = match config {
        Ok(config) => config,
        Err(refused) => {
            stream.abort().await;
            return Err(refused);
        }
    };
    let stream = Prefixed::new(first.into(), stream);
    match TlsAcceptor::from(config).accept(stream).into_fallible().await {
        Ok(tls) => Ok(Box::new(tls)),
        Err((error, stream)) => {
            stream.abort().await;
            Err(Refused::from_handshake(&error))
        }
    }
}

fn config(guest: &Guest, host: &Host) -> Result<std::sync::Arc<rustls::ServerConfig>, Refused> {
    let ca = trust::signer(guest, host.as_str()).map_err(|(reason, detail)| detailed(reason, detail))?;
    guest.egress.leaves.config(&ca, host.as_str(), ALPN).map_err(|error| {
        tracing::error!(%error, "a leaf cannot be made");
        refused(Reason::InterceptNeedsRestart)
    })
}

/// Waits for the first plaintext. An app that pins certificates checks ours after the handshake, and closes silently.
async fn first_byte(guest: &Guest, mut tls: Box<TlsStream<Prefixed>>) -> Result<Prefixed, Refused> {
    let mut first = vec![0; 4096];
    let reading = timeout(FIRST_BYTE, tls.read(&mut first));
    let silent = match while_wanted(&guest.endpoint, reading).await {
        Some(Ok(Ok(read @ 1..))) => {
            first.truncate(read);
            return Ok(Prefixed::new(first.into(), Stream::Intercepted(tls)));
        }
        Some(Ok(Ok(_))) => return Err(detailed(Reason::ClientRejectedCa, rejected!("closed without a request"))),
        Some(Ok(Err(error))) => return Err(Refused::from_handshake(&error)),
        Some(Err(_)) => Reason::IdleTimeout,
        None => Reason::Draining,
    };
    Stream::Intercepted(tls).abort().await;
    Err(refused(silent))
}

fn refused(reason: Reason) -> Refused {
    detailed(reason, "")
}

fn detailed(reason: Reason, detail: &'static str) -> Refused {
    Refused { reason, detail, sni: String::new() }
}

impl Refused {
    /// Why the handshake failed with a client that has seen our certificate.
    fn from_handshake(error: &io::Error) -> Self {
        let rejected = |detail| detailed(Reason::ClientRejectedCa, detail);
        match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
            Some(Error::AlertReceived(alert)) => match alert {
                AlertDescription::UnknownCA => rejected(rejected!("unknown_ca")),
                AlertDescription::BadCertificate => rejected(rejected!("bad_certificate")),
                AlertDescription::CertificateUnknown => rejected(rejected!("certificate_unknown")),
                AlertDescription::UnsupportedCertificate => rejected(rejected!("unsupported_certificate")),
                AlertDescription::CertificateExpired => rejected(rejected!("certificate_expired")),
                AlertDescription::AccessDenied => rejected(rejected!("access_denied")),
                _ => refused(Reason::HandshakeFailed),
            },
            Some(_) => refused(Reason::HandshakeFailed),
            // The connection itself: nothing was wrong with the TLS before it ended.
            None => rejected(rejected!("closed after our certificate")),
        }
    }
}
