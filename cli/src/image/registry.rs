//! Pulls from a registry, with Docker's credentials.

use std::io::{self, Cursor, Read};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, anyhow, ensure};
use docker_credential::{CredentialRetrievalError, DockerCredential};
use http_auth::{ChallengeParser, ChallengeRef};
use nova_daemon::files::read_bounded;
use nova_images::store::ImageStore;
use nova_proto::ids::ImageDigest;
use oci_spec::distribution::Reference;
use reqwest::blocking::Response;
use reqwest::header::WWW_AUTHENTICATE;
use reqwest::{StatusCode, Url};
use serde::Deserialize;
use zeroize::Zeroizing;

use super::import::{Blob, Document, Source, import, read_document, sha256};
use super::transport::{Authorization, CertificateError, Transport, is_loopback};
use crate::output;

const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
const ANY_TYPE: &str = "*/*";
/// The key under which `docker login` stores credentials for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// The user name with which Azure Container Registry accepts an identity token as a password.
const IDENTITY_TOKEN_USER: &str = "00000000-0000-0000-0000-000000000000";
/// Bounds the memory for a token or an error response.
const MAX_MESSAGE_BYTES: u64 = 1 << 20;

/// Resolves `name` in its registry, downloads the image if necessary, and returns its ID.
pub(super) fn pull(store: &ImageStore, name: &str) -> anyhow::Result<ImageDigest> {
    let reference: Reference =
        name.parse().context("expected [REGISTRY/]NAME[:TAG][@DIGEST] in lower case, oci:DIR or ./ARCHIVE")?;
    let registry = Registry::connect(reference)?;

    let version = registry.reference.digest().or(registry.reference.tag()).unwrap_or("latest");
    let document = registry.manifest(version)?;
    if let Some(digest) = registry.reference.digest() {
        ensure!(digest == sha256(&document).as_str(), "the manifest does not match the digest");
    }

    let manifest = Document::parse(&document)?.resolve(&registry)?;
    import(store, &registry, &manifest, name)?;
    Ok(manifest.id)
}

/// A client for one repository (OCI distribution specification, "Pull").
struct Registry {
    transport: Transport,
    /// The URL of `/v2/`.
    base: Url,
    reference: Reference,
    credentials: Authorization,
    /// The response to the latest challenge.
    authorization: Mutex<Authorization>,
}

/// The response of a token service, which sets at least one field.
#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

/// A response body whose errors omit the URL.
struct Download(Response);

impl Registry {
    fn connect(reference: Reference) -> anyhow::Result<Self> {
        let host = reference.resolve_registry();
        let mut base = Url::parse(&format!("https://{host}/v2/")).context("invalid registry")?;
        let transport = Transport::new(&base)?;
        let mut probe = transport.get(&base, ANY_TYPE, &Authorization::Anonymous);

        // Like Docker, try plain HTTP if a loopback registry does not speak TLS.
        if is_loopback(&base) && probe.as_ref().is_err_and(|error| !error.is::<CertificateError>()) {
            base = Url::parse(&format!("http://{host}/v2/"))?;
            probe = transport.get(&base, ANY_TYPE, &Authorization::Anonymous);
        }

        let credentials = credentials(reference.registry());
        let registry = Self { transport, base, reference, credentials, authorization: Authorization::Anonymous.into() };
        registry.authenticate(&probe?)?;
        Ok(registry)
    }

    /// Returns the manifest or index with this tag or digest.
    fn manifest(&self, version: &str) -> anyhow::Result<Vec<u8>> {
        read_document(self.get(&format!("manifests/{version}"), MANIFEST_TYPES)?)
    }

    /// Requests a path in the repository, and repeats the request once if its token has expired.
    fn get(&self, path: &str, accept: &str) -> anyhow::Result<Download> {
        let url = Url::parse(&format!("{}{}/{path}", self.base, self.reference.repository()))?;
        let authorization = self.authorization.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut response = self.transport.get(&url, accept, &authorization)?;

        if response.status() == StatusCode::UNAUTHORIZED
            && let Some(authorization) = self.authenticate(&response)?
        {
            response = self.transport.get(&url, accept, &authorization)?;
        }

        if response.status().is_success() { Ok(Download(response)) } else { Err(self.explain(response)) }
    }

    /// Obtains and stores the authorization that a response demands, if it has a challenge.
    fn authenticate(&self, response: &Response) -> anyhow::Result<Option<Authorization>> {
        // The target of a redirect must not choose where the user's credentials go.
        let is_from_registry = response.url().origin() == self.base.origin();
        if !is_from_registry || !response.headers().contains_key(WWW_AUTHENTICATE) {
            return Ok(None);
        }

        let headers = response.headers().get_all(WWW_AUTHENTICATE).into_iter().flat_map(|value| value.to_str());
        let mut challenges = headers.flat_map(ChallengeParser::new).flatten();
        let authorization = match challenges.find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer")) {
            Some(challenge) => self.fetch_token(&challenge)?,
            None => self.credentials.clone(),
        };

