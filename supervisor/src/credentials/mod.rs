//! Credentials: what the policy calls by name and this node injects into requests of guests, so that no app ever holds one.
//!
//! ```text
//! folder, vault --> value::Value --> Credential, in memory of its own --> forms::Injection --> the head of one request
//! ```
//! A value is looked at in `forms`, `sigv4` and `echo` alone. It has no `Debug` and no `Display`, and no error of this module quotes any
//! part of a file or an answer. Which call gets which credential is decided in `decide`; nothing here grants anything.
//!
//! Where values come from is a [`Source`]: each is a module, keeps its values fresh, and has its arm in [`Credentials::open`].

mod echo;
mod fault;
mod fill;
mod folder;
mod forms;
mod placeholder;
pub mod sigv4;
mod value;
mod vault;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use nova_daemon::file_watch::FileVersions;
use nova_daemon::part::Component;
use nova_model::Workload;

use crate::config::CredentialConfig;
use crate::endpoint::EndpointSpec;
use crate::endpoint::table::EndpointTable;
use crate::identity::IdentitySource;

pub use self::echo::{EchoError, EchoScanner, Secret};
pub use self::fault::InjectionError;
use self::folder::DirectorySource;
pub use self::folder::CredentialDirError;
pub use self::forms::{BodyAction, Injection};
pub use self::placeholder::{PREFIX, first_name, find_in_head};
pub use self::value::{CredentialValue, InvalidCredentialError};
use self::vault::VaultSource;

/// A slow store must not keep a workload from all that needs no credential.
const INITIAL_FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The version of the next new value.
static NEXT_VERSION: AtomicU64 = AtomicU64::new(1);

/// A credential of this node.
pub struct Credential {
    name: String,
    version: u64,
    value: CredentialValue,
}

impl Credential {
    /// `value`, which took the place of `before`.
    fn new(name: &str, value: CredentialValue, previous: Option<&Self>) -> Self {
        let unchanged_version = previous.filter(|previous| previous.value == value).map(Self::version);
        let version = unchanged_version.unwrap_or_else(|| NEXT_VERSION.fetch_add(1, Ordering::Relaxed));
        Self { name: name.to_owned(), version, value }
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// A number that changes with the value, and that no other value in this process has.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// A credential for tests and fuzzing, from what its file would hold.
    ///
    /// # Errors
    /// As for a file.
    pub fn parse(name: &str, file: &[u8]) -> Result<Self, InvalidCredentialError> {
        Ok(Self { name: name.to_owned(), version: 0, value: CredentialValue::parse(file)? })
    }
}

/// Why there is no value for a credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnavailableReason {
    /// Its source has none that can be used.
    Missing,
    /// Its source has not answered yet, or for so long that the last value does not count any more.
    Stale,
}

/// Where values come from.
trait CredentialSource: Component {
    /// The credential of this name for `workload`, as it is now.
    fn get(&self, workload: &Workload, name: &str) -> Result<Arc<Credential>, UnavailableReason>;

    /// Waits until it is known of each of these whether there is a value, or until the source is away.
    fn wait_for_fetch<'a>(&'a self, workload: &'a Workload, names: &'a BTreeSet<String>) -> BoxFuture<'a, ()>;

    /// All values that are in memory.
    fn cached(&self) -> Vec<Arc<Credential>>;

    /// Keeps the values of what `endpoints` list fresh, for ever. Files are followed as those of a part.
    fn run_refresh(
        self: Arc<Self>,
        endpoints: Arc<EndpointTable>,
        identity: Arc<dyn IdentitySource>,
    ) -> BoxFuture<'static, ()>;
}

/// The credentials of this node.
#[derive(Default)]
pub struct Credentials(Option<Arc<dyn CredentialSource>>);

impl Credentials {
    /// Opens the source. Files are read now; a value that cannot be used is a warning, and its credential is missing.
    ///
    /// # Errors
    /// When the source cannot be read at all.
    pub fn open(config: Option<&CredentialConfig>) -> Result<Self, CredentialDirError> {
        let source: Option<Arc<dyn CredentialSource>> = match config {
            None => None,
            Some(CredentialConfig::Files { dir }) => Some(Arc::new(DirectorySource::open(dir.clone())?)),
            Some(CredentialConfig::Vault(config)) => Some(Arc::new(VaultSource::new(config.clone()))),
        };
        Ok(Self(source))
    }

    /// The credential of this name for `workload`, as it is now.
    ///
    /// # Errors
    /// Why there is none.
    pub fn get(&self, workload: &Workload, name: &str) -> Result<Arc<Credential>, UnavailableReason> {
        self.0.as_ref().ok_or(UnavailableReason::Missing)?.get(workload, name)
    }

    /// Whether something that `endpoint` lists is [`Absent::Stale`].
    #[must_use]
    pub fn any_stale(&self, endpoint: &EndpointSpec) -> bool {
        endpoint.credentials.iter().any(|name| matches!(self.get(&endpoint.workload, name), Err(UnavailableReason::Stale)))
    }

    /// Waits a moment for the first answers about what `endpoint` lists: the first calls of its app would be refused before.
    pub async fn wait_for_fetch(&self, endpoint: &EndpointSpec) {
        let Some(source) = &self.0 else { return };
        let fetched = source.wait_for_fetch(&endpoint.workload, &endpoint.credentials);
        let _timed_out = tokio::time::timeout(INITIAL_FETCH_TIMEOUT, fetched).await;
    }

    /// Keeps values fresh that are not in files, for ever. `identity` says who asks for them.
    pub async fn run_refresh(self: Arc<Self>, endpoints: Arc<EndpointTable>, identity: Arc<dyn IdentitySource>) {
        if let Some(source) = &self.0 {
            Arc::clone(source).run_refresh(endpoints, identity).await;
        }
    }
}

impl Component for Credentials {
    fn name(&self) -> String {
        "[credentials]".to_owned()
    }

    fn warnings(&self, now: SystemTime) -> Vec<String> {
        let Some(source) = &self.0 else { return Vec::new() };
        let unlocked = source.cached().iter().filter(|credential| !credential.value.is_locked()).count();
        let remedy = "raise the limit of locked memory (LimitMEMLOCK)";
        let warning = (unlocked > 0).then(|| format!("{unlocked} credentials may be swapped to disk: {remedy}"));
        source.warnings(now).into_iter().chain(warning).collect()
    }

    fn watched_files(&self) -> FileVersions {
        self.0.as_ref().map(|source| source.watched_files()).unwrap_or_default()
    }

    fn reload(&self) -> Result<(), String> {
        self.0.as_ref().map_or(Ok(()), |source| source.reload())
    }
}

#[cfg(test)]
mod tests;
