//! Credential injection. The policy refers to credentials by name, and the supervisor inserts their values into guest
//! requests, so apps never hold them.
//!
//! ```text
//! directory or Vault --> CredentialValue --> Credential --> Injection --> request head
//!     SPIRE, token endpoint --> TokenCache -----^    \--> client certificate of the TLS handshake
//! ```
//!
//! Values are kept in dedicated memory and read only by `forms`, `sigv4` and `echo`. They implement neither `Debug` nor
//! `Display`, and no error message in this module quotes a file or a response. This module grants nothing: the policy
//! decision selects the credential for each request.
//!
//! Each `CredentialSource` is a submodule that refreshes its own values and is constructed in [`Credentials::open`].

mod directory;
mod echo;
mod encode;
mod error;
mod filter;
mod forms;
mod placeholder;
pub(crate) mod sigv4;
mod token;
mod value;
mod vault;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use nova_daemon::component::Component;
use nova_daemon::error_chain::BoxError;
use nova_daemon::file_watch::FileVersions;
use nova_engine::data::CredentialEntry;
use nova_identity::{ClientCertificate, IdentitySource};
use nova_model::Workload;
use nova_proto::admin::{Problem, ProblemCode};
use nova_supervisor_config::CredentialConfig;
use tokio::sync::Notify;

use crate::endpoint::EndpointSpec;
use crate::endpoint::table::EndpointTable;
use crate::policy::active::PolicyCell;

pub use self::directory::CredentialDirError;
use self::directory::DirectorySource;
use self::echo::SecretCache;
pub(crate) use self::echo::{EchoError, ResponseScanner, ScanError};
pub use self::echo::{Redactor, Secret};
pub use self::error::InjectionError;
pub use self::filter::{CredentialFilter, CredentialLocation};
pub use self::forms::{BodyAction, GrantedCredential, Injection};
pub use self::placeholder::{PREFIX, find_in_head, first_name};
pub use self::token::{ErrorDescription, Token, TokenError, parse_sts_response, parse_token_response};
pub(crate) use self::token::{PendingFetch, SentToken, TokenCache, TokenEntry, TokenTerms, token_request};
pub use self::value::{CredentialValue, InvalidCredentialError};
use self::vault::VaultSource;

/// Bounds the wait at endpoint start, so that a slow store does not block traffic that needs no credential.
const INITIAL_FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// A client certificate is reported once less than this fraction of its validity period remains.
const EXPIRY_WARNING_FRACTION: f64 = 0.1;

static NEXT_VERSION: AtomicU64 = AtomicU64::new(1);

/// A named, versioned secret.
pub struct Credential {
    name: String,
    version: u64,
    value: CredentialValue,
    /// Set when its file is removed. All versions that the file has had share it.
    is_removed: Arc<AtomicBool>,
    secrets: SecretCache,
}

impl Credential {
    /// Creates a credential, reusing the version of `previous` if the value is unchanged.
    fn new(name: &str, value: CredentialValue, previous: Option<&Self>) -> Self {
        let unchanged_version = previous.filter(|previous| previous.value == value).map(Self::version);
        let version = unchanged_version.unwrap_or_else(|| NEXT_VERSION.fetch_add(1, Ordering::Relaxed));
        let is_removed = previous.map(|previous| Arc::clone(&previous.is_removed)).unwrap_or_default();
        Self { name: name.to_owned(), version, value, is_removed, secrets: SecretCache::default() }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a number that changes with the value and is unique within this process.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the chain and key, if the value is a client certificate.
    pub(crate) fn certificate(&self) -> Option<&ClientCertificate> {
        self.value.certificate()
    }

    fn expiry_warning(&self, now: SystemTime) -> Option<Problem> {
        let validity = &self.certificate()?.validity;
        let lifetime = validity.end.duration_since(validity.start).unwrap_or_default();
        let state = match validity.end.duration_since(now) {
            Ok(_) if now < validity.start => "is not valid yet",
            Ok(remaining) if remaining > lifetime.mul_f64(EXPIRY_WARNING_FRACTION) => return None,
            Ok(_) => "expires soon",
            Err(_) => "has expired",
        };

        let message = format!("the client certificate of credential {} {state}; replace its value", self.name);
        Some(Problem::new(ProblemCode::CertificateExpiring, message))
    }

    /// Parses a credential from file contents, for tests and fuzzing.
    pub fn parse(name: &str, file: &[u8]) -> Result<Self, InvalidCredentialError> {
        Ok(Self { version: 0, ..Self::new(name, CredentialValue::parse(file)?, None) })
    }
}

/// The reason a credential has no value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnavailableReason {
    /// The source has no usable value.
    Missing,
    /// The source has not responded yet, or has been unreachable for so long that the cached value expired.
    Stale,
}

trait CredentialSource: Component {
    /// Returns the current value of credential `name` for `workload`.
    fn get(&self, workload: &Workload, name: &str) -> Result<Arc<Credential>, UnavailableReason>;

    /// Waits until each of `names` is known to be present or missing, or the source is unreachable.
    fn wait_for_fetch<'a>(&'a self, workload: &'a Workload, names: &'a BTreeSet<String>) -> BoxFuture<'a, ()>;

    /// Says how to provide a missing value, unless the source's own warnings do.
    fn missing_value_remedy(&self, _workload: &Workload, _name: &str) -> Option<String> {
        None
    }

    /// Returns all credentials currently in memory.
    fn cached(&self) -> Vec<Arc<Credential>>;

    /// Returns the signal that a client certificate may have gone missing, which is sent with `notify_one`.
    fn certificate_removed(&self) -> &Notify;

    /// Keeps the credentials listed by `endpoints` up to date. Files are instead watched through the component's reload
    /// hook.
    fn run_refresh(
        self: Arc<Self>,
        endpoints: Arc<EndpointTable>,
        policy: Arc<PolicyCell>,
        identity: Arc<dyn IdentitySource>,
    ) -> BoxFuture<'static, ()>;
}

