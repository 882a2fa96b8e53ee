//! What keeps one user of the guest from holding up the starts of others: any program can reach the forwarder's socket. Each user has
//! places of its own, counted in what runs out: a handshake may hold up a thread, and an app takes descriptors for as long as it runs.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Connections of one user whose app does not run yet. One more is closed.
const MAX_PENDING_STARTS: usize = 256;
/// Handshakes of one user at a time.
const MAX_USER_HANDSHAKES: usize = 32;
/// Handshakes of all users at a time. The runtime has 512 threads at most: enough are left for those that read programs.
const MAX_HANDSHAKES: usize = 256;
/// How long a start waits for its places.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two lines about apps that did not start.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// What a start holds until its handshake is over.
pub(super) type HandshakePermits = [OwnedSemaphorePermit; 3];

/// The places of all users. Those that are not known share one user's.
#[derive(Debug)]
pub(super) struct StartQuotas {
    users: HashMap<Option<u32>, UserQuota>,
    threads: Arc<Semaphore>,
    /// Descriptors for the apps of one user that run.
    apps: usize,
}

#[derive(Debug, Clone)]
struct UserQuota {
    starts: Arc<Semaphore>,
    handshakes: Arc<Semaphore>,
    apps: Arc<Semaphore>,
}

/// An app that wants to start.
#[derive(Debug)]
pub(super) struct PendingStart {
    permit: OwnedSemaphorePermit,
    user: UserQuota,
    threads: Arc<Semaphore>,
}

impl StartQuotas {
    /// With so many descriptors for the running apps of each user.
    pub(super) fn new(apps: usize) -> Self {
        Self { users: HashMap::new(), threads: Arc::new(Semaphore::new(MAX_HANDSHAKES)), apps }
    }

    /// Lets `app` wait for its turn; `None` when too many of its user do.
    pub(super) fn begin(&mut self, app: &UnixStream) -> Option<PendingStart> {
        self.begin_for_uid(app.peer_cred().ok().map(|peer| peer.uid()))
    }

    fn begin_for_uid(&mut self, user: Option<u32>) -> Option<PendingStart> {
        let Self { users, threads, apps } = self;
        users.retain(|_, user| user.starts.available_permits() < MAX_PENDING_STARTS || user.apps.available_permits() < *apps);
        let user = users.entry(user).or_insert_with(|| UserQuota {
            starts: Arc::new(Semaphore::new(MAX_PENDING_STARTS)),
            handshakes: Arc::new(Semaphore::new(MAX_USER_HANDSHAKES)),
            apps: Arc::new(Semaphore::new(*apps)),
        });
        let permit = Arc::clone(&user.starts).try_acquire_owned().ok()?;
        Some(PendingStart { permit, user: user.clone(), threads: Arc::clone(threads) })
    }
}

impl PendingStart {
    /// The places of its handshake, and that of the app for as long as it runs; `None` when others do not make room in time.
    pub(super) async fn admit(self) -> Option<(HandshakePermits, OwnedSemaphorePermit)> {
        let Self { permit, user, threads } = self;
        let acquire = async move {
            let app = user.apps.acquire_owned().await.ok()?;
            let handshake = user.handshakes.acquire_owned().await.ok()?;
            let thread = threads.acquire_owned().await.ok()?;
            Some(([permit, handshake, thread], app))
        };
        timeout(ADMISSION_TIMEOUT, acquire).await.ok().flatten()
    }
}

/// A thread that closes connections and does nothing else. Before Linux 6.16 descriptors may have come with one, and to close them takes as
/// long as their sender likes. Meanwhile further connections pile up here, bounded only by the forwarder's limit of descriptors.
#[derive(Debug, Clone)]
pub(super) struct Closer(Sender<UnixStream>);

impl Closer {
    /// Starts the thread. It ends after this is dropped.
    ///
    /// # Errors
    /// When no thread can be started.
    pub(super) fn start() -> io::Result<Self> {
        let (tx, rx) = channel::<UnixStream>();
        thread::Builder::new().name("closer".to_owned()).spawn(move || rx.into_iter().for_each(drop))?;
        Ok(Self(tx))
    }

    /// Closes it some time, without waiting for that.
    pub(super) fn close(&self, app: UnixStream) {
        // The thread lives as long as this.
        let _ = self.0.send(app);
    }
}

/// Tells of apps that did not start, at most once a second: whoever finds the socket can fail as often as it likes.
#[derive(Debug, Default)]
pub(super) struct FailureLog {
    last_logged: Option<Instant>,
    suppressed: u64,
}

impl FailureLog {
    /// Writes a line, or counts it for the next one.
    pub(super) fn log(&mut self, error: &io::Error) {
        if self.last_logged.is_some_and(|last_logged| last_logged.elapsed() < LOG_INTERVAL) {
            self.suppressed += 1;
            return;
        }
        let suppressed = std::mem::take(&mut self.suppressed);
        self.last_logged = Some(Instant::now());
        tracing::warn!(%error, suppressed, "an app did not start: nova-shim exec did not do its part, or its user starts too many at a time");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(quotas: &mut StartQuotas, user: u32) -> PendingStart {
        quotas.begin_for_uid(Some(user)).expect("not too many")
    }

    #[tokio::test]
    async fn limits_handshakes_per_user() {
        let mut quotas = StartQuotas::new(1000);
        let mut held = Vec::new();
        for _ in 0..MAX_USER_HANDSHAKES {
            held.push(begin(&mut quotas, 1).admit().await.expect("its turn"));
        }
        let next = tokio::spawn(begin(&mut quotas, 1).admit());
        assert!(begin(&mut quotas, 2).admit().await.is_some(), "another user");
        assert!(!next.is_finished(), "it has to wait");
        held.pop();
        assert!(next.await.expect("no panic").is_some(), "one is over");
        let starts: Vec<_> = (0..=MAX_PENDING_STARTS).map_while(|_| quotas.begin_for_uid(Some(3))).collect();
        assert_eq!(starts.len(), MAX_PENDING_STARTS, "nobody fills the forwarder with what waits");
    }

    #[tokio::test]
    async fn running_apps_hold_no_handshake_permit() {
        let mut quotas = StartQuotas::new(2 * MAX_HANDSHAKES);
        let mut running = Vec::new();
        for _ in 0..2 * MAX_HANDSHAKES {
            let (_, app) = begin(&mut quotas, 1).admit().await.expect("its turn");
            running.push(app);
        }
        let next = tokio::spawn(begin(&mut quotas, 1).admit());
        assert!(begin(&mut quotas, 2).admit().await.is_some(), "another user");
        running.pop();
        assert!(next.await.expect("no panic").is_some(), "one has ended");
    }
}
