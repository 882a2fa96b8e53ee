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
use nova_daemon::file_watch::{Versions, versions};
use nova_daemon::part::Part;
use tokio::sync::watch;

use super::issuer::Issuer;
use super::keys::{KeyError, KeySet};
use super::source::{Source, read};
use crate::net::http_client::{Bounds, Service};

/// Largest set of keys that is read, in bytes. Real ones have a few KiB.
const MAX_BYTES: u64 = 256 * 1024;

/// When keys behind a URL are looked at.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Shortest time between two looks: many tokens with unknown keys cause one look.
    pub shortest: Duration,
    /// Wait after the first failure; it doubles with each further one.
    pub retry: Duration,
    /// Longest time to connect, and again to wait for the answer.
    pub patience: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self { shortest: Duration::from_secs(10), retry: Duration::from_secs(10), patience: Duration::from_secs(10) }
    }
}

impl Issuer {
    /// Keeps keys from a URL or the identity source fresh, for ever.
    pub(super) async fn follow(&self, timing: Timing) {
        match &self.source {
            Source::File { .. } => {}
            Source::Url { service, refresh } => self.follow_url(service, *refresh, timing).await,
            Source::Identity(sets) => self.follow_identity(sets.clone()).await,
        }
    }

    async fn follow_identity(&self, mut sets: watch::Receiver<Arc<[u8]>>) {
        loop {
            let set = Arc::clone(&sets.borrow_and_update());
            let keys = KeySet::parse("the JWT bundle of the identity source", &set);
            let has_none = set.is_empty() || matches!(keys, Err(KeyError::Empty { .. }));
            match keys {
                _ if has_none && !self.has_been_read() => {}
                // Keys that are gone verify nothing from now on.
                _ if has_none => self.take(KeySet::default()),
                keys => self.settle(keys.map_err(|error| error.to_string())),
            }
            if sets.changed().await.is_err() {
                return;
            }
        }
    }

    async fn follow_url(&self, service: &Service, refresh: Duration, timing: Timing) {
        let mut failures = 0u32;
        loop {
            let fetched = fetch(service, timing).await;
            failures = if fetched.is_ok() { 0 } else { failures.saturating_add(1) };
            self.settle(fetched);
            let back_off = timing.retry.saturating_mul(1 << failures.saturating_sub(1).min(10));
            let next = if failures == 0 { refresh } else { refresh.min(back_off) };
            tokio::time::sleep(timing.shortest).await;
            tokio::select! {
                () = tokio::time::sleep(next.saturating_sub(timing.shortest)) => {}
                () = self.wanted.notified() => {}
            }
        }
    }

    /// Puts new keys in force. If there are none that can be used, the old ones stay.
    fn settle(&self, keys: Result<KeySet, String>) {
        match keys {
            Ok(keys) => self.take(keys),
            Err(problem) => {
                tracing::error!(issuer = %self.name, %problem, "keys of a token issuer refused");
                self.problem.store(Some(Arc::new(problem)));
            }
        }
    }
}

impl Part for Issuer {
    fn name(&self) -> String {
        format!("keys of the token issuer {}", self.name)
    }

    fn warnings(&self, now: SystemTime) -> Vec<String> {
        self.warning(now).into_iter().collect()
    }

    fn files(&self) -> Versions {
        match &self.source {
            Source::File { path, .. } => versions([path.clone()]),
            Source::Url { .. } | Source::Identity(_) => Vec::new(),
        }
    }

    fn reload(&self) -> Result<(), String> {
        let Source::File { path, purpose } = &self.source else { return Ok(()) };
        // A trust domain need not have keys for tokens.
        if !path.exists() && !self.has_been_read() {
            return Ok(());
        }
        self.take(read(path, *purpose).map_err(|error| format!("the old ones are still used: {error}"))?);
        Ok(())
    }
}

async fn fetch(service: &Service, timing: Timing) -> Result<KeySet, String> {
    let bounds = Bounds { connect: timing.patience, answer: timing.patience, bytes: MAX_BYTES };
    let shown = || format!("{}{}", service.shown(), service.url.path);
    let answer = service.get(HeaderMap::new(), bounds).await.map_err(|fault| format!("{}: {fault}", shown()))?;
    match answer.status {
        StatusCode::OK => KeySet::parse(&shown(), &answer.body).map_err(|error| error.to_string()),
        status if status.is_redirection() => {
            Err(format!("{} redirects ({status}); redirects are not followed: write the last address", shown()))
        }
        status => Err(format!("{} answered {status}", shown())),
    }
}
