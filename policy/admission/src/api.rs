//! A minimal Kubernetes API client. Each request opens a new connection and rereads the token and CA, since both are
//! rotated at runtime.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, HOST, HeaderValue};
use http::uri::Authority;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use nova_daemon::file_watch;
use nova_daemon::file_watch::ReadError;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use thiserror::Error;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const HTTPS_PORT: u16 = 443;
/// Maximum size of the token and CA files in bytes.
const MAX_FILE_SIZE: u64 = 1 << 20;
/// Maximum size of a response or watch event in bytes.
const MAX_RESPONSE_SIZE: usize = 64 << 20;
/// Time allowed for connecting and receiving the response headers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Server-side timeout of a watch, in seconds.
pub(crate) const WATCH_SECONDS: u64 = 300;
/// A watch ends before this, so a longer silence means that the connection is dead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS + 30);

/// An error from a Kubernetes API request.
#[derive(Debug, Error)]
pub enum ApiError {
    /// The token or the CA cannot be read.
    #[error(transparent)]
    File(#[from] ReadError),
    /// The token or CA file has invalid contents.
    #[error("{path} does not contain a valid {expected}", path = .0.display(), expected = .1)]
    InvalidFile(PathBuf, &'static str),
    /// The connection failed, timed out or was interrupted.
    #[error("request to the API server at {0} failed: {1}")]
    Unreachable(Authority, String),
    /// The resource does not exist (404).
    #[error("resource not found on the API server")]
    NotFound,
    /// The requested resource version has expired (410).
    #[error("resource version has expired")]
    Gone,
    /// The server returned another error status.
    #[error("the API server returned {0}; allow the service account to get, list and watch this resource")]
    Status(StatusCode),
}

/// The address and credentials of an API server.
#[derive(Debug, Clone)]
pub struct ApiClient {
    /// Host and optional port, which defaults to 443.
    pub server: Authority,
    /// PEM file with the CA of the server certificate.
    pub ca: PathBuf,
    /// File with the service account token.
    pub token: PathBuf,
}

impl ApiClient {
    /// Sends a GET request for `path`, which may include a query.
    ///
    /// # Errors
    /// Fails if there is no response or its status is not 200.
    pub async fn get(&self, path: &str) -> Result<ApiResponse, ApiError> {
        timeout(REQUEST_TIMEOUT, self.send(path)).await.unwrap_or_else(|_| Err(self.unreachable("timed out")))
    }

    async fn send(&self, path: &str) -> Result<ApiResponse, ApiError> {
        let mut connection = self.connect().await?;
        let request = Request::get(path)
            .header(HOST, self.server.as_str())
            .header(ACCEPT, "application/json")
            .header(AUTHORIZATION, self.authorization()?)
            .body(Empty::new())
            .map_err(|error| self.unreachable(error))?;
        let response = connection.send_request(request).await.map_err(|error| self.unreachable(error))?;
        match response.status() {
            StatusCode::OK => {
                let server = self.server.clone();
                Ok(ApiResponse { server, body: response.into_body(), buffer: Vec::new(), _connection: connection })
            }
            StatusCode::NOT_FOUND => Err(ApiError::NotFound),
            StatusCode::GONE => Err(ApiError::Gone),
            status => Err(ApiError::Status(status)),
        }
    }

    async fn connect(&self) -> Result<SendRequest<Empty<Bytes>>, ApiError> {
        let host = self.server.host().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(|error| self.unreachable(error))?;
        let tls = TlsConnector::from(Arc::new(self.tls_config()?));
        let port = self.server.port_u16().unwrap_or(HTTPS_PORT);
        let stream = TcpStream::connect((host, port)).await.map_err(|error| self.unreachable(error))?;
        let stream = tls.connect(name, stream).await.map_err(|error| self.unreachable(error))?;
        let (sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| self.unreachable(error))?;
        // The task ends when the response is dropped.
        tokio::spawn(connection);
        Ok(sender)
    }

    fn tls_config(&self) -> Result<ClientConfig, ApiError> {
        let text = file_watch::read(&self.ca, MAX_FILE_SIZE)?;
        let invalid_ca = || invalid_file(&self.ca, "CA certificate");
        let certificates: Vec<_> =
            CertificateDer::pem_slice_iter(&text).collect::<Result<_, _>>().map_err(|_| invalid_ca())?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() {
            return Err(invalid_ca());
        }
        let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| self.unreachable(error))?;
        Ok(config.with_root_certificates(roots).with_no_client_auth())
    }

    fn authorization(&self) -> Result<HeaderValue, ApiError> {
        let token = file_watch::read(&self.token, MAX_FILE_SIZE)?;
        let value = [b"Bearer ".as_slice(), token.trim_ascii()].concat();
        let mut value = HeaderValue::from_bytes(&value).map_err(|_| invalid_file(&self.token, "token"))?;
        value.set_sensitive(true);
        Ok(value)
    }

    fn unreachable(&self, cause: impl std::fmt::Display) -> ApiError {
        ApiError::Unreachable(self.server.clone(), cause.to_string())
    }
}

/// A streaming response body.
pub struct ApiResponse {
    server: Authority,
    body: Incoming,
    buffer: Vec<u8>,
    _connection: SendRequest<Empty<Bytes>>,
}

impl ApiResponse {
    /// Reads the whole body.
    ///
    /// # Errors
    /// Fails if the body is interrupted or exceeds the size limit.
    pub async fn read_to_end(mut self) -> Result<Vec<u8>, ApiError> {
        while self.fill_buffer().await? {}
        Ok(self.buffer)
    }

    /// Returns the next line, or `None` at the end of the body.
    ///
    /// # Errors
    /// Fails if the body is interrupted or the line exceeds the size limit.
    pub(crate) async fn next_line(&mut self) -> Result<Option<Vec<u8>>, ApiError> {
        let mut scanned = 0;
        loop {
            if let Some(length) = self.buffer[scanned..].iter().position(|byte| *byte == b'\n') {
                let rest = self.buffer.split_off(scanned + length + 1);
                return Ok(Some(std::mem::replace(&mut self.buffer, rest)));
            }
            scanned = self.buffer.len();
            if !self.fill_buffer().await? {
                return Ok(None);
            }
        }
    }

    /// Buffers the next frame. Returns `false` at the end of the body.
    async fn fill_buffer(&mut self) -> Result<bool, ApiError> {
        let read_error = |cause: String| ApiError::Unreachable(self.server.clone(), cause);
        let frame =
            timeout(IDLE_TIMEOUT, self.body.frame()).await.map_err(|_| read_error("read timed out".to_owned()))?;
        let Some(frame) = frame else { return Ok(false) };
        let frame = frame.map_err(|error| read_error(error.to_string()))?;
        let data = frame.data_ref().map(|data| &data[..]).unwrap_or_default();
        if self.buffer.len() + data.len() > MAX_RESPONSE_SIZE {
            return Err(read_error(format!("response exceeds {MAX_RESPONSE_SIZE} bytes")));
        }
        self.buffer.extend_from_slice(data);
        Ok(true)
    }
}

fn invalid_file(path: &Path, expected: &'static str) -> ApiError {
    ApiError::InvalidFile(path.to_owned(), expected)
}
