//! The webhook server. It uses HTTP/1.1 over TLS, as API servers do for webhooks.
//!
//! Any client in the cluster can connect, so connections, sizes and durations are bounded. Review responses reveal
//! nothing beyond the errors in the client's own object.

use std::collections::BTreeMap;
use std::convert::Infallible;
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
use nova_daemon::metrics::MetricsSnapshot;
use nova_daemon::pressure::AcceptPressure;
use nova_kube_api::names::{KATA_CLASS, RUNC_CLASS};
use rustix::io::Errno;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::block_in_place;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::certificate::CertificateResolver;
use super::connections::{ConnectionSet, LastActive};
use super::event::PodDirectory;
use super::pod::ClusterConfig;
use super::review::{self, ObjectKind, Phase, Verdict};
use crate::rejection::RejectReason;

/// Request path of the validating webhook.
pub const PATH: &str = "/validate";
/// Request path of the mutating webhook.
pub const MUTATE_PATH: &str = "/mutate";
/// Paths of the webhooks that set a pod's class. The API server selects one by the namespace's label, so no cache of
/// the controller can lag behind it.
const ENROL_KATA_PATH: &str = "/enrol/nova";
const ENROL_RUNC_PATH: &str = "/enrol/nova-runc";
/// Path of the validating webhook for strict namespaces.
const ENVIRONMENT_PATH: &str = "/validate-environment";
/// Path of the validating webhook for nova's resources.
const RESOURCE_PATH: &str = "/validate-resource";
/// Outcome label of admitted objects.
const ALLOWED: &str = "allowed";
/// Maximum review size in bytes: the new and old object at up to 3 MiB each, plus the envelope.
const MAX_REVIEW_SIZE: usize = 7 << 20;
/// Maximum number of large reviews that a pool reads concurrently.
const MAX_LARGE_REVIEWS: usize = 4;
/// Maximum number of threads that evaluate a pool's reviews, which compete with the reconciliation for CPU.
const MAX_EVALUATIONS: usize = 2;
/// Reviews up to this many bytes need no permit, since every connection can afford one. Most are this small, so slow
/// clients cannot delay them.
const SMALL_REVIEW_SIZE: u64 = 64 << 10;
/// The read buffer of a connection and so the longest request head, in bytes. hyper's default is about 400 KiB.
const READ_BUFFER_SIZE: usize = 32 << 10;
/// Time allowed for a TLS handshake and for a whole review. The API server does not wait longer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time between requests on a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The webhook's request handler.
pub struct Webhook {
    cluster: ClusterConfig,
    pods: Option<PodDirectory>,
    decisions: Mutex<BTreeMap<(ObjectKind, &'static str), u64>>,
    /// Even a small Policy can take long to parse, so nova's resources must not queue ahead of pods and Events.
    resource_pool: PermitPool,
    default_pool: PermitPool,
}

/// The concurrency limits of one class of reviews.
struct PermitPool {
    large_reviews: Semaphore,
    evaluations: Semaphore,
}

/// Builds a TLS acceptor that always uses the current certificate.
///
/// # Errors
/// Fails if the crypto provider does not support the default TLS versions.
pub(super) fn acceptor(certificate: Arc<CertificateResolver>) -> Result<TlsAcceptor, rustls::Error> {
    let mut config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Binds `address`, falling back from `[::]` to `0.0.0.0` on hosts without IPv6.
pub async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    match TcpListener::bind(address).await {
        Err(error) => match ipv4_fallback(address, &error) {
            Some(fallback) => TcpListener::bind(fallback).await,
            None => Err(error),
        },
        listener => listener,
    }
}

/// Returns the IPv4 wildcard address if binding the IPv6 wildcard failed with `EAFNOSUPPORT`.
fn ipv4_fallback(address: SocketAddr, error: &io::Error) -> Option<SocketAddr> {
    let applies = address.ip() == Ipv6Addr::UNSPECIFIED && Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT);
    if applies { Some((Ipv4Addr::UNSPECIFIED, address.port()).into()) } else { None }
}

