//! One HTTP request to a service of the operator: a bundle server, a server with the keys of a token issuer, or a credential store.
//!
//! Time and size are bounded, redirects are not followed, and the body is returned unchecked. It may be a secret, so it is wiped.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HOST};
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;
use zeroize::Zeroizing;

use crate::config::{ServiceUrl, ServiceTransport};
use crate::identity::RootSet;
use crate::net::direct;
use crate::net::ssrf_guard::AddressGuard;
use crate::tls::{ALPN_HTTP1, ExternalRoots, TlsVersions, client_config_for_external};

/// A service, and how to verify it.
#[derive(Debug, Clone)]
pub struct RemoteService {
    /// The address.
    pub url: ServiceUrl,
    /// PEM file of the CA that must vouch for the service; none: the system's CAs. Read again for each connection.
    pub ca: Option<PathBuf>,
    /// Which addresses the host name may resolve to; none: any.
    pub guard: Option<AddressGuard>,
    /// The user that must serve a Unix socket, unless root does; none: anybody may.
    pub uid: Option<u32>,
}

/// The limits of one request.
#[derive(Debug, Clone, Copy)]
pub struct FetchLimits {
    /// Longest time to connect.
    pub connect_timeout: Duration,
    /// Longest time until the whole answer is there.
    pub response_timeout: Duration,
    /// Longest body, in bytes.
    pub max_body_bytes: u64,
}

/// The service's answer.
pub struct FetchResponse {
    /// Status code.
    pub status: StatusCode,
    /// Header fields.
    pub headers: HeaderMap,
    /// The whole body; empty if it is truncated.
    pub body: Zeroizing<Vec<u8>>,
    /// The body was too long, too slow or cut off. Never set with status 200, for which that is a [`Fault`].
    pub is_truncated: bool,
}

/// Why there is no answer.
#[derive(Debug, Error)]
pub enum FetchError {
    /// The CA's file cannot be used.
    #[error("{0}")]
    Ca(String),
    /// Nothing answers, the answer is not HTTP, or the guard forbids the address.
    #[error("{0}")]
    Unreachable(String),
    /// The service took too long.
    #[error("no whole answer in time")]
    TimedOut,
    /// The body is too long.
    #[error("more than {0} bytes")]
    TooLarge(u64),
}

impl RemoteService {
    /// Asks for the service's own path with these header fields.
    ///
    /// # Errors
    /// When there is no answer. An answer with an error status is one.
    pub async fn get(&self, headers: HeaderMap, limits: FetchLimits) -> Result<FetchResponse, FetchError> {
        let mut request = Request::get(self.url.path.as_str()).body(Bytes::new()).map_err(unreachable_error)?;
        *request.headers_mut() = headers;
        self.send(request, limits).await
    }

    /// Sends one request, whose target is a path.
    ///
    /// # Errors
    /// As [`Service::get`].
    pub async fn send(&self, request: Request<Bytes>, limits: FetchLimits) -> Result<FetchResponse, FetchError> {
        let request = self.with_host_header(request)?;
        let connect = tokio::time::timeout(limits.connect_timeout, self.connect());
        let mut sender = connect.await.map_err(|_| FetchError::TimedOut)??;
        let deadline = Instant::now() + limits.response_timeout;
        let response = timeout_at(deadline, sender.send_request(request)).await.map_err(|_| FetchError::TimedOut)?;
        let (head, body) = response.map_err(unreachable_error)?.into_parts();
        let body = timeout_at(deadline, read_body(&head.headers, body, limits.max_body_bytes)).await;
        let (body, is_truncated) = match body.unwrap_or(Err(FetchError::TimedOut)) {
            Ok(body) => (body, false),
            Err(error) if head.status == StatusCode::OK => return Err(error),
            Err(_) => (Zeroizing::default(), true),
        };
        Ok(FetchResponse { status: head.status, headers: head.headers, body, is_truncated })
    }

