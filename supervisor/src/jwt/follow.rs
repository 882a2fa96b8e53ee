//! When an issuer's keys are looked at.
//!
//! ```text
//! file   followed as a part of the daemon
//! source pushed by the identity source
//! URL    every `refresh`; after a failure sooner; when a token names an unknown key once per `shortest`, however many do
//! ```

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::{HeaderMap, StatusCode};
use nova_daemon::file_watch::{FileVersions, versions};
use nova_daemon::part::Component;
use tokio::sync::watch;

use super::issuer::TokenIssuer;
use super::keys::{JwksError, KeySet};
use super::source::{JwksSource, read_jwks};
use crate::net::http_client::{FetchLimits, RemoteService};

/// Largest set of keys that is read, in bytes. Real ones have a few KiB.
const MAX_JWKS_BYTES: u64 = 256 * 1024;

/// When keys behind a URL are looked at.
#[derive(Debug, Clone, Copy)]
pub struct RefreshTiming {
    /// Shortest time between two looks: many tokens with unknown keys cause one look.
    pub min_interval: Duration,
    /// Wait after the first failure; it doubles with each further one.
    pub initial_backoff: Duration,
    /// Longest time to connect, and again to wait for the answer.
    pub timeout: Duration,
}

impl Default for RefreshTiming {
    fn default() -> Self {
        Self { min_interval: Duration::from_secs(10), initial_backoff: Duration::from_secs(10), timeout: Duration::from_secs(10) }
    }
}

impl TokenIssuer {
    /// Keeps keys from a URL or the identity source fresh, for ever.
    pub(super) async fn refresh_keys(&self, timing: RefreshTiming) {
        match &self.source {
            JwksSource::File { .. } => {}
            JwksSource::Url { service, refresh } => self.poll_url(service, *refresh, timing).await,
            JwksSource::Identity(bundles) => self.watch_identity_source(bundles.clone()).await,
        }
    }

    async fn watch_identity_source(&self, mut bundles: watch::Receiver<Arc<[u8]>>) {
        loop {
            let bundle = Arc::clone(&bundles.borrow_and_update());
            let keys = KeySet::parse("the JWT bundle of the identity source", &bundle);
            let is_empty = bundle.is_empty() || matches!(keys, Err(JwksError::Empty { .. }));
            match keys {
                _ if is_empty && !self.has_loaded_keys() => {}
                // Keys that are gone verify nothing from now on.
                _ if is_empty => self.set_keys(KeySet::default()),
                keys => self.apply_refresh(keys.map_err(|error| error.to_string())),
            }
            if bundles.changed().await.is_err() {
                return;
            }
        }
    }

    async fn poll_url(&self, service: &RemoteService, refresh: Duration, timing: RefreshTiming) {
        let mut failures = 0u32;
        loop {
            let fetched = fetch(service, timing).await;
            failures = if fetched.is_ok() { 0 } else { failures.saturating_add(1) };
            self.apply_refresh(fetched);
            let backoff = timing.initial_backoff.saturating_mul(1 << failures.saturating_sub(1).min(10));
            let delay = if failures == 0 { refresh } else { refresh.min(backoff) };
            tokio::time::sleep(timing.min_interval).await;
            tokio::select! {
                () = tokio::time::sleep(delay.saturating_sub(timing.min_interval)) => {}
                () = self.refresh_requested.notified() => {}
            }
        }
    }

    /// Puts new keys in force. If there are none that can be used, the old ones stay.
    fn apply_refresh(&self, keys: Result<KeySet, String>) {
        match keys {
            Ok(keys) => self.set_keys(keys),
            Err(problem) => {
                tracing::error!(issuer = %self.name, %problem, "keys of a token issuer refused");
                self.last_error.store(Some(Arc::new(problem)));
            }
        }
    }
}

impl Component for TokenIssuer {
    fn name(&self) -> String {
        format!("keys of the token issuer {}", self.name)
    }

    fn warnings(&self, now: SystemTime) -> Vec<String> {
        self.warning(now).into_iter().collect()
    }

    fn watched_files(&self) -> FileVersions {
        match &self.source {
            JwksSource::File { path, .. } => versions([path.clone()]),
            JwksSource::Url { .. } | JwksSource::Identity(_) => Vec::new(),
        }
    }

    fn reload(&self) -> Result<(), String> {
        let JwksSource::File { path, key_use: purpose } = &self.source else { return Ok(()) };
        // A trust domain need not have keys for tokens.
        if !path.exists() && !self.has_loaded_keys() {
            return Ok(());
        }
        self.set_keys(read_jwks(path, *purpose).map_err(|error| format!("the old ones are still used: {error}"))?);
        Ok(())
    }
}

async fn fetch(service: &RemoteService, timing: RefreshTiming) -> Result<KeySet, String> {
    let limits = FetchLimits { connect_timeout: timing.timeout, response_timeout: timing.timeout, max_body_bytes: MAX_JWKS_BYTES };
    let url = || format!("{}{}", service.origin(), service.url.path);
    let response = service.get(HeaderMap::new(), limits).await.map_err(|error| format!("{}: {error}", url()))?;
    match response.status {
        StatusCode::OK => KeySet::parse(&url(), &response.body).map_err(|error| error.to_string()),
        status if status.is_redirection() => {
            Err(format!("{} redirects ({status}); redirects are not followed: write the last address", url()))
        }
        status => Err(format!("{} answered {status}", url())),
    }
}
