//! A load generator that never retries and counts failed requests. Each client has one request in flight, and
//! reconnects when the server signals that it is closing the connection.

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response, StatusCode, header};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls_pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::link::{Duplex, SocketAddress};
use crate::{block_on, client, now_ms};

/// A request that takes longer counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after a failure, to avoid a busy loop while the node is down.
const FAILURE_DELAY: Duration = Duration::from_millis(20);

/// HTTP version and connection reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ConnectionMode {
    /// HTTP/1.1 with keep-alive
    KeepAlive,
    /// HTTP/1.1 with a new connection per request
    New,
    /// HTTP/2
    Http2,
}

/// Arguments of `nova-lab load`.
#[derive(clap::Args)]
pub struct Args {
    /// Address to connect to: `tcp:<address>:<port>`
    #[arg(long)]
    to: SocketAddress,
    /// HTTP version and connection reuse
    #[arg(long, value_enum)]
    mode: ConnectionMode,
    /// URL to GET (sent in absolute form to a proxy)
    #[arg(long)]
    url: hyper::Uri,
    /// Treat the server as a forward proxy
    #[arg(long)]
    proxy: bool,
    /// PEM file of trusted root certificates; enables TLS
    #[arg(long)]
    roots: Option<PathBuf>,
    /// Inherited descriptor holding the client chain and key (PEM)
    #[arg(long, requires = "roots")]
    identity_fd: Option<u32>,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 1)]
    clients: usize,
    /// Stop starting requests after this many seconds
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Milliseconds between a client's requests
    #[arg(long, default_value_t = 0)]
    pause_ms: u64,
    /// Append a unique number to each path and report every request
    ///
    /// The URL must not have a query.
    #[arg(long)]
    each: bool,
    /// Required length of each response body, in bytes
    #[arg(long)]
    length: Option<usize>,
}

/// Aggregate result of a load run.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadOutcome {
    /// Requests that received a complete 200 response.
    pub succeeded: u64,
    /// Requests whose connection was reset or closed mid-response.
    pub resets: u64,
    /// Requests that failed for any other reason.
    pub failed: u64,
    /// The first few error messages.
    pub examples: Vec<String>,
    /// Per-request results, only with `--each`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub calls: Vec<RequestResult>,
}

/// Result of one request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestResult {
    /// Request path, unique within the run.
    pub path: String,
    /// Start time in Unix milliseconds.
    pub started_ms: u64,
    /// End time in Unix milliseconds.
    pub ended_ms: u64,
    /// Whether the request timed out.
    pub timed_out: bool,
    /// Status of the response, if all of it arrived.
    pub status: Option<u16>,
    /// Error message if the request failed.
    pub error: Option<String>,
}

impl LoadOutcome {
    /// Adds the results of `other` to this outcome.
    pub fn merge(&mut self, other: Self) {
        self.succeeded += other.succeeded;
        self.resets += other.resets;
        self.failed += other.failed;
        self.examples.extend(other.examples);
        self.examples.truncate(10);
        self.calls.extend(other.calls);
    }

    /// Returns the number of requests that did not succeed.
    pub fn lost(&self) -> u64 {
        self.resets + self.failed
    }

    fn record_error(&mut self, error: &anyhow::Error) {
        let is_reset = error.chain().any(|cause| {
            let io_kind = cause.downcast_ref::<io::Error>().map(io::Error::kind);
            matches!(io_kind, Some(ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof))
                || cause.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_incomplete_message)
        });

        if is_reset {
            self.resets += 1;
        } else {
            self.failed += 1;
        }

        self.examples.push(format!("{error:#}"));
    }
}

/// Generates the load and prints the outcome as JSON.
pub fn run(args: Args) -> anyhow::Result<()> {
    let tls = args.roots.as_deref().map(|roots| client::config(roots, args.identity_fd)).transpose()?;
    let tls = tls.map(|mut config| {
        config.alpn_protocols =
            vec![if args.mode == ConnectionMode::Http2 { b"h2".to_vec() } else { b"http/1.1".to_vec() }];
        TlsConnector::from(Arc::new(config))
    });

    let clients = args.clients;
    let duration = Duration::from_secs(args.seconds);
    let generator = Arc::new(LoadGenerator { args, tls, started: AtomicU64::new(0) });
    block_on(async move {
        let mut tasks = JoinSet::new();
        let deadline = Instant::now() + duration;
        for _ in 0..clients {
            tasks.spawn(run_client(Arc::clone(&generator), deadline));
        }

        let mut total = LoadOutcome::default();
        while let Some(outcome) = tasks.join_next().await {
            total.merge(outcome?);
        }

        println!("{}", serde_json::to_string(&total)?);
        Ok(())
    })
}

struct LoadGenerator {
    args: Args,
    tls: Option<TlsConnector>,
    /// Number of requests started.
    started: AtomicU64,
}

/// A complete response with a status other than 200.
#[derive(Debug)]
struct StatusError {
    status: StatusCode,
    body: Bytes,
}

impl fmt::Display for StatusError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "status {}: {}", self.status, String::from_utf8_lossy(&self.body))
    }
}

