//! A minimal HTTP client for operator-run services: bundle servers, token issuers' JWKS endpoints and credential
//! stores. [`exchange`] also serves token endpoints, which are dialed with a permit.
//!
//! Requests are bounded in time and size, and redirects are not followed. The body is returned unvalidated and is
//! zeroized on drop, since it may be a secret.

use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HOST};
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use nova_identity::{RootSet, read_client_certificate};
use nova_model::ssrf_guard::AddressGuard;
use nova_supervisor_config::{ServiceTransport, ServiceUrl};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;
use zeroize::Zeroizing;

use crate::net::direct;
use crate::tls::{ALPN_HTTP1, ExternalRoots, TlsVersions, client_config_for_external, with_client_certificate};

pub(crate) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// The location of an HTTP service and how to authenticate it.
#[derive(Debug, Clone)]
pub(crate) struct RemoteService {
    pub url: ServiceUrl,
    /// PEM file with the CA to verify the server against, or `None` for the system roots. Reloaded for each connection.
    pub ca: Option<PathBuf>,
    /// Chain and key files of the client certificate. Reloaded for each connection.
    pub client: Option<(PathBuf, PathBuf)>,
    /// SSRF guard for the resolved addresses. `None` allows any address.
    pub guard: Option<AddressGuard>,
    /// Required UID of a Unix socket's server. Root is always accepted, and `None` accepts any user.
    pub uid: Option<u32>,
}

/// Time and size limits for one request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FetchLimits {
    pub connect_timeout: Duration,
    /// Timeout for receiving the complete response, measured from when the connection is established.
    pub response_timeout: Duration,
    pub max_body_bytes: u64,
}

/// A fully buffered HTTP response.
pub(crate) struct FetchResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// The complete body, or empty if `is_truncated` is set.
    pub body: Zeroizing<Vec<u8>>,
    /// Whether the body was too large, timed out or ended early. Never set for status 200, where this is a
    /// [`FetchError`].
    pub is_truncated: bool,
}

/// An HTTP/1.1 connection that can carry several requests in a row. It spawns no task, so only a request notices that
/// the server has closed it.
pub(crate) struct ServiceConnection<T: AsyncRead + AsyncWrite = Box<dyn Transport>> {
    sender: http1::SendRequest<Full<Bytes>>,
    /// `None` once the connection has ended.
    driver: Option<Pin<Box<Driver<T>>>>,
}

type Driver<T> = http1::Connection<TokioIo<T>, Full<Bytes>>;

/// A failure to obtain a response.
#[derive(Debug, Error)]
pub(crate) enum FetchError {
    /// The CA file could not be loaded.
    #[error("{0}")]
    Ca(String),
    /// The client certificate or its key could not be loaded.
    #[error("{0}")]
    ClientCertificate(String),
    /// The connection failed, the response was not valid HTTP, or the SSRF guard rejected the address.
    #[error("{0}")]
    Unreachable(String),
    #[error("timed out waiting for a complete response")]
    TimedOut,
    #[error("response body is more than {0} bytes")]
    TooLarge(u64),
}

impl RemoteService {
    /// Sends a GET request for the configured path.
    pub(crate) async fn get(&self, headers: HeaderMap, limits: FetchLimits) -> Result<FetchResponse, FetchError> {
        self.send(self.get_request(headers)?, limits).await
    }

    /// Like [`Self::get`], on a connection from [`Self::open`].
    pub(crate) async fn get_on(
        &self,
        connection: &mut ServiceConnection,
        headers: HeaderMap,
        limits: FetchLimits,
    ) -> Result<FetchResponse, FetchError> {
        let request = self.with_host_header(self.get_request(headers)?)?;
        connection.send(request, limits).await
    }

    /// Sends a request with an origin-form target, on a new connection. Fails if no response is received, but not on an
    /// HTTP error status.
    pub(crate) async fn send(&self, request: Request<Bytes>, limits: FetchLimits) -> Result<FetchResponse, FetchError> {
        let request = self.with_host_header(request)?;
        self.open(limits).await?.send(request, limits).await
    }

    /// Opens a connection.
    pub(crate) async fn open(&self, limits: FetchLimits) -> Result<ServiceConnection, FetchError> {
        let connect = tokio::time::timeout(limits.connect_timeout, self.connect());
        let stream = connect.await.map_err(|_| FetchError::TimedOut)??;
        ServiceConnection::new(stream).await
    }

    /// Returns the URL without its path, for use in messages.
    pub(crate) fn origin(&self) -> String {
        match &self.url.transport {
            ServiceTransport::Unix(path) => format!("unix://{}", path.display()),
            ServiceTransport::Plain { .. } => format!("http://{}", self.url.authority),
            ServiceTransport::Tls { .. } => format!("https://{}", self.url.authority),
        }
    }

