//! The HTTP server for `/metrics`, `/healthz` and `/readyz`.
//!
//! The server has no authentication, and workloads must not learn about each other. It therefore accepts only clients
//! in `allow_from`, and resets connections to or from a known workload address. Egress connections always have the
//! workload's address as their source, so this also holds when a rule permits the destination.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwapOption;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use ipnet::IpNet;
use nova_proto::admin::{Problem, ProblemCode};
use prometheus_client::encoding::prometheus_text;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::component::{Component, ComponentRegistry};
use crate::config::MetricsConfig;
use crate::pressure::AcceptPressure;

/// Maximum concurrent connections. Further ones wait in the listen backlog.
const MAX_CONNECTIONS: usize = 16;
/// Maximum size of a request head, which is the smallest buffer that hyper accepts.
const MAX_HEAD_BYTES: usize = 8 * 1024;
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum lifetime of a connection, which carries one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which an unanswered liveness probe fails `/healthz`.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum blocking tasks. They outlive a client that disconnects, so [`MAX_CONNECTIONS`] does not bound them.
const MAX_BLOCKING_TASKS: usize = 2;
const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A daemon's metrics and health server. As a [`Component`], it warns while it cannot serve.
pub struct MetricsServer {
    address: SocketAddr,
    allow_from: Vec<IpNet>,
    is_workload: Box<dyn Fn(IpAddr) -> bool + Send + Sync>,
    is_alive: Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>,
    bind_error: ArcSwapOption<io::Error>,
    blocking_tasks: Arc<Semaphore>,
}

impl MetricsServer {
    /// Creates a server that starts listening in [`Self::run`].
    ///
    /// `is_workload` is called for both addresses of every connection, and `is_alive` for every request to `/healthz`.
    pub fn new<F: Future<Output = bool> + Send + 'static>(
        config: MetricsConfig,
        is_workload: impl Fn(IpAddr) -> bool + Send + Sync + 'static,
        is_alive: impl Fn() -> F + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            address: config.listen,
            allow_from: config.allow_from,
            is_workload: Box::new(is_workload),
            is_alive: Box::new(move || is_alive().boxed()),
            bind_error: ArcSwapOption::empty(),
            blocking_tasks: Arc::new(Semaphore::new(MAX_BLOCKING_TASKS)),
        })
    }

    /// Serves the metrics and readiness of `components`. Runs indefinitely.
    pub async fn run(self: Arc<Self>, components: Arc<ComponentRegistry>) {
        let listener = self.bind().await;

        // Separate from the daemon's own count, so that this listener does not affect readiness.
        let mut backoff = AcceptPressure::default().accept_loop();
        let mut connections = JoinSet::new();
        loop {
            while connections.len() >= MAX_CONNECTIONS {
                connections.join_next().await;
            }

            let (stream, peer) = backoff.next("metrics", || listener.accept()).await;
            let is_allowed = self.allow_from.iter().any(|network| network.contains(&peer.ip()));
            if !is_allowed || (self.is_workload)(self.address.ip()) || (self.is_workload)(peer.ip()) {
                tracing::debug!(%peer, "reset a metrics connection outside allow_from or involving a workload address");
                let _ = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
                continue;
            }

            connections.spawn(timeout(CONNECTION_TIMEOUT, Arc::clone(&self).serve(stream, Arc::clone(&components))));
        }
    }

    /// Retries instead of failing, so that a port in use or a missing address cannot keep the daemon from serving
    /// workloads.
    async fn bind(&self) -> TcpListener {
        loop {
            match TcpListener::bind(self.address).await {
                Ok(listener) => {
                    self.bind_error.store(None);
                    tracing::info!(address = %self.address, "serving metrics");
                    return listener;
                }
                Err(error) => {
                    let warning = self.bind_warning(&error);
                    if self.bind_error.swap(Some(Arc::new(error))).is_none() {
                        tracing::error!("{warning}");
                    }
                }
            }
            tokio::time::sleep(BIND_RETRY_DELAY).await;
        }
    }

    fn bind_warning(&self, error: &io::Error) -> String {
        format!("failed to serve metrics on {}, retrying: {error}; check [metrics] listen", self.address)
    }

    async fn serve(self: Arc<Self>, stream: TcpStream, components: Arc<ComponentRegistry>) {
        let service = service_fn(|request| self.respond(request, &components).map(Ok::<_, Infallible>));
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(MAX_HEAD_BYTES)
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service);

        if let Err(error) = connection.await {
            tracing::debug!(%error, "metrics connection failed");
        }
    }

    async fn respond(&self, request: Request<Incoming>, components: &Arc<ComponentRegistry>) -> Response<String> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "use GET\n");
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return response;
        }
        match request.uri().path() {
            "/metrics" => self.run_blocking(components, metrics).await,
            "/readyz" => self.run_blocking(components, readiness).await,
            "/healthz" => match timeout(LIVENESS_TIMEOUT, (self.is_alive)()).await {
                Ok(true) => text(StatusCode::OK, "ok\n"),
                _ => text(StatusCode::SERVICE_UNAVAILABLE, "a worker thread is not responding\n"),
            },
            _ => text(StatusCode::NOT_FOUND, "use /metrics, /healthz or /readyz\n"),
        }
    }

    /// Runs `handler` on the blocking pool, because components take locks and read files.
    async fn run_blocking(
        &self,
        components: &Arc<ComponentRegistry>,
        handler: fn(&ComponentRegistry) -> Response<String>,
    ) -> Response<String> {
        let components = Arc::clone(components);
        let permit = Arc::clone(&self.blocking_tasks).acquire_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            handler(&components)
        });
        task.await.unwrap_or_else(|_| text(StatusCode::INTERNAL_SERVER_ERROR, "see the daemon's log\n"))
    }
}

impl Component for MetricsServer {
    fn name(&self) -> String {
        "metrics".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        let ip = self.address.ip();
        if (self.is_workload)(ip) {
            return vec![Problem::new(
                ProblemCode::MetricsUnavailable,
                format!("metrics are not served because {ip} belongs to a workload; change [metrics] listen"),
            )];
        }
        self.bind_error
            .load()
            .iter()
            .map(|error| Problem::new(ProblemCode::MetricsUnavailable, self.bind_warning(error)))
            .collect()
    }
}

fn metrics(components: &ComponentRegistry) -> Response<String> {
    let mut response = Response::new(components.collect_metrics().encode());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(prometheus_text::CONTENT_TYPE));
    response
}

fn readiness(components: &ComponentRegistry) -> Response<String> {
    let problems: String =
        components.checks().filter_map(|check| Some(format!("{}: {}\n", check.name, check.problem?))).collect();
    if problems.is_empty() { text(StatusCode::OK, "ok\n") } else { text(StatusCode::SERVICE_UNAVAILABLE, problems) }
}

fn text(status: StatusCode, body: impl Into<String>) -> Response<String> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