/// Serves connections until `shutdown` resolves, then drains in-flight requests.
pub async fn serve(listener: TcpListener, tls: TlsAcceptor, webhook: Arc<Webhook>, shutdown: impl Future<Output = ()>) {
    let (drain_tx, drain_rx) = watch::channel(());
    let mut accept_loop = AcceptPressure::default().accept_loop();
    let mut connections = ConnectionSet::default();
    let mut shutdown = pin!(shutdown);

    loop {
        tokio::select! {
            () = shutdown.as_mut() => break,
            () = connections.make_room() => {}
            (stream, _) = accept_loop.next("the webhook port", || listener.accept()), if connections.has_capacity() => {
                connections.spawn(|last_active| {
                    serve_connection(stream, tls.clone(), Arc::clone(&webhook), drain_rx.clone(), last_active)
                });
            }
        }
    }

    drop(listener);
    drop(drain_tx);
    if timeout(REQUEST_TIMEOUT, connections.join_all()).await.is_err() {
        tracing::warn!("drain timed out; closing the remaining connections");
    }
}

async fn serve_connection(
    stream: TcpStream,
    tls: TlsAcceptor,
    webhook: Arc<Webhook>,
    mut drain_rx: watch::Receiver<()>,
    last_active: LastActive,
) {
    let stream = match timeout(REQUEST_TIMEOUT, tls.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::info!(%error, "TLS handshake failed; if the client was the API server, check caBundle in the webhook configuration");
            return;
        }
        Err(_) => return,
    };

    let service = service_fn(move |request| {
        last_active.touch();
        let webhook = Arc::clone(&webhook);
        async move { Ok::<_, Infallible>(webhook.handle(request).await) }
    });

    let conn = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(READ_BUFFER_SIZE)
        .serve_connection(TokioIo::new(stream), service);

    let mut conn = pin!(conn);
    let result = tokio::select! {
        result = conn.as_mut() => result,
        // The sender is dropped at shutdown.
        _ = drain_rx.changed() => {
            conn.as_mut().graceful_shutdown();
            conn.await
        }
    };

    if let Err(error) = result {
        tracing::debug!(%error, "connection error");
    }
}

impl Webhook {
    /// Creates a webhook that validates against `cluster`.
    pub fn new(cluster: ClusterConfig, pods: Option<PodDirectory>) -> Self {
        let mut decisions = BTreeMap::new();
        for kind in ObjectKind::ALL {
            decisions.insert((kind, ALLOWED), 0);
            for reason in RejectReason::all() {
                decisions.insert((kind, reason.as_str()), 0);
            }
        }

        Self {
            cluster,
            pods,
            decisions: Mutex::new(decisions),
            resource_pool: PermitPool::new(),
            default_pool: PermitPool::new(),
        }
    }

    async fn handle(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        match (request.method(), request.uri().path()) {
            (&Method::POST, PATH) => self.review(Phase::Validate, request.into_body()).await,
            (&Method::POST, ENROL_KATA_PATH) => self.review(Phase::Enrol(KATA_CLASS), request.into_body()).await,
            (&Method::POST, ENROL_RUNC_PATH) => self.review(Phase::Enrol(RUNC_CLASS), request.into_body()).await,
            (&Method::POST, MUTATE_PATH) => self.review(Phase::Mutate, request.into_body()).await,
            (&Method::POST, ENVIRONMENT_PATH) => self.review(Phase::ValidateEnvironment, request.into_body()).await,
            (&Method::POST, RESOURCE_PATH) => self.review(Phase::ValidateResource, request.into_body()).await,
            (&Method::GET, "/healthz") => text(StatusCode::OK, "ready"),
            (&Method::GET, "/metrics") => text(StatusCode::OK, self.collect_metrics().encode()),
            _ => text(StatusCode::NOT_FOUND, format!("POST an AdmissionReview to {PATH}")),
        }
    }

    async fn review(&self, phase: Phase, body: Incoming) -> Response<Full<Bytes>> {
        let verdict = match timeout(REQUEST_TIMEOUT, self.read_and_evaluate(phase, body)).await {
            Ok(Ok(verdict)) => verdict,
            Ok(Err(problem)) => {
                tracing::warn!(error = ?problem, "failed to evaluate a review");
                return text(StatusCode::BAD_REQUEST, problem);
            }
            Err(_) => return text(StatusCode::REQUEST_TIMEOUT, "the review took too long"),
        };
        self.record(&verdict);

        let mut response = text(StatusCode::OK, verdict.to_json().to_string());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response
    }

