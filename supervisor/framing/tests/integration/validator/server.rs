//! Test fixture: a hyper HTTP/1 server behind a validator.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use nova_framing::io::ValidatedIo;
use nova_framing::{MessageLimits, RejectReason, ValidatorHandle};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::timeout;

pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Method, target and body of each request that reached the service. The body is `None` if reading it failed.
pub(crate) type RequestLog = Arc<Mutex<Vec<(Method, String, Option<Bytes>)>>>;

/// A validated hyper server and the client end of its in-memory stream.
pub(crate) struct TestServer {
    pub(crate) client: DuplexStream,
    pub(crate) requests: RequestLog,
    pub(crate) handle: ValidatorHandle,
    /// Unblocks the response to `/slow`.
    pub(crate) release_slow: Arc<Notify>,
    pub(crate) task: JoinHandle<hyper::Result<()>>,
}

impl TestServer {
    pub(crate) fn start(limits: MessageLimits) -> Self {
        Self::with_buffer(limits, 64 * 1024)
    }

    pub(crate) fn with_buffer(limits: MessageLimits, capacity: usize) -> Self {
        let (client, stream) = duplex(capacity);
        let io = ValidatedIo::server(stream, limits);
        let requests = RequestLog::default();
        let handle = io.handle();
        let release_slow = Arc::new(Notify::new());
        let log = requests.clone();
        let validator = handle.clone();
        let slow = release_slow.clone();
        let service = service_fn(move |request| handle_request(request, log.clone(), validator.clone(), slow.clone()));
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder.timer(TokioTimer::new());
        let task = tokio::spawn(builder.serve_connection(TokioIo::new(io), service).with_upgrades());
        Self { client, requests, handle, release_slow, task }
    }

    pub(crate) async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.client.write_all(bytes.as_ref()).await.unwrap();
    }

    /// Reads until the server closes the connection.
    pub(crate) async fn read_to_end(&mut self) -> String {
        let mut received = Vec::new();
        timeout(TEST_TIMEOUT, self.client.read_to_end(&mut received)).await.unwrap().unwrap();
        String::from_utf8(received).unwrap()
    }

    /// Reads until the received data contains `text`.
    pub(crate) async fn read_until(&mut self, text: &str) -> String {
        let mut received = String::new();
        while !received.contains(text) {
            let mut buf = [0; 1024];
            let read = timeout(TEST_TIMEOUT, self.client.read(&mut buf)).await;
            assert!(read.is_ok(), "timed out waiting for {text:?}: {received:?}");
            let read = read.unwrap().unwrap();
            assert!(read > 0, "closed before {text:?}: {received:?}");
            received.push_str(&String::from_utf8_lossy(&buf[..read]));
        }

        received
    }

    pub(crate) fn paths(&self) -> Vec<String> {
        self.requests.lock().unwrap().iter().map(|(_, path, _)| path.clone()).collect()
    }
}

async fn handle_request(
    mut request: Request<Incoming>,
    requests: RequestLog,
    validator: ValidatorHandle,
    release_slow: Arc<Notify>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let upgrade = hyper::upgrade::on(&mut request);
    let (head, body) = request.into_parts();
    if head.uri.path() == "/slow" {
        release_slow.notified().await;
    }

    let body = body.collect().await.map(http_body_util::Collected::to_bytes).ok();
    let failed = body.is_none();
    let target = head.uri.to_string();
    requests.lock().unwrap().push((head.method.clone(), target.clone(), body));

    let mut response = Response::new(Full::new(Bytes::from_static(b"fine")));
    if failed {
        *response.status_mut() = validator.rejection().map_or(StatusCode::BAD_GATEWAY, RejectReason::status);
    } else if target.contains("denied") {
        *response.status_mut() = StatusCode::FORBIDDEN;
    } else if target.ends_with("/ws") {
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response.headers_mut().insert(header::CONNECTION, "upgrade".parse().unwrap());
        response.headers_mut().insert(header::UPGRADE, "websocket".parse().unwrap());
        *response.body_mut() = Full::default();
        tokio::spawn(echo(upgrade));
    } else if head.method == Method::CONNECT {
        *response.body_mut() = Full::default();
        tokio::spawn(echo(upgrade));
    } else {
        tokio::spawn(close_gracefully(upgrade));
    }

    Ok(response)
}

/// Closes the connection gracefully, as the supervisor does. hyper hands over the connection after any upgrade request,
/// even a declined one, and dropping it could truncate the last response.
async fn close_gracefully(upgrade: hyper::upgrade::OnUpgrade) {
    let Ok(upgraded) = upgrade.await else { return };
    let parts = upgraded.downcast::<TokioIo<ValidatedIo<DuplexStream>>>().unwrap();
    // The client may have disconnected.
    let _ = parts.io.into_inner().close().await;
}

/// Echoes tunnel data, starting with the bytes buffered by the validator. hyper must not have read past the head.
async fn echo(upgrade: hyper::upgrade::OnUpgrade) {
    let upgraded = upgrade.await.unwrap();
    let parts = upgraded.downcast::<TokioIo<ValidatedIo<DuplexStream>>>().unwrap();
    assert!(parts.read_buf.is_empty(), "hyper consumed tunnel bytes");

    let (mut stream, early) = parts.io.into_inner().into_parts();
    stream.write_all(&early).await.unwrap();
    let (mut reader, mut writer) = tokio::io::split(stream);
    tokio::io::copy(&mut reader, &mut writer).await.unwrap();
    writer.shutdown().await.unwrap();
}

pub(crate) fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n")
}
