//! HashiCorp's Vault or OpenBao: each credential of each workload has a path of its own, in a store of kind KV version 2.
//!
//! ```text
//! endpoints list names --> one question for each (tenant, workload, name), every `refresh` --> the next request
//!                          no such path, or not for us: no value
//!                          the store is away: the last value, for `max_stale`
//! ```
//! What no endpoint lists is never asked for, and wiped when the last one that listed it has gone. All of this runs on a thread
//! whose memory is wiped as it is freed: what HTTP and TLS leave in their buffers has the values in it.

#[cfg(test)]
mod fake;
mod plan;
mod question;
mod round;
mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_daemon::file_watch::{FileVersions, versions};
use nova_daemon::part::Component;
use nova_daemon::secrets;
use nova_model::Workload;
use nova_proto::ids::{TenantId, WorkloadId};
use tokio::sync::Notify;

use super::{UnavailableReason, Credential, CredentialSource};
use crate::config::{VaultConfig, VaultLogin};
use crate::endpoint::table::EndpointTable;
use crate::identity::IdentitySource;

pub(super) struct VaultSource {
    config: VaultConfig,
    cache: ArcSwap<Cache>,
    /// The file of the token has changed.
    token_changed: Notify,
    /// There is a new state.
    updated: Notify,
}

/// What the store has said.
#[derive(Clone, Default)]
struct Cache {
    entries: BTreeMap<CacheKey, CacheEntry>,
    /// Why it says nothing now.
    store_error: Option<String>,
}

/// One credential of one workload.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CacheKey {
    tenant: TenantId,
    workload: WorkloadId,
    name: String,
}

/// What the store has said of one credential.
#[derive(Clone)]
struct CacheEntry {
    value: Option<Arc<Credential>>,
    /// When the store last gave the value, or said that there is none.
    fetched_at: Instant,
    /// The store said that there is none that can be used.
    is_missing: bool,
    /// Why there is no value, or not the newest.
    error: Option<String>,
}

impl VaultSource {
    /// Nothing is asked before [`Source::follow`].
    pub(super) fn new(config: VaultConfig) -> Self {
        Self { config, cache: ArcSwap::default(), token_changed: Notify::new(), updated: Notify::new() }
    }

    /// Puts a new state in force, and tells the log what is new about it.
    fn publish(&self, cache: &Cache) {
        let previous = self.describe_errors(&self.cache.swap(Arc::new(cache.clone())));
        self.updated.notify_waiters();
        for warning in self.describe_errors(cache).iter().filter(|warning| !previous.contains(warning)) {
            tracing::warn!("{warning}");
        }
    }

    fn describe_errors(&self, cache: &Cache) -> Vec<String> {
        let max_stale = humantime::format_duration(self.config.max_stale);
        let store_error = cache.store_error.iter().map(|store_error| {
            format!("[credentials]: no answer of the store: {store_error}; calls whose credential it has never given or has not confirmed for {max_stale} are refused")
        });
        let describe_entry = |(key, entry): (&CacheKey, &CacheEntry)| {
            let CacheKey { tenant, workload, name } = key;
            entry.error.as_ref().map(|error| format!("credential {name} of {workload}.{tenant}: {error}"))
        };
        store_error.chain(cache.entries.iter().filter_map(describe_entry)).collect()
    }
}

impl Cache {
    /// Drops what nobody lists any more and values that are too old, and says whether there was any of that.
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

    /// Its path: none of the three can hold a slash or a brace.
    fn path(&self, pattern: &str) -> String {
        let Self { tenant, workload, name } = self;
        let parts = [("{tenant}", tenant.as_str()), ("{workload}", workload.as_str()), ("{name}", name)];
        parts.into_iter().fold(pattern.to_owned(), |path, (part, text)| path.replace(part, text))
    }
}

impl CredentialSource for VaultSource {
    fn get(&self, workload: &Workload, name: &str) -> Result<Arc<Credential>, UnavailableReason> {
        let cache = self.cache.load();
        let entry = cache.entries.get(&CacheKey::new(workload, name)).ok_or(UnavailableReason::Stale)?;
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
                // Made before the look, so that it misses no news.
                let updated = self.updated.notified();
                let cache = self.cache.load_full();
                if cache.store_error.is_some() || keys.iter().all(|key| cache.entries.contains_key(key)) {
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

    fn run_refresh(
        self: Arc<Self>,
        endpoints: Arc<EndpointTable>,
        identity: Arc<dyn IdentitySource>,
    ) -> BoxFuture<'static, ()> {
        let run = async move {
            loop {
                let (vault, endpoints, identity) = (Arc::clone(&self), Arc::clone(&endpoints), Arc::clone(&identity));
                let work = move || async move { round::run(&vault, &endpoints, identity).await };
                let Err(error) = secrets::run("credentials", work).await else { return };
                // Told as any other trouble; the next thread goes on with the values of this one.
                self.publish(&Cache { store_error: Some(error.to_string()), ..Cache::clone(&self.cache.load()) });
                tokio::time::sleep(plan::MIN_RETRY_DELAY.min(self.config.refresh)).await;
            }
        };
        run.boxed()
    }
}

impl Component for VaultSource {
    fn name(&self) -> String {
        "credential store".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        self.describe_errors(&self.cache.load())
    }

    fn watched_files(&self) -> FileVersions {
        let VaultLogin::Token(path) = &self.config.login else { return Vec::new() };
        versions([path.clone()])
    }

    fn reload(&self) -> Result<(), String> {
        // The file is read where it is used, which also tells what is wrong with it.
        self.token_changed.notify_one();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;
    use nova_proto::ids::SpiffeId;

    use super::*;

    #[tokio::test]
    async fn waits_for_first_fetch_or_outage() {
        let (_dir, config) = fake::serve(|_| None);
        let vault = VaultSource::new(config);
        let workload = Workload {
            id: WorkloadId::new("x").expect("an id"),
            tenant: TenantId::new("t").expect("an id"),
            spiffe_id: SpiffeId::new("spiffe://nova.test/t/t/w/x").expect("an id"),
            labels: Default::default(),
            ports: Vec::new(),
        };
        vault.wait_for_fetch(&workload, &BTreeSet::new()).await;
        let names = BTreeSet::from(["db".to_owned()]);
        let mut fetched = vault.wait_for_fetch(&workload, &names);
        assert!(poll!(&mut fetched).is_pending());
        let no_value =
            CacheEntry { value: None, fetched_at: Instant::now(), is_missing: true, error: Some("there is none".to_owned()) };
        vault.publish(&Cache { entries: [(CacheKey::new(&workload, "db"), no_value)].into(), store_error: None });
        fetched.await;
        vault.publish(&Cache { entries: BTreeMap::new(), store_error: Some("away".to_owned()) });
        vault.wait_for_fetch(&workload, &names).await;
    }
}
