//! The webhook: HTTP/1.1 over TLS, which is what API servers speak to webhooks.
//!
//! Anybody in the cluster can connect, so connections, bytes and times are bounded. Who asks learns nothing but what is wrong with an object
//! that it sent itself.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use nova_daemon::metrics::Sheet;
use nova_daemon::pressure::Pressure;
use rustix::io::Errno;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::certificate::Certificate;
use crate::places::{Heard, Places};
use crate::pod::Site;
use crate::refusal::Reason;
use crate::review::{self, Answer, Kind};

/// Where reviews go.
pub const PATH: &str = "/validate";
/// The outcome that is no reason.
const ALLOWED: &str = "allowed";
/// Longest review, in bytes: an object and what it was before, of at most 3 MiB each, and what is around them.
const LONGEST_REVIEW: usize = 7 << 20;
/// Most reviews that are read at a time, apart from short ones.
const REVIEWS: usize = 4;
/// Longest review that needs no turn, in bytes: there is room for one on each connection. Most are shorter, and so wait for nobody who is slow.
const SHORT_REVIEW: u64 = 64 << 10;
/// The read buffer of a connection and so the longest request head, in bytes. hyper's default is about 400 KiB.
const READ_BUFFER: usize = 32 << 10;
/// Longest time for a handshake, and for a whole review: the API server waits no longer.
const PATIENCE: Duration = Duration::from_secs(5);
/// Longest time between two requests of a connection.
const IDLE: Duration = Duration::from_secs(90);

/// What answers requests.
pub struct Webhook {
    site: Site,
    decisions: Mutex<BTreeMap<(Kind, &'static str), u64>>,
    turns: Semaphore,
}

/// TLS with this certificate, also after it has changed.
///
/// # Errors
/// When the library for TLS is not what this was built for.
pub fn acceptor(certificate: Arc<Certificate>) -> Result<TlsAcceptor, rustls::Error> {
    let mut config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Listens on `address`.
///
/// # Errors
/// Those of the kernel.
pub async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    match TcpListener::bind(address).await {
        Err(error) => TcpListener::bind(without_ipv6(address, &error).ok_or(error)?).await,
        listener => listener,
    }
}

/// All addresses of a node that has no IPv6, if `address` was to be all and could not be had for that reason.
fn without_ipv6(address: SocketAddr, error: &io::Error) -> Option<SocketAddr> {
    let is_meant = address.ip() == Ipv6Addr::UNSPECIFIED && Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT);
    is_meant.then(|| (Ipv4Addr::UNSPECIFIED, address.port()).into())
}

/// Serves until `ending`, and lets requests that have come be answered.
pub async fn serve(listener: TcpListener, tls: TlsAcceptor, webhook: Arc<Webhook>, ending: impl Future<Output = ()>) {
    let (open, end) = watch::channel(());
    let mut trouble = Pressure::default().accept_loop();
    let mut places = Places::default();
    let mut ending = pin!(ending);
    loop {
        tokio::select! {
            () = ending.as_mut() => break,
            () = places.change() => {}
            (stream, _) = trouble.next("the webhook's port", || listener.accept()), if places.have_room() => {
                places.take(|heard| connection(stream, tls.clone(), Arc::clone(&webhook), end.clone(), heard));
            }
        }
    }
    drop((listener, open));
    if timeout(PATIENCE, places.empty()).await.is_err() {
        tracing::warn!("some callers took too long; their connections are cut");
    }
}

async fn connection(
    stream: TcpStream,
    tls: TlsAcceptor,
    webhook: Arc<Webhook>,
    mut end: watch::Receiver<()>,
    heard: Heard,
) {
    let stream = match timeout(PATIENCE, tls.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::info!(%error, "no handshake; if this was the API server, correct caBundle in the webhook's configuration");
            return;
        }
        Err(_) => return,
    };
    let service = service_fn(move |request| {
        heard.again();
        let webhook = Arc::clone(&webhook);
        async move { Ok::<_, Infallible>(webhook.answer(request).await) }
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE)
        .max_buf_size(READ_BUFFER)
        .serve_connection(TokioIo::new(stream), service);
    let mut serving = pin!(serving);
    let served = tokio::select! {
        served = serving.as_mut() => served,
        // Its other end is dropped when the program has to end.
        _ = end.changed() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(%error, "a connection broke off");
    }
}

