//! A load generator that never retries and counts failed requests. Each client has one request in flight, and
//! reconnects when the server signals that it is closing the connection.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls_pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::grpc::{self, MessageSender};
use crate::link::{Duplex, SocketAddress};
use crate::response::ResponseError;
use crate::{block_on, client, now_ms};

/// A request that takes longer counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after a failure, to avoid a busy loop while the node is down.
const FAILURE_DELAY: Duration = Duration::from_millis(20);
/// The lengths of uploads, which are used in turn. The last ones exceed what a supervisor keeps for a retry.
const UPLOAD_LENGTHS: [usize; 7] = [1, 200, 1_500, 4_096, 16_385, 70_000, 250_000];
/// Number of messages in each direction of a gRPC stream.
const STREAM_MESSAGES: usize = 4;
/// Delay between the messages of a slow stream, which then lasts long enough to get an `open` record.
const SLOW_MESSAGE_INTERVAL: Duration = Duration::from_millis(500);

type RequestBody = BoxBody<Bytes, Infallible>;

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

/// The kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum CallKind {
    /// A GET request
    Get,
    /// A POST request whose body must be echoed. Every second one has no declared length
    Upload,
    /// A gRPC stream whose messages must be echoed
    Stream,
    /// Likewise, with pauses between the messages
    SlowStream,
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
    /// The kind of request
    #[arg(long, value_enum, default_value = "get")]
    call: CallKind,
    /// URL to request (sent in absolute form to a proxy)
    #[arg(long)]
    url: hyper::Uri,
    /// Treat the server as a forward proxy. HTTP/2 then uses a CONNECT tunnel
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
    /// The way that the request ended.
    pub outcome: Outcome,
    /// Error message if the request failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The way that a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The whole response arrived, with the status 200 and the expected body.
    Succeeded,
    /// A complete response with another HTTP status.
    Status(u16),
    /// A gRPC call that ended with a status other than `OK`.
    GrpcStatus(u16),
    /// A response that claims success, but has the wrong body.
    Corrupt,
    /// The connection, its tunnel or its TLS handshake failed, or the stream was reset.
    Unanswered,
    /// Nothing ended the request in time.
    TimedOut,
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

/// A request, with the means to check its response.
struct Call {
    request: Request<RequestBody>,
    expected: Expected,
}

enum Expected {
    AnyBody,
    Echo(Bytes),
    Messages(MessageSender),
}

/// The sending half of an HTTP connection.
enum Connection {
    Http1(http1::SendRequest<RequestBody>),
    Http2(http2::SendRequest<RequestBody>),
}

