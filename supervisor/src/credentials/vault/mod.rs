//! Credential source for HashiCorp Vault and OpenBao. Each credential of each workload has its own path in a KV version
//! 2 engine.
//!
//! Every `(tenant, workload, name)` listed by an endpoint is fetched once per `refresh`. If the path is missing or
//! access is denied, the credential has no value. If the store is unreachable, the last value is used for up to
//! `max_stale`.
//!
//! A credential that no endpoint lists is never fetched, and is zeroized once its last endpoint is gone. All requests
//! run on a thread whose allocations are wiped when freed, because HTTP and TLS buffers contain the values.

mod client;
#[cfg(test)]
mod fake;
mod refresh;
mod schedule;
mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_daemon::component::Component;
use nova_daemon::error_chain::BoxError;
use nova_daemon::file_watch::{FileVersions, versions};
use nova_daemon::secrets;
use nova_identity::IdentitySource;
use nova_model::Workload;
use nova_proto::admin::{Problem, ProblemCode};
use nova_proto::ids::{TenantId, WorkloadId};
use nova_supervisor_config::{VaultConfig, VaultLogin};
use tokio::sync::Notify;

use super::{Credential, CredentialSource, UnavailableReason};
use crate::endpoint::table::EndpointTable;
use crate::policy::active::PolicyCell;

pub(super) struct VaultSource {
    config: VaultConfig,
    cache: ArcSwap<Cache>,
    /// Notified when the token file changes.
    token_changed: Notify,
    /// Notified when a new cache is published.
    updated: Notify,
    certificate_removed: Notify,
}

/// The results of the latest fetches.
#[derive(Clone, Default)]
struct Cache {
    entries: BTreeMap<CacheKey, CacheEntry>,
    /// Listed credentials that come from the workload's identity, and so are never fetched.
    unstored: BTreeSet<CacheKey>,
    /// The reason the store is currently unavailable.
    store_error: Option<String>,
}

/// Identifies one credential of one workload.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CacheKey {
    tenant: TenantId,
    workload: WorkloadId,
    name: String,
}

#[derive(Clone)]
struct CacheEntry {
    value: Option<Arc<Credential>>,
    /// When the store last returned the value or confirmed its absence.
    fetched_at: Instant,
    /// Whether the store confirmed that there is no usable value.
    is_missing: bool,
    /// The reason the value is missing or out of date.
    error: Option<String>,
}

impl VaultSource {
    /// Creates the source. Nothing is fetched until `run_refresh` is polled.
    pub(super) fn new(config: VaultConfig) -> Self {
        Self {
            config,
            cache: ArcSwap::default(),
            token_changed: Notify::new(),
            updated: Notify::new(),
            certificate_removed: Notify::new(),
        }
    }

    /// Publishes a new cache and logs any warnings that are new.
    fn publish(&self, cache: &Cache) {
        let replaced = self.cache.swap(Arc::new(cache.clone()));
        self.updated.notify_waiters();

        // The value may have expired during an outage, so its kind is no longer known.
        if cache.missing_keys().any(|key| replaced.entries.get(key).is_some_and(|entry| !entry.has_no_value())) {
            self.certificate_removed.notify_one();
        }

        let previous = self.describe_errors(&replaced);
        for warning in self.describe_errors(cache).iter().filter(|warning| !previous.contains(warning)) {
            tracing::warn!("{warning}");
        }
    }

    fn describe_errors(&self, cache: &Cache) -> Vec<Problem> {
        let mut problems = Vec::new();
        if let Some(store_error) = &cache.store_error {
            let max_stale = humantime::format_duration(self.config.max_stale);
            let message = format!(
                "[credentials]: the store is unavailable: {store_error}; requests are denied if their \
                 credential was never fetched or has not been refreshed for {max_stale}"
            );
            problems.push(Problem::new(ProblemCode::VaultUnavailable, message));
        }

        for (CacheKey { tenant, workload, name }, entry) in &cache.entries {
            let Some(error) = &entry.error else { continue };
            let message = format!("credential {name} of {workload}.{tenant}: {error}");
            problems.push(Problem::new(ProblemCode::CredentialInvalid, message));
        }

        problems
    }
}

impl CacheEntry {
    /// Returns whether the store has confirmed that there is no usable value, and none is cached.
    fn has_no_value(&self) -> bool {
        self.is_missing && self.value.is_none()
    }
}

impl Cache {
    fn missing_keys(&self) -> impl Iterator<Item = &CacheKey> {
        self.entries.iter().filter(|(_, entry)| entry.has_no_value()).map(|(key, _)| key)
    }

