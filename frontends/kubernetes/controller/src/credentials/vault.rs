//! Polls Vault's KV version 2 engine for the values of Credentials.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use k8s_openapi::jiff::Timestamp;
use nova_daemon::error_chain::{BoxError, format_error_chain};
use nova_kube_api::credential::{Credential, CredentialSource};
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use zeroize::Zeroizing;

use super::value::StoredSecret;
use crate::cache::Objects;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 256 * 1024;
const MAX_CONCURRENT_READS: usize = 8;

/// The connection to Vault. It is not part of a Credential, whose author could then obtain the controller's token.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct VaultOptions {
    /// URL of Vault
    #[arg(long, value_name = "URL", requires = "vault_token_file")]
    vault_address: Option<Uri>,
    /// PEM file with Vault's CA [default: the system's roots]
    #[arg(long, value_name = "FILE")]
    vault_ca_file: Option<PathBuf>,
    /// A Vault token or, with --vault-role, a ServiceAccount token
    #[arg(long, value_name = "FILE")]
    vault_token_file: Option<PathBuf>,
    /// Log in to this role with Kubernetes or JWT authentication
    #[arg(long, value_name = "ROLE")]
    vault_role: Option<String>,
    /// Mount of that authentication method
    #[arg(long, value_name = "PATH", default_value = "kubernetes")]
    vault_auth_mount: String,
    /// Interval between reads of each secret
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = humantime::parse_duration)]
    vault_refresh: Duration,
    /// Time for which values stay in use during an outage
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = humantime::parse_duration)]
    vault_max_stale: Duration,
}

/// The latest result for each path. A path is absent until its first read ends.
pub(super) type Readings = Arc<BTreeMap<String, Reading>>;

pub(super) enum Reading {
    Found(Arc<StoredSecret>),
    /// The secret does not exist, or access to it is denied.
    Refused(String),
    /// Vault said nothing about the secret.
    Unreachable {
        cause: String,
        since: Timestamp,
        last: Option<Arc<StoredSecret>>,
    },
}

/// The results at one moment.
#[derive(Clone)]
pub(crate) struct VaultSnapshot {
    pub(super) readings: Readings,
    /// Time for which values stay in use during an outage.
    pub(super) max_stale: Duration,
}

/// A Vault client and its latest results.
pub(crate) struct Vault {
    http: kube::Client,
    options: VaultOptions,
    paths: watch::Sender<BTreeSet<String>>,
    readings: watch::Sender<Readings>,
}

impl VaultOptions {
    /// Returns the files that the client reads.
    pub(crate) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.vault_ca_file.iter().chain(&self.vault_token_file)
    }
}

impl Vault {
    /// Returns `None` if Vault is not configured.
    pub(crate) fn new(options: VaultOptions) -> Result<Option<Self>, kube::Error> {
        let Some(address) = options.vault_address.clone() else { return Ok(None) };

        let mut config = kube::Config::new(address);
        config.root_cert_file = options.vault_ca_file.clone();
        config.default_retry = false;
        if options.vault_ca_file.is_some() {
            // The file replaces these roots, so the system's need not be loaded.
            config.root_cert = Some(Vec::new());
        }

        let http = config.try_into()?;
        Ok(Some(Self { http, options, paths: Default::default(), readings: Default::default() }))
    }

    /// Starts to poll the paths of `credentials`, and returns the results so far.
    pub(crate) fn snapshot(&self, credentials: &Objects<Credential>) -> VaultSnapshot {
        let paths = credentials.values().filter_map(|credential| match credential.spec.source.as_ref()? {
            CredentialSource::Vault { path, .. } => Some(path.clone()),
            CredentialSource::Secret { .. } => None,
        });
        self.paths.send_if_modified(|current| {
            let previous = std::mem::replace(current, paths.collect());
            previous != *current
        });

        VaultSnapshot { readings: self.readings.borrow().clone(), max_stale: self.options.vault_max_stale }
    }

    /// Discards the results, which are outdated when this replica leads again.
    pub(crate) fn clear(&self) {
        self.readings.send_replace(Readings::default());
    }

    /// Polls Vault, and notifies `changed` after each round.
    pub(crate) async fn run(&self, changed: &Notify) -> Infallible {
        let mut paths = self.paths.subscribe();
        let mut token = None;
        loop {
            let wanted = paths.borrow_and_update().clone();

            // Also without paths, because a token expires unless it is renewed.
            let session = self.authenticate(token).await;
            let reads = stream::iter(wanted).map(|path| self.refresh(path, &session));
            let readings: BTreeMap<_, _> = reads.buffer_unordered(MAX_CONCURRENT_READS).collect().await;

            let previous = self.readings.send_replace(Arc::new(readings));
            if !is_unchanged(&previous, &self.readings.borrow()) {
                changed.notify_one();
            }

            token = session.ok();
            let _elapsed = tokio::time::timeout(self.options.vault_refresh, paths.changed()).await;
        }
    }

