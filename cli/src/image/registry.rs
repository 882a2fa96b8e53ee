//! Pulls from a registry, with Docker's credentials.

use std::future::poll_fn;
use std::io::{self, Cursor, Read};
use std::net::Ipv4Addr;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use docker_credential::{CredentialRetrievalError, DockerCredential};
use futures_util::StreamExt;
use nix::sys::resource::{UsageWho, getrusage};
use nova_images::store::ImageStore;
use nova_proto::ids::ImageDigest;
use oci_client::client::{ClientConfig, ClientProtocol, SizedStream};
use oci_client::errors::{OciDistributionError, OciErrorCode};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference, RegistryOperation, manifest};
use tokio::runtime::Runtime;

use super::import::{Blob, Document, Source, import, read_document, sha256};
use crate::output;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const READ_TIMEOUT: Duration = Duration::from_secs(120);
const MANIFEST_TYPES: [&str; 4] = [
    manifest::OCI_IMAGE_INDEX_MEDIA_TYPE,
    manifest::OCI_IMAGE_MEDIA_TYPE,
    manifest::IMAGE_MANIFEST_LIST_MEDIA_TYPE,
    manifest::IMAGE_MANIFEST_MEDIA_TYPE,
];
/// The key under which `docker login` stores credentials for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// The user name with which Azure Container Registry accepts an identity token as a password.
const IDENTITY_TOKEN_USER: &str = "00000000-0000-0000-0000-000000000000";
/// Bounds the memory for manifests, tokens and error responses, which `oci-client` reads whole. It leaves room for the
/// largest zstd windows of concurrent layers.
const MAX_MEMORY_GROWTH_MIB: u64 = 512;

/// Resolves `name` in its registry, downloads the image if necessary, and returns its ID.
pub(super) fn pull(store: &ImageStore, name: &str) -> anyhow::Result<ImageDigest> {
    let reference: Reference =
        name.parse().context("expected [REGISTRY/]NAME[:TAG][@DIGEST] in lower case, oci:DIR or ./ARCHIVE")?;
    let registry = Registry::connect(reference)?;

    let document = registry.manifest(&registry.reference)?;
    if let Some(digest) = registry.reference.digest() {
        ensure!(digest == sha256(&document).as_str(), "the manifest does not match the digest");
    }

    let manifest = Document::parse(&document)?.resolve(&registry)?;
    import(store, &registry, &manifest, name)?;
    Ok(manifest.id)
}

/// A blocking client for one repository.
struct Registry {
    client: Client,
    reference: Reference,
    auth: RegistryAuth,
    runtime: Runtime,
    max_memory_mib: u64,
}

impl Registry {
    fn connect(reference: Reference) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let auth = credentials(reference.registry());
        let max_memory_mib = peak_memory_mib() + MAX_MEMORY_GROWTH_MIB;
        let mut registry = Self { client: client(ClientProtocol::Https)?, reference, auth, runtime, max_memory_mib };
        let mut result = registry.authenticate();

        // Like Docker, try plain HTTP if a loopback registry does not speak TLS.
        if let Err(OciDistributionError::RequestError(error)) = &result
            && is_loopback(registry.reference.registry())
            && !format!("{error:?}").contains("Certificate")
        {
            registry.client = client(ClientProtocol::Http)?;
            result = registry.authenticate();
        }

        result.map_err(|error| registry.explain(error))?;
        Ok(registry)
    }

    fn authenticate(&self) -> Result<(), OciDistributionError> {
        self.request(self.client.auth(&self.reference, &self.auth, RegistryOperation::Pull)).map(drop)
    }

    fn manifest(&self, reference: &Reference) -> anyhow::Result<Vec<u8>> {
        let pulled = self.request(self.client.pull_manifest_raw(reference, &self.auth, &MANIFEST_TYPES));
        let (body, _digest) = pulled.map_err(|error| self.explain(error))?;
        read_document(&*body)
    }

    /// Waits for a response, unless it takes too much memory.
    fn request<T>(
        &self,
        request: impl Future<Output = oci_client::errors::Result<T>>,
    ) -> oci_client::errors::Result<T> {
        let mut request = pin!(request);

        self.runtime.block_on(poll_fn(|cx| {
            if peak_memory_mib() > self.max_memory_mib {
                let message = "the registry's response is too large".to_owned();
                return Poll::Ready(Err(OciDistributionError::GenericError(Some(message))));
            }

            request.as_mut().poll(cx)
        }))
    }

    fn explain(&self, error: OciDistributionError) -> anyhow::Error {
        use OciDistributionError::{AuthenticationFailure, RegistryError, RequestError, UnauthorizedError};
        use OciErrorCode::{ManifestUnknown, NameUnknown, NotFound};

        let host = self.reference.registry();
        let is_missing = |code: &OciErrorCode| matches!(code, ManifestUnknown | NameUnknown | NotFound);
        match error {
            AuthenticationFailure(_) | UnauthorizedError { .. } => {
                anyhow!("{host} denied access; check the name, or run `docker login {host}`")
            }
            RegistryError { envelope, .. } if envelope.errors.iter().any(|error| is_missing(&error.code)) => {
                anyhow!("{host} has no such image; check the name and the tag")
            }
            // The URL of a redirect may contain a signature.
            RequestError(error) => {
                let cause = anyhow::Error::new(error.without_url()).root_cause().to_string();
                let is_tls = cause.contains("certificate");
                let remedy = if is_tls { "set SSL_CERT_FILE to its CA" } else { "check the network and HTTPS_PROXY" };
                anyhow!("failed to reach {host}: {cause}; {remedy}")
            }
            error => anyhow!("{error}"),
        }
    }
}