    /// Evicts unlisted credentials and expired values. Returns whether anything changed.
    fn evict(&mut self, wanted: &BTreeSet<CacheKey>, max_stale: Duration) -> bool {
        let previous = self.entries.len();
        self.entries.retain(|key, _| wanted.contains(key));
        let mut changed = self.entries.len() < previous;
        for entry in self.entries.values_mut().filter(|entry| entry.fetched_at.elapsed() >= max_stale) {
            changed |= entry.value.take().is_some();
        }
        changed
    }
}

impl CacheKey {
    fn new(workload: &Workload, name: &str) -> Self {
        Self { tenant: workload.tenant.clone(), workload: workload.id.clone(), name: name.to_owned() }
    }

    /// Expands the path template. None of the three parts can contain a slash or a brace.
    fn path(&self, pattern: &str) -> String {
        let Self { tenant, workload, name } = self;
        let parts = [("{tenant}", tenant.as_str()), ("{workload}", workload.as_str()), ("{name}", name)];
        parts.into_iter().fold(pattern.to_owned(), |path, (part, text)| path.replace(part, text))
    }
}

impl CredentialSource for VaultSource {
    fn get(&self, workload: &Workload, name: &str) -> Result<Arc<Credential>, UnavailableReason> {
        let cache = self.cache.load();
        let key = CacheKey::new(workload, name);
        if cache.unstored.contains(&key) {
            return Err(UnavailableReason::Missing);
        }

        let entry = cache.entries.get(&key).ok_or(UnavailableReason::Stale)?;
        match &entry.value {
            Some(credential) if entry.fetched_at.elapsed() < self.config.max_stale => Ok(Arc::clone(credential)),
            None if entry.is_missing => Err(UnavailableReason::Missing),
            _ => Err(UnavailableReason::Stale),
        }
    }

    fn wait_for_fetch<'a>(&'a self, workload: &'a Workload, names: &'a BTreeSet<String>) -> BoxFuture<'a, ()> {
        let keys: Vec<CacheKey> = names.iter().map(|name| CacheKey::new(workload, name)).collect();
        let fetched = async move {
            loop {
                // Register before checking the cache, so that no update is missed.
                let updated = self.updated.notified();
                let cache = self.cache.load_full();
                let is_known = |key| cache.entries.contains_key(key) || cache.unstored.contains(key);
                if cache.store_error.is_some() || keys.iter().all(is_known) {
                    return;
                }
                updated.await;
            }
        };
        fetched.boxed()
    }

    fn cached(&self) -> Vec<Arc<Credential>> {
        self.cache.load().entries.values().filter_map(|known| known.value.clone()).collect()
    }

    fn certificate_removed(&self) -> &Notify {
        &self.certificate_removed
    }

    fn run_refresh(
        self: Arc<Self>,
        endpoints: Arc<EndpointTable>,
        policy: Arc<PolicyCell>,
        identity: Arc<dyn IdentitySource>,
    ) -> BoxFuture<'static, ()> {
        let run = async move {
            loop {
                let vault = Arc::clone(&self);
                let endpoints = Arc::clone(&endpoints);
                let policy = Arc::clone(&policy);
                let identity = Arc::clone(&identity);
                let work = move || async move { refresh::run(&vault, &endpoints, &policy, identity).await };
                let Err(error) = secrets::run("credentials", work).await else { return };

                // Report it like a store outage. The next thread continues with the cached values.
                self.publish(&Cache { store_error: Some(error.to_string()), ..Cache::clone(&self.cache.load()) });
                tokio::time::sleep(schedule::MIN_RETRY_DELAY.min(self.config.refresh)).await;
            }
        };
        run.boxed()
    }
}

impl Component for VaultSource {
    fn name(&self) -> String {
        "credential store".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        self.describe_errors(&self.cache.load())
    }

    fn watched_files(&self) -> FileVersions {
        let VaultLogin::Token(path) = &self.config.login else { return Vec::new() };
        versions([path.clone()])
    }

    fn reload(&self) -> Result<(), BoxError> {
        // The refresh task reads the token file and reports any error in it.
        self.token_changed.notify_one();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;

    #[tokio::test]
    async fn waits_for_first_fetch_or_outage() {
        let (_dir, config) = fake::serve(|_| None);
        let vault = VaultSource::new(config);
        let workload = crate::endpoint::table::tests::spec().workload;
        vault.wait_for_fetch(&workload, &BTreeSet::new()).await;
        let names = BTreeSet::from(["db".to_owned()]);
        let mut fetched = vault.wait_for_fetch(&workload, &names);
        assert!(poll!(&mut fetched).is_pending());

        let error = Some("not found".to_owned());
        let no_value = CacheEntry { value: None, fetched_at: Instant::now(), is_missing: true, error };
        vault.publish(&Cache { entries: [(CacheKey::new(&workload, "db"), no_value)].into(), ..Cache::default() });
        fetched.await;
        vault.publish(&Cache { store_error: Some("unreachable".to_owned()), ..Cache::default() });
        vault.wait_for_fetch(&workload, &names).await;
    }
}