    async fn refresh(&self, path: String, session: &Result<HeaderValue, String>) -> (String, Reading) {
        let result = match session {
            Ok(token) => self.read(&path, token).await,
            Err(cause) => Err(cause.clone()),
        };

        let reading = result.unwrap_or_else(|cause| self.unreachable(&path, cause));
        (path, reading)
    }

    /// Returns the result of a failed read, which keeps the last value and the start of the outage.
    fn unreachable(&self, path: &str, cause: String) -> Reading {
        match self.readings.borrow().get(path) {
            Some(Reading::Unreachable { since, last, .. }) => {
                Reading::Unreachable { cause, since: *since, last: last.clone() }
            }
            Some(Reading::Found(last)) => {
                Reading::Unreachable { cause, since: Timestamp::now(), last: Some(Arc::clone(last)) }
            }
            _ => Reading::Unreachable { cause, since: Timestamp::now(), last: None },
        }
    }

    async fn read(&self, path: &str, token: &HeaderValue) -> Result<Reading, String> {
        let (status, mut body) = self.send(Method::GET, path, Some(token), Vec::new()).await?;
        // A proxy's error page has neither field. The 404 response for a deleted version has no `errors`.
        let is_from_vault = body.get("errors").or(body.get("lease_id")).is_some();

        Ok(match status {
            StatusCode::OK if is_from_vault => Reading::Found(Arc::new(StoredSecret::from_vault(body["data"].take()))),
            StatusCode::NOT_FOUND if is_from_vault => Reading::Refused(format!("{path} does not exist in Vault")),
            // An expired token also gets 403.
            StatusCode::FORBIDDEN if is_from_vault && self.is_valid(token).await? => {
                Reading::Refused(format!("Vault denies access to {path}; grant `read` in the controller's policy"))
            }
            status => return Err(format!("reading {path} returned {status}")),
        })
    }

    /// Returns a valid token, which is `previous` if that is from a login and has not expired.
    async fn authenticate(&self, previous: Option<HeaderValue>) -> Result<HeaderValue, String> {
        let file = self.options.vault_token_file.clone().unwrap_or_default();
        let text = std::fs::read_to_string(&file).map(Zeroizing::new);
        let text = text.map_err(|error| format!("failed to read {}: {error}", file.display()))?;

        let current = if self.options.vault_role.is_some() { previous } else { secret_header(&text) };
        if let Some(token) = current {
            // Vault refuses this for a token that is not renewable.
            self.send(Method::POST, "auth/token/renew-self", Some(&token), b"{}".to_vec()).await?;
            if self.is_valid(&token).await? {
                return Ok(token);
            }
        }

        let role = self.options.vault_role.as_ref().ok_or("the token is invalid or has expired; replace it")?;
        let path = format!("auth/{}/login", self.options.vault_auth_mount);
        let login = json!({"role": role, "jwt": text.trim()}).to_string().into_bytes();
        let (status, body) = self.send(Method::POST, &path, None, login).await?;

        let token = body["auth"]["client_token"].as_str().and_then(secret_header);
        token.ok_or_else(|| format!("{path} returned {status}; check the ServiceAccount and audience of role {role}"))
    }

    async fn is_valid(&self, token: &HeaderValue) -> Result<bool, String> {
        let (status, _) = self.send(Method::GET, "auth/token/lookup-self", Some(token), Vec::new()).await?;
        match status {
            StatusCode::OK => Ok(true),
            StatusCode::FORBIDDEN => Ok(false),
            status => Err(format!("the token lookup returned {status}; check that Vault is unsealed")),
        }
    }

    /// Returns the response, with a null body unless that is JSON. Errors never quote the body.
    async fn send(
        &self,
        method: Method,
        path: &str,
        token: Option<&HeaderValue>,
        body: Vec<u8>,
    ) -> Result<(StatusCode, Value), String> {
        let exchange = async {
            let mut request = Request::builder().method(method).uri(format!("/v1/{path}")).body(body.into())?;
            request.headers_mut().insert("x-vault-request", HeaderValue::from_static("true"));
            if let Some(token) = token {
                request.headers_mut().insert("x-vault-token", token.clone());
            }

            let (head, body) = self.http.send(request).await?.into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
            Ok::<_, BoxError>((head.status, serde_json::from_slice(&body).unwrap_or_default()))
        };

        let result = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.map_err(|_| "the request timed out")?;
        result.map_err(|error| format_error_chain(&*error))
    }
}

/// An outage always counts as a change, because its values expire.
fn is_unchanged(old: &Readings, new: &Readings) -> bool {
    old.keys().eq(new.keys())
        && old.values().zip(new.values()).all(|pair| match pair {
            (Reading::Found(old), Reading::Found(new)) => old == new,
            (Reading::Refused(old), Reading::Refused(new)) => old == new,
            _ => false,
        })
}

fn secret_header(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(text.trim()).ok()?;
    value.set_sensitive(true);
    Some(value)
}