impl Webhook {
    /// Judges by what this site calls things.
    #[must_use]
    pub fn new(site: Site) -> Self {
        let outcomes = || Reason::all().map(Reason::as_str).chain([ALLOWED]);
        let zeros = Kind::ALL.into_iter().flat_map(|kind| outcomes().map(move |outcome| ((kind, outcome), 0)));
        Self { site, decisions: Mutex::new(zeros.collect()), turns: Semaphore::new(REVIEWS) }
    }

    async fn answer(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        match (request.method(), request.uri().path()) {
            (&Method::POST, PATH) => self.review(request.into_body()).await,
            (&Method::GET, "/ready") => text(StatusCode::OK, "ready"),
            (&Method::GET, "/metrics") => text(StatusCode::OK, self.measure().to_string()),
            _ => text(StatusCode::NOT_FOUND, format!("POST an AdmissionReview to {PATH}")),
        }
    }

    async fn review(&self, body: Incoming) -> Response<Full<Bytes>> {
        let judged = timeout(PATIENCE, async {
            let is_short = body.size_hint().upper().is_some_and(|length| length <= SHORT_REVIEW);
            let _turn = if is_short { None } else { Some(self.turns.acquire().await) };
            // Not `collect`, which keeps every chunk and its read buffer: a client may send chunks of one byte.
            let (mut body, mut bytes) = (Limited::new(body, LONGEST_REVIEW), Vec::new());
            while let Some(frame) = body.frame().await {
                bytes.extend_from_slice(&frame.map_err(|error| error.to_string())?.into_data().unwrap_or_default());
            }
            review::answer(&self.site, &bytes).map_err(|error| review::shorten(&error.to_string()))
        });
        let answer = match judged.await {
            Ok(Ok(answer)) => answer,
            Ok(Err(problem)) => {
                tracing::warn!(?problem, "a review is not answered");
                return text(StatusCode::BAD_REQUEST, problem);
            }
            Err(_) => return text(StatusCode::REQUEST_TIMEOUT, "the review took too long"),
        };
        self.note(&answer);
        let mut response = text(StatusCode::OK, answer.to_json().to_string());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response
    }

    fn note(&self, Answer { kind, object, refusal, .. }: &Answer) {
        let outcome = refusal.as_ref().map_or(ALLOWED, |refusal| refusal.reason.as_str());
        if refusal.is_some() {
            tracing::info!(kind = kind.as_str(), ?object, reason = outcome, "refused");
        }
        *self.decisions.lock().unwrap_or_else(PoisonError::into_inner).entry((*kind, outcome)).or_default() += 1;
    }

    fn measure(&self) -> Sheet {
        let mut sheet = Sheet::default();
        for ((kind, outcome), count) in &*self.decisions.lock().unwrap_or_else(PoisonError::into_inner) {
            let labels: [(&str, &dyn std::fmt::Display); 2] = [("kind", &kind.as_str()), ("outcome", outcome)];
            sheet.counter("nova_admission_decisions_total", "Objects that were judged.", &labels, *count);
        }
        sheet
    }
}

fn text(status: StatusCode, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_addresses_are_those_that_the_node_has() {
        let instead = |address: &str, error: Errno| {
            without_ipv6(address.parse().expect("an address"), &error.into()).map(|address| address.to_string())
        };
        assert_eq!(instead("[::]:8443", Errno::AFNOSUPPORT).as_deref(), Some("0.0.0.0:8443"));
        assert_eq!(instead("[::1]:8443", Errno::AFNOSUPPORT), None, "somebody meant this address");
        assert_eq!(instead("[::]:8443", Errno::ADDRINUSE), None, "another program has the port");
    }
}