impl Source for Registry {
    fn open(&self, blob: &Blob) -> anyhow::Result<Box<dyn Read + '_>> {
        // Passing only the digest ignores a descriptor's `urls`, with which a manifest could reach any host.
        let digest = blob.digest.as_ref().context("blob without a digest")?.as_str();
        let response = self.request(self.client.pull_blob_stream(&self.reference, digest));
        let body = response.map_err(|error| self.explain(error))?;
        Ok(Box::new(Download { runtime: &self.runtime, body, chunk: Cursor::default() }))
    }

    fn open_manifest(&self, blob: &Blob) -> anyhow::Result<Box<dyn Read + '_>> {
        let digest = blob.digest.as_ref().context("manifest without a digest")?.to_string();
        let manifest = self.manifest(&self.reference.clone_with_digest(digest))?;
        Ok(Box::new(Cursor::new(manifest)))
    }
}

/// A response body as a blocking reader.
struct Download<'a> {
    runtime: &'a Runtime,
    body: SizedStream,
    chunk: Cursor<Vec<u8>>,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.position() == self.chunk.get_ref().len() as u64 {
            let Some(chunk) = self.runtime.block_on(self.body.stream.next()) else { break };
            let chunk = chunk.map_err(|error| {
                let cause = anyhow::Error::new(error).root_cause().to_string();
                io::Error::new(io::ErrorKind::ConnectionAborted, format!("download failed: {cause}; try again"))
            })?;
            self.chunk = Cursor::new(chunk.into());
        }

        self.chunk.read(buffer)
    }
}

/// Returns a client that trusts the system's roots, or those in `SSL_CERT_FILE`. Loopback bypasses proxies, as in Go.
fn client(protocol: ClientProtocol) -> anyhow::Result<Client> {
    let non_empty = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let variable = |name: &str| non_empty(name).or_else(|| non_empty(&name.to_lowercase()));
    let config = ClientConfig {
        protocol,
        connect_timeout: Some(CONNECT_TIMEOUT),
        read_timeout: Some(READ_TIMEOUT),
        user_agent: concat!("nova/", env!("CARGO_PKG_VERSION")),
        https_proxy: variable("HTTPS_PROXY"),
        http_proxy: variable("HTTP_PROXY"),
        no_proxy: Some(format!("localhost,127.0.0.0/8,{}", variable("NO_PROXY").unwrap_or_default())),
        ..ClientConfig::default()
    };
    Client::try_from(config).context("failed to create an HTTP client; check HTTPS_PROXY and SSL_CERT_FILE")
}

fn peak_memory_mib() -> u64 {
    getrusage(UsageWho::RUSAGE_SELF).map_or(0, |usage| usage.max_rss().unsigned_abs() / 1024)
}

fn is_loopback(registry: &str) -> bool {
    let host = registry.split(':').next().unwrap_or_default();
    host == "localhost" || host.parse::<Ipv4Addr>().is_ok_and(|address| address.is_loopback())
}

/// Reads Docker's `config.json`, or asks the credential helper that it names.
fn credentials(registry: &str) -> RegistryAuth {
    use CredentialRetrievalError::{ConfigNotFound, ConfigReadError, HelperFailure, NoCredentialConfigured};

    let key = if registry == "docker.io" { DOCKER_HUB_KEY } else { registry };
    let problem = match docker_credential::get_credential(key) {
        Ok(DockerCredential::UsernamePassword(user, password)) => return RegistryAuth::Basic(user, password),
        Ok(DockerCredential::IdentityToken(token)) => return RegistryAuth::Basic(IDENTITY_TOKEN_USER.into(), token),
        Err(ConfigNotFound | ConfigReadError | NoCredentialConfigured) => return RegistryAuth::Anonymous,
        Err(HelperFailure { stdout, .. }) if stdout.contains("credentials not found") => {
            return RegistryAuth::Anonymous;
        }
        // The helper's output may contain secrets.
        Err(HelperFailure { helper, .. }) => format!("{helper} failed"),
        Err(error) => error.to_string().to_lowercase(),
    };

    output::note(&format!("nova: warning: pulling from {registry} without credentials: {problem}"));
    RegistryAuth::Anonymous
}