async fn run_client(generator: Arc<LoadGenerator>, deadline: Instant) -> LoadOutcome {
    let mut outcome = LoadOutcome::default();
    let mut idle_connection = None;
    while Instant::now() < deadline {
        let number = generator.started.fetch_add(1, Ordering::Relaxed);
        let started_ms = now_ms();
        let response = timeout(REQUEST_TIMEOUT, generator.send_one(&mut idle_connection, number)).await;
        let error = response.context("request timed out").flatten().err();

        if generator.args.each {
            outcome.calls.push(RequestResult {
                path: format!("{}{number}", generator.args.url.path()),
                started_ms,
                ended_ms: now_ms(),
                outcome: error.as_ref().map_or(Outcome::Succeeded, classify),
                error: error.as_ref().map(|error| format!("{error:#}")),
            });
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

fn classify(error: &anyhow::Error) -> Outcome {
    match error.downcast_ref::<ResponseError>() {
        Some(ResponseError::Http { status, .. }) => Outcome::Status(status.as_u16()),
        Some(ResponseError::Grpc(code)) => Outcome::GrpcStatus(*code),
        Some(ResponseError::Corrupt) => Outcome::Corrupt,
        None if error.is::<tokio::time::error::Elapsed>() => Outcome::TimedOut,
        None => Outcome::Unanswered,
    }
}

impl LoadGenerator {
    /// Sends the request with this number, reusing the idle connection if it is still usable. A connection that fails
    /// is discarded.
    async fn send_one(&self, idle_connection: &mut Option<Connection>, number: u64) -> anyhow::Result<()> {
        let reusable = match idle_connection.take() {
            Some(mut connection) => connection.is_usable().await.then_some(connection),
            None => None,
        };

        let is_reused = reusable.is_some();
        let mut connection = match reusable {
            Some(connection) => connection,
            None => self.connect().await?,
        };

        let Call { request, mut expected } = self.call(number)?;
        let response = match connection.send(request).await {
            // The connection closed before the request was written, so this does not count as a retry.
            Err(error) if is_reused && error.is_canceled() => {
                connection = self.connect().await?;

                let call = self.call(number)?;
                expected = call.expected;
                connection.send(call.request).await
            }
            response => response,
        };

        self.check_response(response.context("failed to send request")?, expected).await?;

        *idle_connection = (self.args.mode != ConnectionMode::New).then_some(connection);
        Ok(())
    }

    async fn check_response(&self, response: Response<Incoming>, expected: Expected) -> anyhow::Result<()> {
        let status = response.status();

        let echo = match expected {
            Expected::Messages(sender) if status == StatusCode::OK => {
                let is_slow = self.args.call == CallKind::SlowStream;
                let pause = if is_slow { SLOW_MESSAGE_INTERVAL } else { Duration::ZERO };
                return sender.exchange(response, STREAM_MESSAGES, pause).await;
            }
            Expected::Echo(sent) => Some(sent),
            Expected::Messages(_) | Expected::AnyBody => None,
        };

        let body = response.into_body().collect().await.context("failed to read response body")?.to_bytes();
        ensure!(status == StatusCode::OK, ResponseError::Http { status, body });
        ensure!(echo.is_none_or(|sent| sent == body), ResponseError::Corrupt);

        let length = body.len();
        ensure!(
            self.args.length.is_none_or(|expected| expected == length),
            "unexpected response length: {length} bytes"
        );
        Ok(())
    }

    fn call(&self, number: u64) -> anyhow::Result<Call> {
        let url = &self.args.url;
        let host = url.authority().context("URL has no host")?.as_str();

        let absolute_form = self.args.proxy || self.args.mode == ConnectionMode::Http2;
        let mut target = if absolute_form { url.to_string() } else { url.path().to_owned() + &query(url) };
        if self.args.each {
            target += &number.to_string();
        }

        let mut request = Request::get(target);
        if self.args.mode != ConnectionMode::Http2 {
            request = request.header(header::HOST, host);
        }
        if self.args.mode == ConnectionMode::New {
            request = request.header(header::CONNECTION, "close");
        }

        match self.args.call {
            CallKind::Get => Ok(Call { request: request.body(Empty::new().boxed())?, expected: Expected::AnyBody }),
            CallKind::Upload => {
                let content = upload_content(number);
                let body = Full::new(content.clone());

                // `map_frame` hides the length.
                let body = if number.is_multiple_of(2) { body.boxed() } else { body.map_frame(|frame| frame).boxed() };
                Ok(Call { request: request.method(Method::POST).body(body)?, expected: Expected::Echo(content) })
            }
            CallKind::Stream | CallKind::SlowStream => {
                let (sender, body) = grpc::channel();
                let request = request.method(Method::POST).header(header::CONTENT_TYPE, grpc::MEDIA_TYPE);
                let request = request.header(header::TE, "trailers").body(body.boxed())?;
                Ok(Call { request, expected: Expected::Messages(sender) })
            }
        }
    }

    async fn connect(&self) -> anyhow::Result<Connection> {
        let mut stream = self.args.to.connect().await.context("failed to connect")?;
        if self.args.proxy && self.args.mode == ConnectionMode::Http2 {
            open_tunnel(&mut stream, &self.args.url).await.context("failed to open a tunnel")?;
        }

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

    async fn send(&mut self, request: Request<RequestBody>) -> hyper::Result<Response<Incoming>> {
        match self {
            Self::Http1(sender) => sender.send_request(request).await,
            Self::Http2(sender) => sender.send_request(request).await,
        }
    }
}

/// Sends CONNECT, as gRPC clients do with a proxy.
async fn open_tunnel(stream: &mut impl Duplex, url: &hyper::Uri) -> anyhow::Result<()> {
    let host = url.host().context("URL has no host")?;
    let port = url.port_u16().unwrap_or(443);
    stream.write_all(format!("CONNECT {host}:{port} HTTP/1.1\r\nhost: {host}:{port}\r\n\r\n").as_bytes()).await?;

    // Byte by byte, because the server's HTTP/2 preface may follow.
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
    }

    let head = String::from_utf8_lossy(&head);
    ensure!(head.starts_with("HTTP/1.1 200"), "{}", head.lines().next().unwrap_or_default());
    Ok(())
}

/// Returns a body in which any lost, repeated or foreign part shows.
fn upload_content(number: u64) -> Bytes {
    let len = UPLOAD_LENGTHS[number as usize % UPLOAD_LENGTHS.len()];

    let mut content = Vec::with_capacity(len + 8);
    while content.len() < len {
        let word = (number << 32) | content.len() as u64;
        content.extend_from_slice(&word.to_le_bytes());
    }

    content.truncate(len);
    content.into()
}

fn query(url: &hyper::Uri) -> String {
    url.query().map(|query| format!("?{query}")).unwrap_or_default()
}
