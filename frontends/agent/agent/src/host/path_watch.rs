//! Wakes the tasks that wait for another process to create or write a file.
//!
//! All watches share one inotify instance: a user has only 128 by default, and closing one blocks for milliseconds.

use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::lock;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Also bounds the delay after a lost event.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// After this many wakeups a watch polls instead, so that a hostile writer cannot keep its task busy.
const MAX_WAKEUPS: u32 = 1000;

static INOTIFY: LazyLock<io::Result<Arc<Inotify>>> = LazyLock::new(Inotify::start);

/// A watch for writes to a file, or for new entries of a directory. It polls while inotify cannot watch the path.
#[derive(Debug)]
pub struct PathWatch {
    path: PathBuf,
    subscription: Option<Subscription>,
    created_at: Instant,
    wakeups: u32,
}

#[derive(Debug)]
struct Inotify {
    fd: OwnedFd,
    /// By watch descriptor, which all watches of an inode share.
    senders: Mutex<BTreeMap<i32, watch::Sender<()>>>,
}

#[derive(Debug)]
struct Subscription {
    inotify: &'static Inotify,
    descriptor: i32,
    /// Present until the subscription is dropped.
    events: Option<watch::Receiver<()>>,
}

impl PathWatch {
    /// Creates a watch, which takes no resources before the first wait. The path need not exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), subscription: None, created_at: Instant::now(), wakeups: 0 }
    }

    /// Waits until the path may have changed since the previous call. Call it in a loop that checks the awaited
    /// condition. Cancel safe.
    pub async fn changed(&mut self) {
        if self.wakeups >= MAX_WAKEUPS {
            self.subscription = None;
        } else if let Some(Subscription { events: Some(events), .. }) = &mut self.subscription {
            let _ = timeout(MAX_POLL_INTERVAL, events.changed()).await;
            self.wakeups += 1;
            return;
        } else if let Some(subscription) = self.subscribe() {
            // The path may have changed since the caller's check.
            self.subscription = Some(subscription);
            return;
        }

        sleep((self.created_at.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }

    fn subscribe(&self) -> Option<Subscription> {
        let inotify = INOTIFY.as_deref().ok()?;
        let is_dir = self.path.metadata().ok()?.is_dir();
        let flags = if is_dir { WatchFlags::CREATE | WatchFlags::MOVED_TO } else { WatchFlags::MODIFY };

        let mut senders = lock(&inotify.senders);
        let descriptor = inotify::add_watch(&inotify.fd, &self.path, flags).ok()?;
        let events = senders.entry(descriptor).or_default().subscribe();
        Some(Subscription { inotify, descriptor, events: Some(events) })
    }
}

impl Inotify {
    fn start() -> io::Result<Arc<Self>> {
        let inotify = Arc::new(Self { fd: inotify::init(CreateFlags::CLOEXEC)?, senders: Mutex::default() });

        let shared = Arc::clone(&inotify);
        std::thread::Builder::new().name("inotify".to_owned()).spawn(move || shared.dispatch())?;
        Ok(inotify)
    }

    fn dispatch(&self) {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.fd, &mut buffer);
        loop {
            let descriptor = match reader.next() {
                Ok(event) => event.wd(),
                Err(Errno::INTR) => continue,
                Err(error) => return tracing::warn!(%error, "failed to read inotify events, so guests start slowly"),
            };

            if let Some(sender) = lock(&self.senders).get(&descriptor) {
                sender.send_replace(());
            }
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.events = None;

        let mut senders = lock(&self.inotify.senders);
        if senders.get(&self.descriptor).is_some_and(watch::Sender::is_closed) {
            senders.remove(&self.descriptor);
            // Fails if the file has been deleted.
            let _ = inotify::remove_watch(&self.inotify.fd, self.descriptor);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use nova_testkit::wait_until;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wakes_without_timer() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");

        for path in [dir.path(), &file] {
            let mut watch = PathWatch::new(path);
            watch.changed().await;
            // Dropping another watch of the same path must not affect this one.
            PathWatch::new(path).changed().await;
            assert!(watch.changed().now_or_never().is_none());

            std::fs::write(&file, "text").unwrap();
            wait_until("the watch wakes", || watch.changed().now_or_never().is_some());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn polls_missing_path() {
        let start = Instant::now();
        PathWatch::new("/nonexistent/file").changed().await;
        assert_eq!(start.elapsed(), MIN_POLL_INTERVAL);
    }
}
