//! The requests to a bundle server, which share one connection.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, ETAG, HeaderValue, IF_NONE_MATCH};
use http::{HeaderMap, StatusCode};
use nova_daemon::error_chain::format_error_chain;
use nova_identity::read_secret;
use nova_supervisor_config::HttpSource;
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::{BundleFetchError, FetchTiming, jitter};
use crate::net::http_client::{FetchError, FetchLimits, FetchResponse, RemoteService, ServiceConnection};
use crate::policy::bundles::MAX_BUNDLE_BYTES;
use crate::policy::bundles::clock::ClockReading;

/// The content type with which a server signals long polling support in OPA's bundle protocol.
const LONG_POLL_CONTENT_TYPE: &str = "application/vnd.openpolicyagent.bundles";
const ACCEPTED_TYPES: &str = "application/gzip, application/vnd.openpolicyagent.bundles";
/// Longer ETags are ignored.
const MAX_ETAG_LEN: usize = 1024;
/// Maximum age of a connection. Only a new one notices a replaced certificate, CA or DNS record.
const MAX_CONNECTION_AGE: Duration = Duration::from_mins(10);

pub(crate) enum Fetched {
    /// The ETag still matches, so there is no new bundle.
    NotModified,
    /// An unverified bundle.
    Bundle { bytes: Vec<u8>, etag: Option<HeaderValue>, supports_long_poll: bool },
}

pub(crate) struct BundleClient {
    service: RemoteService,
    token_file: Option<PathBuf>,
    wait: Duration,
    timeout: Duration,
    /// The connection of the last request, if that succeeded. A handshake costs a server far more than a poll.
    idle: Option<KeptConnection>,
    /// The server's time in its last response.
    pub(crate) clock: Option<ClockReading>,
}

struct KeptConnection {
    connection: ServiceConnection,
    expires: Instant,
}

impl BundleClient {
    pub(crate) fn new(source: &HttpSource, timing: &FetchTiming) -> Self {
        let HttpSource { url, ca, client, token_file, poll_wait } = source.clone();
        // Bundles are signed, so the owner of a Unix socket only matters if it receives a token.
        let uid = token_file.is_some().then(|| nix::unistd::geteuid().as_raw());

        Self {
            service: RemoteService { url, ca, client, guard: None, uid },
            token_file,
            wait: poll_wait,
            timeout: timing.timeout,
            idle: None,
            clock: None,
        }
    }

    /// Sends one request, and waits for at most the long poll time plus the timeout.
    pub(crate) async fn fetch(&mut self, etag: Option<&HeaderValue>) -> Result<Fetched, BundleFetchError> {
        let limits = FetchLimits {
            connect_timeout: self.timeout,
            response_timeout: self.wait + self.timeout,
            max_body_bytes: MAX_BUNDLE_BYTES,
        };

        let mut headers = self.request_headers(etag);
        if let Some(path) = &self.token_file {
            headers.insert(AUTHORIZATION, read_token(path)?);
        }

        let (response, connection) = self.send(headers, limits).await.map_err(|error| self.map_error(error))?;
        self.clock = ClockReading::from_headers(&response.headers, std::time::Instant::now());

        let fetched = self.parse_response(response, etag.is_some())?;
        self.idle = Some(connection);
        Ok(fetched)
    }

    async fn send(
        &mut self,
        headers: HeaderMap,
        limits: FetchLimits,
    ) -> Result<(FetchResponse, KeptConnection), FetchError> {
        if let Some(mut kept) = self.idle.take().filter(|kept| Instant::now() < kept.expires) {
            match self.service.get_on(&mut kept.connection, headers.clone(), limits).await {
                // A server may close an idle connection at any time, and a GET can be repeated (RFC 9112, section 9.3.1).
                Err(FetchError::Unreachable(_)) => {}
                result => return Ok((result?, kept)),
            }
        }

        let mut connection = self.service.open(limits).await?;
        let response = self.service.get_on(&mut connection, headers, limits).await?;
        Ok((response, KeptConnection { connection, expires: Instant::now() + jitter(MAX_CONNECTION_AGE) }))
    }

    fn request_headers(&self, etag: Option<&HeaderValue>) -> HeaderMap {
        let mut headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(ACCEPTED_TYPES))]);
        let prefer = format!("modes=snapshot;wait={}", self.wait.as_secs());
        if let Ok(prefer) = HeaderValue::from_str(&prefer) {
            headers.insert("prefer", prefer);
        }
        if let Some(etag) = etag {
            headers.insert(IF_NONE_MATCH, etag.clone());
        }

        headers
    }

    /// Interprets the status. A 304 is valid only in response to a conditional request.
    fn parse_response(&self, response: FetchResponse, is_conditional: bool) -> Result<Fetched, BundleFetchError> {
        let FetchResponse { status, headers, mut body, .. } = response;
        let server = || self.service.origin();
        match status {
            StatusCode::NOT_MODIFIED if is_conditional => Ok(Fetched::NotModified),
            StatusCode::NOT_MODIFIED => Err(BundleFetchError::Status { server: server(), status: status.as_u16() }),
            StatusCode::OK => {
                let etag = headers.get(ETAG).filter(|etag| etag.len() <= MAX_ETAG_LEN).cloned();
                let content_type = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
                let supports_long_poll = content_type.starts_with(LONG_POLL_CONTENT_TYPE.as_bytes());
                Ok(Fetched::Bundle { bytes: std::mem::take(&mut *body), etag, supports_long_poll })
            }
            StatusCode::UNAUTHORIZED => Err(BundleFetchError::Unauthorized { server: server() }),
            other if other.is_redirection() => {
                Err(BundleFetchError::Redirect { server: server(), status: other.as_u16() })
            }
            other => Err(BundleFetchError::Status { server: server(), status: other.as_u16() }),
        }
    }

    fn map_error(&self, error: FetchError) -> BundleFetchError {
        let server = self.service.origin();
        match error {
            FetchError::Ca(message) => BundleFetchError::Ca(message),
            FetchError::ClientCertificate(message) => BundleFetchError::ClientCertificate(message),
            FetchError::Unreachable(message) => BundleFetchError::Unreachable { server, problem: message },
            FetchError::TimedOut => BundleFetchError::TimedOut { server },
            FetchError::TooLarge(_) => BundleFetchError::TooLarge { server },
        }
    }
}

/// Reads a bearer token (RFC 6750), and returns an `Authorization` value that is zeroized on drop.
pub(crate) fn read_token(path: &Path) -> Result<HeaderValue, BundleFetchError> {
    let text = read_secret(path).map_err(|error| BundleFetchError::Token(format_error_chain(&error)))?;
    let invalid =
        || BundleFetchError::Token(format!("{} has no valid token; write only the token to it", path.display()));

    let token = text.trim_ascii();
    if token.is_empty() || !token.iter().all(u8::is_ascii_graphic) {
        return Err(invalid());
    }

    let bytes = Zeroizing::new([b"Bearer ".as_slice(), token].concat());
    let mut value = HeaderValue::from_maybe_shared(Bytes::from_owner(bytes)).map_err(|_| invalid())?;
    value.set_sensitive(true);
    Ok(value)
}