    async fn read_and_evaluate<B>(&self, phase: Phase, body: B) -> Result<Verdict, String>
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: std::error::Error + Send + Sync + 'static,
    {
        let pool = if phase == Phase::ValidateResource { &self.resource_pool } else { &self.default_pool };
        let is_small = body.size_hint().upper().is_some_and(|length| length <= SMALL_REVIEW_SIZE);
        let _permit = if is_small { None } else { Some(pool.large_reviews.acquire().await) };

        // Not `collect`, which keeps every chunk and its read buffer: a client may send chunks of one byte.
        let mut body = Limited::new(body, MAX_REVIEW_SIZE);
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| error.to_string())?;
            if let Ok(data) = frame.into_data() {
                bytes.extend_from_slice(&data);
            }
        }

        // Parsing rules takes long enough to stall the watches, and with them the revocations of other tenants.
        let _thread = pool.evaluations.acquire().await;
        let result = block_in_place(|| review::evaluate(&self.cluster, self.pods.as_ref(), phase, &bytes));
        result.map_err(|error| review::shorten(&error.to_string()))
    }

    fn record(&self, Verdict { kind, object, rejection, .. }: &Verdict) {
        let outcome = rejection.as_ref().map_or(ALLOWED, |rejection| rejection.reason.as_str());
        if rejection.is_some() {
            tracing::info!(kind = kind.as_str(), ?object, reason = outcome, "rejected");
        }

        let mut decisions = self.decisions.lock().unwrap_or_else(PoisonError::into_inner);
        *decisions.entry((*kind, outcome)).or_default() += 1;
    }

    fn collect_metrics(&self) -> MetricsSnapshot {
        let mut snapshot = MetricsSnapshot::default();
        for ((kind, outcome), count) in &*self.decisions.lock().unwrap_or_else(PoisonError::into_inner) {
            let labels: [(&str, &dyn std::fmt::Display); 2] = [("kind", &kind.as_str()), ("outcome", outcome)];
            let help = "Admission decisions by kind and outcome.";
            snapshot.counter("nova_admission_decisions_total", help, &labels, *count);
        }
        snapshot
    }
}

impl PermitPool {
    fn new() -> Self {
        Self { large_reviews: Semaphore::new(MAX_LARGE_REVIEWS), evaluations: Semaphore::new(MAX_EVALUATIONS) }
    }
}

fn text(status: StatusCode, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn resources_do_not_delay_other_reviews() {
        let cluster = ClusterConfig { driver: String::new(), vm_runtime_classes: Vec::new() };
        let webhook = Webhook::new(cluster, None);
        webhook.resource_pool.large_reviews.forget_permits(MAX_LARGE_REVIEWS);
        webhook.resource_pool.evaluations.forget_permits(MAX_EVALUATIONS);

        for size in [1, 1 << 20] {
            let body = Full::new(Bytes::from(vec![b' '; size]));
            let waits = |phase| webhook.read_and_evaluate(phase, body.clone()).now_or_never().is_none();
            assert!(waits(Phase::ValidateResource));
            assert!(![Phase::Mutate, Phase::Validate, Phase::ValidateEnvironment].into_iter().any(waits));
        }
    }

    #[test]
    fn falls_back_to_ipv4_wildcard() {
        let fallback = |address: &str, error: Errno| {
            ipv4_fallback(address.parse().unwrap(), &error.into()).map(|address| address.to_string())
        };
        assert_eq!(fallback("[::]:8443", Errno::AFNOSUPPORT).as_deref(), Some("0.0.0.0:8443"));
        assert_eq!(fallback("[::1]:8443", Errno::AFNOSUPPORT), None, "a specific address has no fallback");
        assert_eq!(fallback("[::]:8443", Errno::ADDRINUSE), None, "other errors have no fallback");
    }
}
