//! A single request to a bundle server.

use std::time::Duration;

use http::header::{ACCEPT, CONTENT_TYPE, ETAG, HeaderValue, IF_NONE_MATCH};
use http::{HeaderMap, StatusCode};
use nova_supervisor_config::HttpSource;

use super::{BundleFetchError, FetchTiming};
use crate::net::http_client::{FetchError, FetchLimits, FetchResponse, RemoteService};
use crate::policy::bundles::MAX_BUNDLE_BYTES;

/// The content type with which a server signals long polling support in OPA's bundle protocol.
const LONG_POLL_CONTENT_TYPE: &str = "application/vnd.openpolicyagent.bundles";
const ACCEPTED_TYPES: &str = "application/gzip, application/vnd.openpolicyagent.bundles";
/// Longer ETags are ignored.
const MAX_ETAG_LEN: usize = 1024;

pub(crate) enum Fetched {
    /// The ETag still matches, so there is no new bundle.
    NotModified,
    /// An unverified bundle.
    Bundle { bytes: Vec<u8>, etag: Option<HeaderValue> },
}

pub(crate) struct BundleClient {
    service: RemoteService,
    wait: Duration,
    timeout: Duration,
}

impl BundleClient {
    pub(crate) fn new(source: &HttpSource, timing: &FetchTiming) -> Self {
        let HttpSource { url, ca, client, poll_wait } = source.clone();
        Self {
            service: RemoteService { url, ca, client, guard: None, uid: None },
            wait: poll_wait,
            timeout: timing.timeout,
        }
    }

    /// Sends one request, and waits for at most the long poll time plus the timeout. The returned flag is whether the
    /// server supports long polling.
    pub(crate) async fn fetch(&self, etag: Option<&HeaderValue>) -> Result<(Fetched, bool), BundleFetchError> {
        let limits = FetchLimits {
            connect_timeout: self.timeout,
            response_timeout: self.wait + self.timeout,
            max_body_bytes: MAX_BUNDLE_BYTES,
        };

        let response =
            self.service.get(self.request_headers(etag), limits).await.map_err(|error| self.map_error(error))?;
        let content_type = response.headers.get(CONTENT_TYPE);
        let long_poll = content_type
            .is_some_and(|content_type| content_type.as_bytes().starts_with(LONG_POLL_CONTENT_TYPE.as_bytes()));
        self.parse_response(response, etag.is_some()).map(|fetched| (fetched, long_poll))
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
                Ok(Fetched::Bundle { bytes: std::mem::take(&mut *body), etag })
            }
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