/// The sending half of an HTTP connection.
enum Connection {
    Http1(http1::SendRequest<Empty<Bytes>>),
    Http2(http2::SendRequest<Empty<Bytes>>),
}

async fn run_client(generator: Arc<LoadGenerator>, deadline: Instant) -> LoadOutcome {
    let mut outcome = LoadOutcome::default();
    let mut idle_connection = None;
    while Instant::now() < deadline {
        let number = generator.started.fetch_add(1, Ordering::Relaxed);
        let started_ms = now_ms();
        let number = if generator.args.each { number.to_string() } else { String::new() };
        let response = timeout(REQUEST_TIMEOUT, generator.send_one(&mut idle_connection, &number)).await;
        let timed_out = response.is_err();
        let error = response.context("request timed out").flatten().err();

        if generator.args.each {
            let path = generator.args.url.path().to_owned() + &number;
            let status = match &error {
                None => Some(StatusCode::OK.as_u16()),
                Some(error) => error.downcast_ref::<StatusError>().map(|error| error.status.as_u16()),
            };
            let error = error.as_ref().map(|error| format!("{error:#}"));
            outcome.calls.push(RequestResult { path, started_ms, ended_ms: now_ms(), timed_out, status, error });
        }

        match error {
            None => outcome.succeeded += 1,
            Some(error) => {
                outcome.record_error(&error);
                sleep(FAILURE_DELAY).await;
            }
        }

        if generator.args.pause_ms > 0 {
            sleep(Duration::from_millis(generator.args.pause_ms)).await;
        }
    }

    outcome
}

impl LoadGenerator {
    /// Sends one request with `number` appended to its path, reusing the idle connection if it is still usable. A
    /// connection that fails is discarded.
    async fn send_one(&self, idle_connection: &mut Option<Connection>, number: &str) -> anyhow::Result<()> {
        let reusable = match idle_connection.take() {
            Some(mut connection) => connection.is_usable().await.then_some(connection),
            None => None,
        };

        let is_reused = reusable.is_some();
        let mut connection = match reusable {
            Some(connection) => connection,
            None => self.connect().await?,
        };

        let response = match connection.send(self.request(number)?).await {
            // The connection closed before the request was written, so this does not count as a retry.
            Err(error) if is_reused && error.is_canceled() => {
                connection = self.connect().await?;
                connection.send(self.request(number)?).await
            }
            response => response,
        };

        let response = response.context("failed to send request")?;
        let status = response.status();
        let body = response.into_body().collect().await.context("failed to read response body")?.to_bytes();
        ensure!(status == StatusCode::OK, StatusError { status, body });

        let length = body.len();
        ensure!(
            self.args.length.is_none_or(|expected| expected == length),
            "unexpected response length: {length} bytes"
        );

        *idle_connection = (self.args.mode != ConnectionMode::New).then_some(connection);
        Ok(())
    }

    fn request(&self, number: &str) -> anyhow::Result<Request<Empty<Bytes>>> {
        let url = &self.args.url;
        let host = url.authority().context("URL has no host")?.as_str();

        let absolute_form = self.args.proxy || self.args.mode == ConnectionMode::Http2;
        let target = if absolute_form { url.to_string() } else { url.path().to_owned() + &query(url) };
        let mut request = Request::get(target + number);
        if self.args.mode != ConnectionMode::Http2 {
            request = request.header(header::HOST, host);
        }
        if self.args.mode == ConnectionMode::New {
            request = request.header(header::CONNECTION, "close");
        }

        Ok(request.body(Empty::new())?)
    }

    async fn connect(&self) -> anyhow::Result<Connection> {
        let mut stream = self.args.to.connect().await.context("failed to connect")?;
        if let Some(tls) = &self.tls {
            let name = ServerName::try_from(self.args.url.host().context("URL has no host")?.to_owned())?;
            stream = Box::new(tls.connect(name, stream).await.context("TLS handshake failed")?) as Box<dyn Duplex>;
        }

        let stream = TokioIo::new(stream);
        // Connection errors surface through the in-flight request.
        Ok(if self.args.mode == ConnectionMode::Http2 {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
            tokio::spawn(connection);
            Connection::Http2(sender)
        } else {
            let (sender, connection) = http1::handshake(stream).await?;
            tokio::spawn(connection);
            Connection::Http1(sender)
        })
    }
}

impl Connection {
    /// Returns whether the connection appears able to carry another request.
    async fn is_usable(&mut self) -> bool {
        match self {
            Self::Http1(sender) => sender.ready().await.is_ok(),
            Self::Http2(sender) => sender.ready().await.is_ok(),
        }
    }

    async fn send(&mut self, request: Request<Empty<Bytes>>) -> hyper::Result<Response<Incoming>> {
        match self {
            Self::Http1(sender) => sender.send_request(request).await,
            Self::Http2(sender) => sender.send_request(request).await,
        }
    }
}

fn query(url: &hyper::Uri) -> String {
    url.query().map(|query| format!("?{query}")).unwrap_or_default()
}
