//! The polling loops for the bundle file and the bundle server.

use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use nova_daemon::file_watch::PollTimer;
use nova_daemon::secrets;
use nova_supervisor_config::{BundleSource, HttpSource};

use super::loader::Loader;
use super::{BundleFeed, FeedOutcome};
use crate::policy::bundles::http::{BundleClient, BundleFetchError, Fetched, jitter};
use crate::policy::bundles::rejection::BundleLoadError;
use crate::sync::lock;

impl BundleFeed {
    /// Polls the files or the server until the future is dropped. Runs on the control runtime, and loads bundles on a
    /// thread of its own.
    ///
    /// # Errors
    /// Fails if that thread cannot be spawned.
    pub fn watch(self: Arc<Self>) -> io::Result<impl Future<Output = ()>> {
        let loader = Loader::start()?;

        // Created at once, so that a reload request waits for the bundle even if the future has not been polled yet.
        let timer = PollTimer::default();
        Ok(async move {
            match &self.source {
                BundleSource::File(_) => self.poll_loop(timer, &loader).await,
                BundleSource::Http(source) => {
                    let fetching = self.watch_server(source, &loader);
                    tokio::join!(Arc::clone(&self).poll_loop(timer, &loader), fetching);
                }
            }
        })
    }

    /// Runs [`Self::fetch_loop`]. hyper and rustls copy a token, so one is sent from a thread that wipes freed memory.
    async fn watch_server(self: &Arc<Self>, source: &HttpSource, loader: &Loader) {
        if source.token_file.is_none() {
            return self.fetch_loop(source, loader).await;
        }

        let feed = Arc::clone(self);
        let source = source.clone();
        let loader = loader.clone();
        let fetch = move || async move { feed.fetch_loop(&source, &loader).await };

        if let Err(error) = secrets::run("bundles", fetch).await {
            let message = format!("the thread that sends the token failed: {error}; restart the supervisor");
            self.reject(&BundleLoadError::Fetch(BundleFetchError::Token(message)), SystemTime::now());
        }
    }

    /// Polls the server forever. Any failure only causes a backoff.
    async fn fetch_loop(self: &Arc<Self>, source: &HttpSource, loader: &Loader) {
        let server = BundleClient::new(source, &self.timing);
        let mut etag = None;
        let mut failures = 0_u32;
        // Only a 200 response shows this, because a 304 need not have a content type (RFC 9110, section 15.4.5).
        let mut long_poll = false;
        loop {
            let started = tokio::time::Instant::now();
            let succeeded = match server.fetch(etag.as_ref()).await {
                Ok(Fetched::NotModified) => {
                    lock(&self.state).clear_error();
                    true
                }
                Ok(Fetched::Bundle { bytes, etag: new_etag, supports_long_poll }) => {
                    long_poll = supports_long_poll;
                    let feed = Arc::clone(self);
                    let outcome = loader.run(move || feed.offer(&bytes, SystemTime::now())).await;
                    let succeeded = matches!(outcome, Some(FeedOutcome::Activated(_) | FeedOutcome::Unchanged));
                    // Forget the ETag of a rejected bundle so that it is fetched again. The keys, clock or disk may
                    // have been fixed by then.
                    etag = if succeeded { new_etag } else { None };
                    succeeded
                }
                Err(error) => {
                    self.reject(&BundleLoadError::Fetch(error), SystemTime::now());
                    false
                }
            };

            failures = if succeeded { 0 } else { failures.saturating_add(1) };
            let next_fetch = match (succeeded, long_poll) {
                (false, _) => tokio::time::Instant::now() + self.timing.backoff(failures),
                (true, true) => started + self.timing.min_interval,
                (true, false) => started + jitter(self.timing.interval),
            };
            tokio::time::sleep_until(next_fetch).await;
        }
    }

    async fn poll_loop(self: Arc<Self>, mut timer: PollTimer, loader: &Loader) {
        loop {
            let feed = Arc::clone(&self);
            let poll = move || {
                feed.release_dropped_bundles();
                feed.poll(SystemTime::now())
            };

            loader.run(poll).await;
            timer.wait().await;
        }
    }
}
