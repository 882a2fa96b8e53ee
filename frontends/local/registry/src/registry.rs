//! The client of one repository (OCI distribution specification, "Pull").

use std::io::{self, Read};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use http_auth::{ChallengeParser, ChallengeRef};
use nova_daemon::files::read_bounded;
use nova_proto::ids::ImageDigest;
use reqwest::blocking::Response;
use reqwest::header::{CONTENT_RANGE, HeaderName, RETRY_AFTER, WWW_AUTHENTICATE};
use reqwest::{StatusCode, Url};
use serde::Deserialize;
use url::form_urlencoded;
use zeroize::Zeroizing;

use crate::error::{ImageError, RegistryError, describe};
use crate::import::read_document;
use crate::login::Login;
use crate::progress::{PullEvent, Reporter};
use crate::retry::Retries;
use crate::transport::{Authorization, Request, Transport, TransportError, is_loopback};

const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
/// The server that Docker contacts for `docker.io`, and that firewalls therefore allow.
const DOCKER_HUB_SERVER: &str = "registry-1.docker.io";
/// Bounds the memory for a token or an error response.
const MAX_MESSAGE_BYTES: u64 = 1 << 20;

/// The location of a repository.
pub(crate) struct Repository {
    /// `HOST[:PORT]`, as in an image's name.
    pub(crate) host: String,
    pub(crate) path: String,
}

/// A client for one repository.
pub(crate) struct Registry<'a> {
    transport: Transport,
    /// The URL of `/v2/`.
    base: Url,
    repository: &'a Repository,
    login: Login,
    /// The response to the latest challenge.
    authorization: Mutex<Authorization>,
    reporter: Reporter<'a>,
}

/// The response of a token service, which sets at least one field.
#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

/// A response body whose errors are transient, and omit the URL.
pub(crate) struct Download(Response);

impl<'a> Registry<'a> {
    pub(crate) fn connect(repository: &'a Repository, reporter: Reporter<'a>) -> Result<Self, ImageError> {
        let host = &repository.host;
        let server = if host == "docker.io" { DOCKER_HUB_SERVER } else { host };
        let secure =
            Url::parse(&format!("https://{server}/v2/")).map_err(|cause| RegistryError::InvalidHost { cause })?;
        let transport = Transport::new(&secure)?;
        let (base, response) = Retries::new(reporter).run(|| probe(&transport, &secure, server))?;

        let login = Login::load(host).unwrap_or_else(|error| {
            reporter
                .report(PullEvent::Warning(&format!("pulling from {host} without credentials: {}", describe(&error))));
            Login::Anonymous
        });

        let registry =
            Self { transport, base, repository, login, authorization: Authorization::Anonymous.into(), reporter };
        Retries::new(reporter).run(|| registry.authenticate(&response))?;
        Ok(registry)
    }

    /// Returns the manifest or index with this tag or digest.
    pub(crate) fn manifest(&self, version: &str) -> Result<Vec<u8>, ImageError> {
        self.document(&format!("manifests/{version}"), Request::GetAs(MANIFEST_TYPES))
    }

    pub(crate) fn config(&self, digest: &ImageDigest) -> Result<Vec<u8>, ImageError> {
        self.document(&format!("blobs/{digest}"), Request::Get)
    }

    /// Returns whether the registry confirms that this client may read the blob.
    pub(crate) fn has_blob(&self, digest: &ImageDigest) -> bool {
        self.send(&format!("blobs/{digest}"), Request::Head).is_ok_and(|response| response.status() == StatusCode::OK)
    }

    /// Requests the rest of a blob, without retries. If the server cannot resume, the result is the whole blob.
    pub(crate) fn blob_from(&self, digest: &ImageDigest, offset: u64) -> Result<Download, ImageError> {
        let path = format!("blobs/{digest}");
        if offset > 0 {
            let rest = Download(self.send(&path, Request::GetFrom(offset))?);
            let status = rest.0.status();
            if rest.starts_at(offset) || status == StatusCode::OK || is_transient(status) {
                return self.accept(rest.0);
            }
        }

        self.accept(self.send(&path, Request::Get)?)
    }

    fn document(&self, path: &str, request: Request<'_>) -> Result<Vec<u8>, ImageError> {
        Retries::new(self.reporter).run(|| read_document(self.accept(self.send(path, request)?)?))
    }

    /// Requests a path in the repository, and repeats the request once after a challenge.
    fn send(&self, path: &str, request: Request<'_>) -> Result<Response, ImageError> {
        let url =
            Url::parse(&format!("{}{}/{path}", self.base, self.repository.path)).map_err(RegistryError::InvalidUrl)?;
        let authorization = self.authorization.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let response = self.transport.send(&url, request, &authorization)?;

        if response.status() == StatusCode::UNAUTHORIZED
            && let Some(authorization) = self.authenticate(&response)?
        {
            return Ok(self.transport.send(&url, request, &authorization)?);
        }

        Ok(response)
    }