        *self.authorization.lock().unwrap_or_else(PoisonError::into_inner) = authorization.clone();
        Ok(Some(authorization))
    }

    fn fetch_token(&self, challenge: &ChallengeRef<'_>) -> anyhow::Result<Authorization> {
        let realm = parameter(challenge, "realm").unwrap_or_default();
        let mut url = Url::parse(&realm).context("the registry names no valid token service")?;
        url.query_pairs_mut().append_pair("scope", &format!("repository:{}:pull", self.reference.repository()));
        if let Some(service) = parameter(challenge, "service") {
            url.query_pairs_mut().append_pair("service", &service);
        }

        let response = self.transport.get(&url, ANY_TYPE, &self.credentials)?;
        if !response.status().is_success() {
            return Err(self.explain(response));
        }

        // A parser's error could quote the token.
        let body = read_bounded(Download(response), MAX_MESSAGE_BYTES).context("failed to read the token")?;
        let parsed = serde_json::from_slice::<TokenResponse>(&Zeroizing::new(body)).ok();
        let token = parsed.and_then(|it| it.token.filter(|token| !token.is_empty()).or(it.access_token));
        Ok(Authorization::Bearer(token.context("the token service sent no token")?.into()))
    }

    /// Describes an error response without its URL, which may contain a signature.
    fn explain(&self, response: Response) -> anyhow::Error {
        let host = self.reference.registry();
        let server = response.url().host_str().unwrap_or_default().to_owned();
        let status = response.status();

        let body = read_bounded(response, MAX_MESSAGE_BYTES).unwrap_or_default();
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let detail = body["errors"][0]["message"].as_str().map(|text| format!(" ({text})")).unwrap_or_default();

        match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                anyhow!("{server} denied access{detail}; check the name, or run `docker login {host}`")
            }
            StatusCode::NOT_FOUND => anyhow!("{host} has no such image; check the name and the tag"),
            _ => anyhow!("{server} responded with {status}{detail}; try again later"),
        }
    }
}

impl Source for Registry {
    fn open(&self, blob: &Blob) -> anyhow::Result<Box<dyn Read + '_>> {
        // Using only the digest ignores a descriptor's `urls`, with which a manifest could reach any host.
        let digest = blob.digest.as_ref().context("blob without a digest")?;
        Ok(Box::new(self.get(&format!("blobs/{digest}"), ANY_TYPE)?))
    }

    fn open_manifest(&self, blob: &Blob) -> anyhow::Result<Box<dyn Read + '_>> {
        let digest = blob.digest.as_ref().context("manifest without a digest")?;
        Ok(Box::new(Cursor::new(self.manifest(digest.as_str())?)))
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| {
            let cause = anyhow::Error::new(error).root_cause().to_string();
            io::Error::new(io::ErrorKind::ConnectionAborted, format!("download failed: {cause}; try again"))
        })
    }
}

fn parameter(challenge: &ChallengeRef<'_>, name: &str) -> Option<String> {
    let (_, value) = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
    Some(value.to_unescaped())
}

/// Reads Docker's `config.json`, or asks the credential helper that it names.
fn credentials(registry: &str) -> Authorization {
    use CredentialRetrievalError::{ConfigNotFound, ConfigReadError, HelperFailure, NoCredentialConfigured};

    let key = if registry == "docker.io" { DOCKER_HUB_KEY } else { registry };
    let problem = match docker_credential::get_credential(key) {
        Ok(DockerCredential::UsernamePassword(user, password)) => {
            return Authorization::Basic { user, password: password.into() };
        }
        Ok(DockerCredential::IdentityToken(token)) => {
            return Authorization::Basic { user: IDENTITY_TOKEN_USER.into(), password: token.into() };
        }
        Err(ConfigNotFound | ConfigReadError | NoCredentialConfigured) => return Authorization::Anonymous,
        Err(HelperFailure { stdout, .. }) if stdout.contains("credentials not found") => {
            return Authorization::Anonymous;
        }
        // The helper's output may contain secrets.
        Err(HelperFailure { helper, .. }) => format!("{helper} failed"),
        Err(error) => error.to_string().to_lowercase(),
    };

    output::note(&format!("nova: warning: pulling from {registry} without credentials: {problem}"));
    Authorization::Anonymous
}
