//! Questions to the API server of Kubernetes, one connection each. Token and CA are read anew for each: both are replaced while we run.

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

/// The port of `https`.
const HTTPS_PORT: u16 = 443;
/// Longest file that is read, in bytes.
const MAX_FILE_SIZE: u64 = 1 << 20;
/// Longest answer, or event of a watch, in bytes.
const MAX_RESPONSE_SIZE: usize = 64 << 20;
/// Longest time until an answer begins.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the API server lets a watch last, in seconds.
pub const WATCH_SECONDS: u64 = 300;
/// Longest silence: a watch has ended by then, or the connection is dead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS + 30);

/// Why the API server gives no answer that can be used.
#[derive(Debug, Error)]
pub enum ApiError {
    /// The token or the CA cannot be read.
    #[error(transparent)]
    File(#[from] ReadError),
    /// A file has something else in it.
    #[error("{path} has no {what}; write it there", path = .0.display(), what = .1)]
    InvalidFile(PathBuf, &'static str),
    /// The API server does not answer, or breaks off.
    #[error("the API server at {0} cannot be asked: {1}")]
    Unreachable(Authority, String),
    /// It has no such resource.
    #[error("the API server knows no such resource")]
    NotFound,
    /// It remembers no changes since that version.
    #[error("the API server has forgotten this version")]
    Gone,
    /// It says no.
    #[error("the API server answers {0}; let the account of the token get, list and watch this resource")]
    Status(StatusCode),
}

/// An API server, and who asks.
#[derive(Debug, Clone)]
pub struct ApiClient {
    /// Its host, and its port unless that is 443.
    pub server: Authority,
    /// PEM file of the CA that vouches for it.
    pub ca: PathBuf,
    /// File with the token of our account.
    pub token: PathBuf,
}

impl ApiClient {
    /// Asks for a path with its query.
    ///
    /// # Errors
    /// When there is no answer, or one with another status than 200.
    pub async fn get(&self, path: &str) -> Result<ApiResponse, ApiError> {
        timeout(REQUEST_TIMEOUT, self.send(path)).await.unwrap_or_else(|_| Err(self.unreachable("no answer in time")))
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
        // Ends when the answer is dropped.
        tokio::spawn(connection);
        Ok(sender)
    }

    fn tls_config(&self) -> Result<ClientConfig, ApiError> {
        let text = file_watch::read(&self.ca, MAX_FILE_SIZE)?;
        let invalid_ca = || invalid_file(&self.ca, "certificate of a CA");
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

/// An answer that may go on for minutes.
pub struct ApiResponse {
    server: Authority,
    body: Incoming,
    buffer: Vec<u8>,
    _connection: SendRequest<Empty<Bytes>>,
}

impl ApiResponse {
    /// The whole answer.
    ///
    /// # Errors
    /// When it breaks off or has no end.
    pub async fn read_to_end(mut self) -> Result<Vec<u8>, ApiError> {
        while self.fill_buffer().await? {}
        Ok(self.buffer)
    }

    /// The next line; none at the end.
    ///
    /// # Errors
    /// When the answer breaks off, or the line has no end.
    pub async fn next_line(&mut self) -> Result<Option<Vec<u8>>, ApiError> {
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

    /// Reads on; false at the end.
    async fn fill_buffer(&mut self) -> Result<bool, ApiError> {
        let read_error = |cause: String| ApiError::Unreachable(self.server.clone(), cause);
        let frame =
            timeout(IDLE_TIMEOUT, self.body.frame()).await.map_err(|_| read_error("it says nothing any more".to_owned()))?;
        let Some(frame) = frame else { return Ok(false) };
        let frame = frame.map_err(|error| read_error(error.to_string()))?;
        let data = frame.data_ref().map(|data| &data[..]).unwrap_or_default();
        if self.buffer.len() + data.len() > MAX_RESPONSE_SIZE {
            return Err(read_error(format!("it says more than {MAX_RESPONSE_SIZE} bytes at once")));
        }
        self.buffer.extend_from_slice(data);
        Ok(true)
    }
}

fn invalid_file(path: &Path, expected: &'static str) -> ApiError {
    ApiError::InvalidFile(path.to_owned(), expected)
}
