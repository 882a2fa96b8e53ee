//! The loop that refreshes credentials from Vault.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nova_daemon::file_watch::POLL_INTERVAL;
use nova_identity::IdentitySource;

use super::client::{VaultClient, VaultError};
use super::schedule::{RefreshRound, RefreshSchedule};
use super::session::VaultSession;
use super::{Cache, CacheEntry, CacheKey, VaultSource};
use crate::credentials::{Credential, CredentialValue, is_stored};
use crate::endpoint::table::EndpointTable;
use crate::policy::active::PolicyCell;

/// Enough to refresh a full node from a distant store within a second or two.
const MAX_CONCURRENT_REQUESTS: usize = 16;
/// A round that runs longer than this reports errors early, since a hung store can delay its end by minutes.
const SLOW_ROUND_THRESHOLD: Duration = Duration::from_secs(2);

/// Keeps the credentials listed by `endpoints` up to date. Never returns.
pub(super) async fn run(
    vault: &VaultSource,
    endpoints: &EndpointTable,
    policy: &PolicyCell,
    identity: Arc<dyn IdentitySource>,
) {
    let client = VaultClient::new(&vault.config);
    let mut session = VaultSession::new(vault.config.login.clone(), identity);

    let mut cache = Cache::clone(&vault.cache.load());
    let mut schedule = RefreshSchedule::new(vault.config.refresh, Instant::now());
    loop {
        let (wanted, unstored) = listed_keys(endpoints).into_iter().partition(|key| is_stored(policy, &key.name));
        let mut changed = cache.evict(&wanted, vault.config.max_stale) || unstored != cache.unstored;
        cache.unstored = unstored;

        if let Some(round) = schedule.next(wanted, &cache, Instant::now()) {
            let failed = fetch_round(vault, &client, &mut session, &round, &mut cache).await;
            schedule.finish_round(&round, &failed, Instant::now());
            if let Some(renewal) = session.next_renewal()
                && cache.store_error.is_none()
            {
                schedule.refresh_by(renewal);
            }
            changed = true;
        }

        if changed {
            vault.publish(&cache);
        }

        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = vault.token_changed.notified() => schedule.refresh_by(Instant::now()),
        }
    }
}

/// Returns the keys of all credentials listed by this node's endpoints.
fn listed_keys(endpoints: &EndpointTable) -> BTreeSet<CacheKey> {
    let mut keys = BTreeSet::new();
    for endpoint in endpoints.load().iter() {
        let spec = endpoint.spec();
        keys.extend(spec.credentials.iter().map(|name| CacheKey::new(&spec.workload, name)));
    }
    keys
}

/// Fetches the keys of `round`, publishing the results after each batch. Returns the keys without a result, whose
/// cached values are kept.
async fn fetch_round(
    vault: &VaultSource,
    client: &VaultClient,
    session: &mut VaultSession,
    round: &RefreshRound,
    cache: &mut Cache,
) -> BTreeSet<CacheKey> {
    // A failed renewal is reported, but the token is used for as long as it is valid.
    let token_error = session.refresh(client).await.map_err(describe).err();
    if token_error.is_some() && session.token().is_none() {
        cache.store_error = token_error;
        return round.keys.iter().cloned().collect();
    }

    let was_available = !round.is_full && cache.store_error.is_none();
    let started = tokio::time::Instant::now();
    let mut store_error = token_error.clone();

    let mut errors = Vec::new();
    let mut is_available = false;
    for batch in round.keys.chunks(MAX_CONCURRENT_REQUESTS) {
        let token = session.token();
        let requests = batch.iter().map(|key| {
            let path = key.path(&vault.config.path);
            async move { client.read(&path, token).await }
        });

        let results = join_all(requests).await;
        let mut token_invalid = false;
        for (key, result) in batch.iter().zip(results) {
            match cache.update(key, result) {
                Ok(()) => is_available = true,
                Err(error) => {
                    token_invalid |= matches!(error, VaultError::InvalidToken);
                    errors.push((key.clone(), describe(error)));
                }
            }
        }

        store_error = match errors.first() {
            Some((_, message)) if !is_available && !was_available => Some(message.clone()),
            _ => token_error.clone(),
        };

        if started.elapsed() >= SLOW_ROUND_THRESHOLD {
            cache.store_error.clone_from(&store_error);
        }

        vault.publish(cache);
        if token_invalid && !is_available {
            // The remaining requests would fail with this token too.
            session.clear_token();
            break;
        }
    }

    cache.store_error = store_error;
    let failed = if is_available {
        errors.iter().map(|(key, _)| key.clone()).collect()
    } else {
        round.keys.iter().cloned().collect()
    };

    if is_available || was_available {
        for (key, message) in errors {
            cache.record_failure(&key, message);
        }
    }

    failed
}

/// Formats an error for the operator.
fn describe(error: VaultError) -> String {
    match error {
        VaultError::Unavailable(message) | VaultError::Rejected(message) => message,
        VaultError::InvalidToken => {
            "the supervisor's token is no longer valid; if it comes from token_file, replace it".to_owned()
        }
        VaultError::InvalidValue(error) => error.to_string(),
    }
}