    fn get_request(&self, headers: HeaderMap) -> Result<Request<Bytes>, FetchError> {
        let mut request = Request::get(self.url.path.as_str()).body(Bytes::new()).map_err(unreachable_error)?;
        *request.headers_mut() = headers;
        Ok(request)
    }

    /// Inserts `Host` as the first header.
    fn with_host_header(&self, request: Request<Bytes>) -> Result<Request<Bytes>, FetchError> {
        let host = HeaderValue::from_str(&self.url.authority).map_err(unreachable_error)?;
        let (mut head, body) = request.into_parts();
        let headers = std::mem::replace(&mut head.headers, HeaderMap::from_iter([(HOST, host)]));
        head.headers.extend(headers);
        Ok(Request::from_parts(head, body))
    }

    async fn connect(&self) -> Result<Box<dyn Transport>, FetchError> {
        match &self.url.transport {
            ServiceTransport::Unix(path) => {
                Ok(Box::new(direct::connect_unix(path, self.uid).await.map_err(unreachable_error)?))
            }
            ServiceTransport::Plain { host, port } => Ok(Box::new(self.connect_tcp(host, *port).await?)),
            ServiceTransport::Tls { host, port } => {
                let config = self.tls_config()?;
                let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(unreachable_error)?;
                let stream = TlsConnector::from(config).connect(name, self.connect_tcp(host, *port).await?).await;
                Ok(Box::new(stream.map_err(unreachable_error)?))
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

    fn tls_config(&self) -> Result<Arc<ClientConfig>, FetchError> {
        let config = client_config_for_external(&self.roots()?, &[ALPN_HTTP1], TlsVersions::Tls12And13)
            .map_err(|error| FetchError::Ca(error.to_string()))?;
        let Some((chain, key)) = &self.client else { return Ok(config) };

        let certificate =
            read_client_certificate(chain, key).map_err(|error| FetchError::ClientCertificate(error.to_string()))?;
        Ok(with_client_certificate(&config, certificate))
    }

    fn roots(&self) -> Result<ExternalRoots, FetchError> {
        let Some(path) = &self.ca else { return Ok(ExternalRoots::Web) };
        let roots = RootSet::read(path).map_err(|error| FetchError::Ca(error.to_string()))?;
        Ok(ExternalRoots::Custom(Arc::new(roots)))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> ServiceConnection<T> {
    async fn new(stream: T) -> Result<Self, FetchError> {
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await.map_err(unreachable_error)?;
        Ok(Self { sender, driver: Some(Box::pin(driver)) })
    }

    async fn send(&mut self, request: Request<Bytes>, limits: FetchLimits) -> Result<FetchResponse, FetchError> {
        let mut response = pin!(receive(&mut self.sender, request, limits));

        if let Some(driver) = &mut self.driver {
            tokio::select! {
                biased;
                response = &mut response => return response,
                // The request or its response body reports any error.
                _ = driver => self.driver = None,
            }
        }

        response.await
    }
}

/// Sends one HTTP/1.1 request on `stream`, reads the response, and closes the stream. It spawns no task.
pub(crate) async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Bytes>,
    limits: FetchLimits,
) -> Result<FetchResponse, FetchError> {
    ServiceConnection::new(stream).await?.send(request, limits).await
}

async fn receive(
    sender: &mut http1::SendRequest<Full<Bytes>>,
    request: Request<Bytes>,
    limits: FetchLimits,
) -> Result<FetchResponse, FetchError> {
    let deadline = Instant::now() + limits.response_timeout;
    let send = async {
        sender.ready().await?;
        sender.send_request(request.map(Full::new)).await
    };

    let response = timeout_at(deadline, send).await;
    let (head, body) = response.map_err(|_| FetchError::TimedOut)?.map_err(unreachable_error)?.into_parts();
    let body = timeout_at(deadline, read_body(&head.headers, body, limits.max_body_bytes)).await;

    let (body, is_truncated) = match body.unwrap_or(Err(FetchError::TimedOut)) {
        Ok(body) => (body, false),
        Err(error) if head.status == StatusCode::OK => return Err(error),
        Err(_) => (Zeroizing::default(), true),
    };
    Ok(FetchResponse { status: head.status, headers: head.headers, body, is_truncated })
}

async fn read_body(
    headers: &HeaderMap,
    mut incoming: Incoming,
    max_bytes: u64,
) -> Result<Zeroizing<Vec<u8>>, FetchError> {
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

/// Appends `data`, growing the buffer manually because `Vec` reallocation would leave unzeroized copies of a secret.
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
