//! Keeps token issuers' keys up to date.
//!
//! - File: reloaded by the daemon's file watcher.
//! - Identity source: pushed by that source.
//! - URL: fetched every `refresh`, sooner after a failure, and on an unknown key ID at most once per `min_interval`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::{HeaderMap, StatusCode};
use nova_daemon::component::{Component, ReloadError};
use nova_daemon::error_chain::BoxError;
use nova_daemon::file_watch::{FileVersions, versions};
use nova_proto::admin::{Problem, ProblemCode};
use tokio::sync::watch;

use super::issuer::TokenIssuer;
use super::keys::{JwksError, KeySet};
use super::source::{JwksSource, read_jwks};
use crate::net::http_client::{FetchLimits, RemoteService};

/// Maximum JWKS size in bytes. Typical sets are a few KiB.
const MAX_JWKS_BYTES: u64 = 256 * 1024;

/// Timing of JWKS fetches.
#[derive(Debug, Clone, Copy)]
pub struct RefreshTiming {
    /// Minimum time between fetches, which coalesces those triggered by unknown key IDs.
    pub min_interval: Duration,
    /// Delay after the first failure. It doubles with each further one.
    pub initial_backoff: Duration,
    /// Timeout for connecting, and separately for the response.
    pub timeout: Duration,
}

impl Default for RefreshTiming {
    fn default() -> Self {
        Self {
            min_interval: Duration::from_secs(10),
            initial_backoff: Duration::from_secs(10),
            timeout: Duration::from_secs(10),
        }
    }
}

impl TokenIssuer {
    /// Refreshes keys from a URL or the identity source indefinitely.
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
            let keys = KeySet::parse("the identity source's JWT bundle", &bundle);
            let is_empty = bundle.is_empty() || matches!(keys, Err(JwksError::Empty { .. }));
            match keys {
                _ if is_empty && !self.has_loaded_keys() => {}
                // Keys that were withdrawn must stop verifying tokens.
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

    /// Installs new keys, or records the error and keeps the previous ones.
    fn apply_refresh(&self, keys: Result<KeySet, String>) {
        match keys {
            Ok(keys) => self.set_keys(keys),
            Err(problem) => {
                tracing::error!(issuer = %self.name, error = %problem, "failed to refresh token issuer keys");
                self.last_error.store(Some(Arc::new(problem)));
            }
        }
    }
}

impl Component for TokenIssuer {
    fn name(&self) -> String {
        format!("keys of the token issuer {}", self.name)
    }

    fn warnings(&self, now: SystemTime) -> Vec<Problem> {
        self.warning(now).into_iter().map(|message| Problem::new(ProblemCode::TokenKeysUnavailable, message)).collect()
    }

    fn watched_files(&self) -> FileVersions {
        match &self.source {
            JwksSource::File { path, .. } => versions([path.clone()]),
            JwksSource::Url { .. } | JwksSource::Identity(_) => Vec::new(),
        }
    }

    fn reload(&self) -> Result<(), BoxError> {
        let JwksSource::File { path, key_use } = &self.source else { return Ok(()) };
        // JWT keys are optional for a trust domain.
        if !path.exists() && !self.has_loaded_keys() {
            return Ok(());
        }
        self.set_keys(read_jwks(path, *key_use).map_err(|error| ReloadError::keeping("keys", error))?);
        Ok(())
    }
}

async fn fetch(service: &RemoteService, timing: RefreshTiming) -> Result<KeySet, String> {
    let timeout = timing.timeout;
    let limits = FetchLimits { connect_timeout: timeout, response_timeout: timeout, max_body_bytes: MAX_JWKS_BYTES };

    let url = || format!("{}{}", service.origin(), service.url.path);
    let response = service.get(HeaderMap::new(), limits).await.map_err(|error| format!("{}: {error}", url()))?;
    match response.status {
        StatusCode::OK => KeySet::parse(&url(), &response.body).map_err(|error| error.to_string()),
        status if status.is_redirection() => {
            Err(format!("{} redirects ({status}); redirects are not followed, so configure the final URL", url()))
        }
        status => Err(format!("{} returned {status}", url())),
    }
}