impl Cache {
    /// Stores the result of one fetch. Returns errors that say nothing about the secret itself.
    fn update(&mut self, key: &CacheKey, result: Result<CredentialValue, VaultError>) -> Result<(), VaultError> {
        let (previous, fetched_at) = match self.entries.get(key) {
            Some(entry) => (entry.value.clone(), entry.fetched_at),
            None => (None, Instant::now()),
        };

        let entry = match result {
            Ok(value) => {
                let value = Some(Arc::new(Credential::new(&key.name, value, previous.as_deref())));
                CacheEntry { value, fetched_at: Instant::now(), is_missing: false, error: None }
            }
            Err(VaultError::Rejected(message)) => {
                CacheEntry { value: None, fetched_at: Instant::now(), is_missing: true, error: Some(message) }
            }
            Err(VaultError::InvalidValue(error)) => {
                let outcome = if previous.is_some() { "using the previous value until max_stale" } else { "unusable" };
                // This does not confirm the previous value, so it keeps aging as during an outage.
                CacheEntry { value: previous, fetched_at, is_missing: true, error: Some(format!("{outcome}: {error}")) }
            }
            Err(error) => return Err(error),
        };

        self.entries.insert(key.clone(), entry);
        Ok(())
    }

    /// Records a failed fetch of one key while the store is otherwise available.
    pub(super) fn record_failure(&mut self, key: &CacheKey, message: String) {
        let empty = || CacheEntry { value: None, fetched_at: Instant::now(), is_missing: false, error: None };
        self.entries.entry(key.clone()).or_insert_with(empty).error = Some(format!("fetch failed: {message}"));
    }
}

#[cfg(test)]
mod tests {
    use nova_identity::{DevCa, DevSource};
    use nova_proto::ids::{TenantId, WorkloadId};

    use super::super::fake;
    use super::*;

    fn key(name: &str) -> CacheKey {
        CacheKey { tenant: TenantId::new("t").unwrap(), workload: WorkloadId::new("x").unwrap(), name: name.to_owned() }
    }

    const SECRET: &str = r#"{"data": {"data": {"value": "s3cr3t"}}}"#;

    /// Returns a full round of `count` keys that start with `prefix`.
    fn full_round(prefix: &str, count: usize) -> RefreshRound {
        RefreshRound { keys: (0..count).map(|number| key(&format!("{prefix}-{number:02}"))).collect(), is_full: true }
    }

    /// Fetches `round` into an empty cache, and returns the cache along with the failed keys.
    async fn fetch(vault: &VaultSource, round: &RefreshRound) -> (Cache, BTreeSet<CacheKey>) {
        let identity = DevSource::new(true, DevCa::generate().unwrap()).unwrap();
        let mut session = VaultSession::new(vault.config.login.clone(), Arc::new(identity));
        let mut cache = Cache::default();
        let failed = fetch_round(vault, &VaultClient::new(&vault.config), &mut session, round, &mut cache).await;
        (cache, failed)
    }

    #[tokio::test]
    async fn publishes_values_before_round_ends() {
        let (_dir, config) = fake::serve(|path| (!path.ends_with("/slow")).then_some((200, SECRET)));
        let vault = VaultSource::new(config);
        let mut round = full_round("quick", MAX_CONCURRENT_REQUESTS);
        round.keys.push(key("slow"));

        let first_values = async {
            while vault.cache.load().entries.len() < MAX_CONCURRENT_REQUESTS {
                tokio::task::yield_now().await;
            }
        };

        tokio::select! {
            biased;
            () = first_values => {}
            _ = fetch(&vault, &round) => unreachable!("the round should still be waiting for the slow key"),
        }
    }

    #[tokio::test]
    async fn failing_paths_do_not_block_others() {
        let (_dir, config) = fake::serve(|path| Some(if path.contains("/bad-") { (429, "") } else { (200, SECRET) }));

        // More than one batch of failing keys, ahead of the good one.
        let mut round = full_round("bad", 2 * MAX_CONCURRENT_REQUESTS);
        round.keys.push(key("good"));
        let (cache, failed) = fetch(&VaultSource::new(config), &round).await;
        assert_eq!((failed.len(), cache.store_error.clone()), (2 * MAX_CONCURRENT_REQUESTS, None));
        assert!(cache.entries[&key("good")].value.is_some());
        assert!(cache.entries[&key("bad-00")].error.is_some() && !cache.entries[&key("bad-00")].is_missing);
    }

    #[tokio::test(start_paused = true)]
    async fn reports_hung_store_early() {
        let (_dir, config) = fake::serve(|_| None);
        let vault = VaultSource::new(config);
        let round = full_round("slow", 2 * MAX_CONCURRENT_REQUESTS);

        let reported = async {
            while vault.cache.load().store_error.is_none() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };

        tokio::select! {
            biased;
            () = reported => {}
            _ = fetch(&vault, &round) => unreachable!("the outage should be reported before the round ends"),
        }
    }

    #[test]
    fn invalid_value_does_not_refresh_age() {
        let key = key("db");
        let mut cache = Cache::default();
        let mut update = |text: &str| {
            let result = CredentialValue::parse(text.as_bytes()).map_err(VaultError::InvalidValue);
            assert!(cache.update(&key, result).is_ok());
            cache.entries[&key].clone()
        };

        let good = update("s3cr3t");
        let bad = update("");
        assert!(bad.value.is_some() && bad.error.is_some());
        assert_eq!(bad.fetched_at, good.fetched_at);
        assert!(update("s3cr3t").fetched_at > good.fetched_at);
    }
}