    /// Obtains and stores the authorization that a response demands, if it has a challenge.
    fn authenticate(&self, response: &Response) -> Result<Option<Authorization>, ImageError> {
        // The target of a redirect must not choose where the user's credentials go.
        let is_from_registry = response.url().origin() == self.base.origin();
        if !is_from_registry || !response.headers().contains_key(WWW_AUTHENTICATE) {
            return Ok(None);
        }

        let headers = response.headers().get_all(WWW_AUTHENTICATE).into_iter().flat_map(|value| value.to_str());
        let mut challenges = headers.flat_map(ChallengeParser::new).flatten();
        let authorization = match challenges.find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer")) {
            Some(challenge) => {
                // The scope for `/v2/` is only an example.
                let scope = parameter(&challenge, "scope").filter(|_| *response.url() != self.base);
                let scope = scope.unwrap_or_else(|| format!("repository:{}:pull", self.repository.path));
                self.fetch_token(&challenge, scope)?
            }
            None => self.login.to_authorization(),
        };

        *self.authorization.lock().unwrap_or_else(PoisonError::into_inner) = authorization.clone();
        Ok(Some(authorization))
    }

    fn fetch_token(&self, challenge: &ChallengeRef<'_>, scope: String) -> Result<Authorization, ImageError> {
        let download = self.accept(self.request_token(challenge, scope)?)?;
        let body = read_bounded(download, MAX_MESSAGE_BYTES)
            .map_err(io::Error::from)
            .map_err(|cause| RegistryError::ReadToken { cause })?;

        // A parser's error could quote the token.
        let parsed = serde_json::from_slice::<TokenResponse>(&Zeroizing::new(body)).ok();
        let token = parsed.and_then(|it| it.token.filter(|token| !token.is_empty()).or(it.access_token));
        Ok(Authorization::Bearer(token.ok_or(RegistryError::NoToken)?.into()))
    }

    fn request_token(&self, challenge: &ChallengeRef<'_>, scope: String) -> Result<Response, ImageError> {
        let realm = parameter(challenge, "realm").unwrap_or_default();
        let mut url = Url::parse(&realm).map_err(|cause| RegistryError::InvalidRealm { cause })?;

        let mut fields = vec![("scope", scope)];
        fields.extend(parameter(challenge, "service").map(|service| ("service", service)));

        if let Login::IdentityToken(token) = &self.login {
            let grant = [("grant_type", "refresh_token"), ("client_id", "nova"), ("refresh_token", token)];
            let form =
                form_urlencoded::Serializer::new(String::new()).extend_pairs(grant).extend_pairs(&fields).finish();

            // A service without OAuth may accept the token as a password.
            let response = self.transport.send(&url, Request::PostForm(&form), &Authorization::Anonymous)?;
            if response.status().is_success() || is_transient(response.status()) {
                return Ok(response);
            }
        }

        url.query_pairs_mut().extend_pairs(fields);
        Ok(self.transport.send(&url, Request::Get, &self.login.to_authorization())?)
    }

    fn accept(&self, response: Response) -> Result<Download, ImageError> {
        if response.status().is_success() { Ok(Download(response)) } else { Err(self.explain(response).into()) }
    }

    /// Describes an error response without its URL, which may contain a signature.
    fn explain(&self, response: Response) -> RegistryError {
        let host = self.repository.host.clone();
        let server = response.url().host_str().unwrap_or_default().to_owned();
        let status = response.status();
        let retry_after = Duration::from_secs(header(&response, RETRY_AFTER).parse().unwrap_or(0));

        let body = read_bounded(response, MAX_MESSAGE_BYTES).unwrap_or_default();
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let detail = body["errors"][0]["message"].as_str().map(|text| format!(" ({text})")).unwrap_or_default();

        match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => RegistryError::Denied { server, host, detail },
            StatusCode::NOT_FOUND => RegistryError::NotFound { host },
            _ if is_transient(status) => RegistryError::Unavailable { server, status, detail, retry_after },
            _ => RegistryError::Status { server, status, detail },
        }
    }
}

impl Download {
    /// Returns whether this is a partial response that starts at `offset`.
    pub(crate) fn starts_at(&self, offset: u64) -> bool {
        self.0.status() == StatusCode::PARTIAL_CONTENT
            && header(&self.0, CONTENT_RANGE).starts_with(&format!("bytes {offset}-"))
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|cause| io::Error::other(RegistryError::Download(cause)))
    }
}

/// Returns the URL of `/v2/` and its response. Like Docker, tries plain HTTP if a loopback registry does not speak TLS.
fn probe(transport: &Transport, secure: &Url, server: &str) -> Result<(Url, Response), ImageError> {
    let mut url = secure.clone();
    let mut response = transport.send(&url, Request::Get, &Authorization::Anonymous);

    if is_loopback(&url) && response.as_ref().is_err_and(|error| !matches!(error, TransportError::Certificate { .. })) {
        url = Url::parse(&format!("http://{server}/v2/")).map_err(RegistryError::InvalidUrl)?;
        response = transport.send(&url, Request::Get, &Authorization::Anonymous);
    }

    Ok((url, response?))
}

fn is_transient(status: StatusCode) -> bool {
    matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
        || (status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED)
}

fn header(response: &Response, name: HeaderName) -> &str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn parameter(challenge: &ChallengeRef<'_>, name: &str) -> Option<String> {
    let (_, value) = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
    Some(value.to_unescaped())
}