    /// The service's address without path, for messages.
    #[must_use]
    pub fn origin(&self) -> String {
        match &self.url.transport {
            ServiceTransport::Unix(path) => format!("unix://{}", path.display()),
            ServiceTransport::Plain { .. } => format!("http://{}", self.url.authority),
            ServiceTransport::Tls { .. } => format!("https://{}", self.url.authority),
        }
    }

    /// The request with the service's name in front of its fields.
    fn with_host_header(&self, request: Request<Bytes>) -> Result<Request<Full<Bytes>>, FetchError> {
        let host = HeaderValue::from_str(&self.url.authority).map_err(unreachable_error)?;
        let (mut head, body) = request.into_parts();
        let headers = std::mem::replace(&mut head.headers, HeaderMap::from_iter([(HOST, host)]));
        head.headers.extend(headers);
        Ok(Request::from_parts(head, Full::new(body)))
    }

    /// Each request has a new connection: a long poll holds one anyway, and a server that was replaced is noticed.
    async fn connect(&self) -> Result<http1::SendRequest<Full<Bytes>>, FetchError> {
        match &self.url.transport {
            ServiceTransport::Unix(path) => handshake(direct::connect_unix(path, self.uid).await.map_err(unreachable_error)?).await,
            ServiceTransport::Plain { host, port } => handshake(self.connect_tcp(host, *port).await?).await,
            ServiceTransport::Tls { host, port } => {
                let config = client_config_for_external(&self.roots()?, &[ALPN_HTTP1], TlsVersions::Tls12And13)
                    .map_err(|error| FetchError::Ca(error.to_string()))?;
                let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(unreachable_error)?;
                let stream = TlsConnector::from(config).connect(name, self.connect_tcp(host, *port).await?).await;
                handshake(stream.map_err(unreachable_error)?).await
            }
        }
    }

    async fn connect_tcp(&self, host: &str, port: u16) -> Result<tokio::net::TcpStream, FetchError> {
        let stream = match &self.guard {
            None => direct::connect_tcp(host, port).await,
            Some(guard) => direct::connect_tcp_guarded(host, port, guard).await,
        };
        stream.map_err(unreachable_error)
    }

    fn roots(&self) -> Result<ExternalRoots, FetchError> {
        let Some(path) = &self.ca else { return Ok(ExternalRoots::Web) };
        let roots = RootSet::read(path).map_err(|error| FetchError::Ca(error.to_string()))?;
        Ok(ExternalRoots::Custom(Arc::new(roots)))
    }
}

async fn handshake<S>(stream: S) -> Result<http1::SendRequest<Full<Bytes>>, FetchError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(unreachable_error)?;
    // This task ends when the sender is dropped, at the latest at the deadline of the request.
    tokio::spawn(connection);
    Ok(sender)
}

async fn read_body(headers: &HeaderMap, mut incoming: Incoming, max_bytes: u64) -> Result<Zeroizing<Vec<u8>>, FetchError> {
    let length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if length.is_some_and(|length| length > max_bytes) {
        return Err(FetchError::TooLarge(max_bytes));
    }
    let mut body = Zeroizing::new(Vec::new());
    while let Some(frame) = incoming.frame().await {
        let frame = frame.map_err(unreachable_error)?;
        let Some(data) = frame.data_ref() else { continue };
        if (body.len() + data.len()) as u64 > max_bytes {
            return Err(FetchError::TooLarge(max_bytes));
        }
        append_zeroizing(&mut body, data);
    }
    Ok(body)
}

/// A buffer that grows by itself would leave copies of a secret behind.
fn append_zeroizing(body: &mut Zeroizing<Vec<u8>>, data: &[u8]) {
    if body.capacity() - body.len() < data.len() {
        let mut grown = Zeroizing::new(Vec::with_capacity((body.len() + data.len()) * 2));
        grown.extend_from_slice(body);
        *body = grown;
    }
    body.extend_from_slice(data);
}

fn unreachable_error(error: impl std::fmt::Display) -> FetchError {
    FetchError::Unreachable(error.to_string())
}