/// The node's credential store.
#[derive(Default)]
pub struct Credentials {
    source: Option<Arc<dyn CredentialSource>>,
    tokens: TokenCache,
}

impl Credentials {
    /// Opens the configured source, reading any files immediately. An invalid value produces a warning and leaves its
    /// credential missing. Fails only if the source cannot be read at all.
    pub fn open(config: Option<&CredentialConfig>) -> Result<Self, CredentialDirError> {
        let source: Option<Arc<dyn CredentialSource>> = match config {
            None => None,
            Some(CredentialConfig::Files { dir }) => Some(Arc::new(DirectorySource::open(dir.clone())?)),
            Some(CredentialConfig::Vault(config)) => Some(Arc::new(VaultSource::new(config.clone()))),
        };
        Ok(Self { source, tokens: TokenCache::default() })
    }

    pub(crate) fn tokens(&self) -> &TokenCache {
        &self.tokens
    }

    /// Returns the current value of credential `name` for `workload`.
    pub fn get(&self, workload: &Workload, name: &str) -> Result<Arc<Credential>, UnavailableReason> {
        self.source.as_ref().ok_or(UnavailableReason::Missing)?.get(workload, name)
    }

    /// Returns whether the value that `workload` got as `credential` is gone. One that has been replaced is not, and
    /// neither is one whose store is down.
    pub(crate) fn is_removed(&self, workload: &Workload, credential: &Credential) -> bool {
        // A removed file may leave another of the same name in its place.
        credential.is_removed.load(Ordering::Acquire)
            || matches!(self.get(workload, credential.name()), Err(UnavailableReason::Missing))
    }

    /// Returns a warning if `workload` has no value for the stored credential `name`.
    pub(crate) fn missing_value_warning(&self, workload: &Workload, name: &str) -> Option<String> {
        if !matches!(self.get(workload, name), Err(UnavailableReason::Missing)) {
            return None;
        }

        let remedy = match &self.source {
            Some(source) => source.missing_value_remedy(workload, name)?,
            None => "add a [credentials] section to the configuration".to_owned(),
        };
        Some(format!("credential {name} has no value: {remedy}"))
    }

    pub(crate) fn any_stale(&self, endpoint: &EndpointSpec) -> bool {
        let is_stale = |name: &String| matches!(self.get(&endpoint.workload, name), Err(UnavailableReason::Stale));
        endpoint.credentials.iter().any(is_stale)
    }

    /// Briefly waits for the first fetch of the endpoint's credentials, so that the app's first requests are not
    /// denied.
    pub(crate) async fn wait_for_fetch(&self, endpoint: &EndpointSpec) {
        let Some(source) = &self.source else { return };
        let fetched = source.wait_for_fetch(&endpoint.workload, &endpoint.credentials);
        let _timed_out = tokio::time::timeout(INITIAL_FETCH_TIMEOUT, fetched).await;
    }

    /// Keeps credentials from a remote store up to date, authenticating with SVIDs from `identity`, erases unused
    /// tokens, and closes the connections of removed client certificates. Runs until dropped.
    pub async fn run_refresh(
        self: Arc<Self>,
        endpoints: Arc<EndpointTable>,
        policy: Arc<PolicyCell>,
        identity: Arc<dyn IdentitySource>,
    ) {
        let refresh_store = async {
            if let Some(source) = &self.source {
                Arc::clone(source).run_refresh(Arc::clone(&endpoints), Arc::clone(&policy), identity).await;
            }
        };

        let reauthorize = async {
            while let Some(source) = &self.source {
                source.certificate_removed().notified().await;
                policy.reauthorize();
            }
        };

        tokio::join!(refresh_store, reauthorize, self.tokens.run_eviction(&endpoints, &policy));
    }
}

impl Component for Credentials {
    fn name(&self) -> String {
        "[credentials]".to_owned()
    }

    fn warnings(&self, now: SystemTime) -> Vec<Problem> {
        let mut problems = self.tokens.warnings();
        let mut cached = self.tokens.cached();
        if let Some(source) = &self.source {
            problems.extend(source.warnings(now));
            cached.extend(source.cached());
        }

        problems.extend(cached.iter().filter_map(|credential| credential.expiry_warning(now)));

        let unlocked = cached.iter().filter(|credential| !credential.value.is_locked()).count();
        if unlocked > 0 {
            let remedy = "raise the locked memory limit (LimitMEMLOCK), and allow the mlock syscall";
            let message = format!("{unlocked} credentials may be swapped to disk: {remedy}");
            problems.push(Problem::new(ProblemCode::MemoryUnlocked, message));
        }

        problems
    }

    fn reload_error_code(&self) -> ProblemCode {
        ProblemCode::CredentialInvalid
    }

    fn watched_files(&self) -> FileVersions {
        self.source.as_ref().map(|source| source.watched_files()).unwrap_or_default()
    }

    fn reload(&self) -> Result<(), BoxError> {
        self.source.as_ref().map_or(Ok(()), |source| source.reload())
    }
}

/// Returns whether a credential needs a stored value. That is assumed while no rule uses it.
pub(crate) fn is_stored(policy: &PolicyCell, name: &str) -> bool {
    let Some(policy) = policy.load() else { return true };
    policy.data().credentials.get(name).is_none_or(CredentialEntry::is_stored)
}

#[cfg(test)]
mod tests;
