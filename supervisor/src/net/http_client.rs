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

use crate::config::{BundleUrl, Reach};
use crate::identity::RootSet;
use crate::net::direct;
use crate::net::ssrf_guard::AddressGuard;
use crate::tls::{ALPN_HTTP1, ExternalRoots, Versions, client_config_for_external};

/// A service, and how to verify it.
#[derive(Debug, Clone)]
pub struct Service {
    /// The address.
    pub url: BundleUrl,
    /// PEM file of the CA that must vouch for the service; none: the system's CAs. Read again for each connection.
    pub ca: Option<PathBuf>,
    /// Which addresses the host name may resolve to; none: any.
    pub guard: Option<AddressGuard>,
    /// The user that must serve a Unix socket, unless root does; none: anybody may.
    pub uid: Option<u32>,
}

/// The limits of one request.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Longest time to connect.
    pub connect: Duration,
    /// Longest time until the whole answer is there.
    pub answer: Duration,
    /// Longest body, in bytes.
    pub bytes: u64,
}

/// The service's answer.
pub struct Answer {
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
pub enum Fault {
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

impl Service {
    /// Asks for the service's own path with these header fields.
    ///
    /// # Errors
    /// When there is no answer. An answer with an error status is one.
    pub async fn get(&self, fields: HeaderMap, bounds: Bounds) -> Result<Answer, Fault> {
        let mut request = Request::get(self.url.path.as_str()).body(Bytes::new()).map_err(unreachable)?;
        *request.headers_mut() = fields;
        self.send(request, bounds).await
    }

    /// Sends one request, whose target is a path.
    ///
    /// # Errors
    /// As [`Service::get`].
    pub async fn send(&self, request: Request<Bytes>, bounds: Bounds) -> Result<Answer, Fault> {
        let request = self.addressed(request)?;
        let connect = tokio::time::timeout(bounds.connect, self.connect());
        let mut sender = connect.await.map_err(|_| Fault::TimedOut)??;
        let deadline = Instant::now() + bounds.answer;
        let response = timeout_at(deadline, sender.send_request(request)).await.map_err(|_| Fault::TimedOut)?;
        let (head, body) = response.map_err(unreachable)?.into_parts();
        let body = timeout_at(deadline, whole(&head.headers, body, bounds.bytes)).await;
        let (body, is_truncated) = match body.unwrap_or(Err(Fault::TimedOut)) {
            Ok(body) => (body, false),
            Err(fault) if head.status == StatusCode::OK => return Err(fault),
            Err(_) => (Zeroizing::default(), true),
        };
        Ok(Answer { status: head.status, headers: head.headers, body, is_truncated })
    }

    /// The service's address without path, for messages.
    #[must_use]
    pub fn shown(&self) -> String {
        match &self.url.reach {
            Reach::Unix(path) => format!("unix://{}", path.display()),
            Reach::Plain { .. } => format!("http://{}", self.url.authority),
            Reach::Tls { .. } => format!("https://{}", self.url.authority),
        }
    }

    /// The request with the service's name in front of its fields.
    fn addressed(&self, request: Request<Bytes>) -> Result<Request<Full<Bytes>>, Fault> {
        let host = HeaderValue::from_str(&self.url.authority).map_err(unreachable)?;
        let (mut head, body) = request.into_parts();
        let fields = std::mem::replace(&mut head.headers, HeaderMap::from_iter([(HOST, host)]));
        head.headers.extend(fields);
        Ok(Request::from_parts(head, Full::new(body)))
    }

    /// Each request has a new connection: a long poll holds one anyway, and a server that was replaced is noticed.
    async fn connect(&self) -> Result<http1::SendRequest<Full<Bytes>>, Fault> {
        match &self.url.reach {
            Reach::Unix(path) => speak(direct::unix(path, self.uid).await.map_err(unreachable)?).await,
            Reach::Plain { host, port } => speak(self.tcp(host, *port).await?).await,
            Reach::Tls { host, port } => {
                let config = client_config_for_external(&self.roots()?, &[ALPN_HTTP1], Versions::Tls12Too)
                    .map_err(|error| Fault::Ca(error.to_string()))?;
                let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(unreachable)?;
                let stream = TlsConnector::from(config).connect(name, self.tcp(host, *port).await?).await;
                speak(stream.map_err(unreachable)?).await
            }
        }
    }

    async fn tcp(&self, host: &str, port: u16) -> Result<tokio::net::TcpStream, Fault> {
        let stream = match &self.guard {
            None => direct::tcp(host, port).await,
            Some(guard) => direct::guarded_tcp(host, port, guard).await,
        };
        stream.map_err(unreachable)
    }

    fn roots(&self) -> Result<ExternalRoots, Fault> {
        let Some(path) = &self.ca else { return Ok(ExternalRoots::Web) };
        let roots = RootSet::read(path).map_err(|error| Fault::Ca(error.to_string()))?;
        Ok(ExternalRoots::Custom(Arc::new(roots)))
    }
}

async fn speak<S>(stream: S) -> Result<http1::SendRequest<Full<Bytes>>, Fault>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(unreachable)?;
    // This task ends when the sender is dropped, at the latest at the deadline of the request.
    tokio::spawn(connection);
    Ok(sender)
}

async fn whole(headers: &HeaderMap, mut rest: Incoming, most: u64) -> Result<Zeroizing<Vec<u8>>, Fault> {
    let length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if length.is_some_and(|length| length > most) {
        return Err(Fault::TooLarge(most));
    }
    let mut body = Zeroizing::new(Vec::new());
    while let Some(frame) = rest.frame().await {
        let frame = frame.map_err(unreachable)?;
        let Some(data) = frame.data_ref() else { continue };
        if (body.len() + data.len()) as u64 > most {
            return Err(Fault::TooLarge(most));
        }
        append(&mut body, data);
    }
    Ok(body)
}

/// A buffer that grows by itself would leave copies of a secret behind.
fn append(body: &mut Zeroizing<Vec<u8>>, data: &[u8]) {
    if body.capacity() - body.len() < data.len() {
        let mut wider = Zeroizing::new(Vec::with_capacity((body.len() + data.len()) * 2));
        wider.extend_from_slice(body);
        *body = wider;
    }
    body.extend_from_slice(data);
}

fn unreachable(error: impl std::fmt::Display) -> Fault {
    Fault::Unreachable(error.to_string())
}
