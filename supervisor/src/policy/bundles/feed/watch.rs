//! The polling loops for the bundle file and the bundle server.

use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use nova_daemon::file_watch::PollTimer;
use nova_daemon::secrets;
use nova_supervisor_config::{BundleSource, HttpSource};
use tokio::time::{Instant, sleep, sleep_until};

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
        let mut server = BundleClient::new(source, &self.timing);
        let mut etag = None;
        let mut failures = 0_u32;
        let mut rejections = 0_u32;
        // Only a 200 response shows this, because a 304 need not have a content type (RFC 9110, section 15.4.5).
        let mut long_poll = false;
        // Set while the server's bundle is rejected. It is fetched again at that time, since the keys, clock or disk may
        // have been fixed. Until then the polls continue, so that its replacement does not wait for the backoff.
        let mut retry_at: Option<Instant> = None;

        loop {
            let started = Instant::now();
            if retry_at.is_some_and(|time| time <= started) {
                etag = None;
            }

            let result = server.fetch(etag.as_ref()).await;
            lock(&self.state).clocks.server = server.clock;

            let fetched = match result {
                Ok(fetched) => fetched,
                Err(error) => {
                    self.reject(&BundleLoadError::Fetch(error), SystemTime::now());
                    failures = failures.saturating_add(1);
                    sleep(self.timing.backoff(failures)).await;
                    continue;
                }
            };
            failures = 0;

            match fetched {
                Fetched::NotModified if retry_at.is_some() => {}
                Fetched::NotModified => lock(&self.state).clear_error(),
                Fetched::Bundle { bytes, etag: new_etag, supports_long_poll } => {
                    long_poll = supports_long_poll;
                    etag = new_etag;

                    let feed = Arc::clone(self);
                    let outcome = loader.run(move || feed.offer(&bytes, SystemTime::now())).await;
                    let is_accepted = matches!(outcome, Some(FeedOutcome::Activated(_) | FeedOutcome::Unchanged));
                    rejections = if is_accepted { 0 } else { rejections.saturating_add(1) };
                    retry_at = if is_accepted { None } else { Some(Instant::now() + self.timing.backoff(rejections)) };
                }
            }

            let interval = if long_poll { self.timing.min_interval } else { jitter(self.timing.interval) };
            match retry_at {
                // Without an ETag, every poll would load the rejected bundle again.
                Some(time) if etag.is_none() => sleep_until(time).await,
                _ => sleep_until(started + interval).await,
            }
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
