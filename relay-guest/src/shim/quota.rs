//! Per-user admission control for the forwarder's socket, which any program in the guest can reach.
//!
//! Quotas cover the two scarce resources: a handshake can block a thread, and an app holds descriptors while it runs.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Maximum connections per user whose app has not started yet. Further ones are closed.
const MAX_PENDING_STARTS: usize = 256;
/// Maximum concurrent handshakes per user.
const MAX_USER_HANDSHAKES: usize = 32;
/// Maximum concurrent handshakes in total. Tokio's blocking pool has 512 threads, so this leaves enough for inspecting
/// executables.
const MAX_HANDSHAKES: usize = 256;
/// Timeout for acquiring the permits of a start.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between log messages about failed starts.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Permits held until the handshake completes.
pub(super) type HandshakePermits = [OwnedSemaphorePermit; 3];

/// Quotas by UID. Clients with unknown credentials share one quota.
#[derive(Debug)]
pub(super) struct StartQuotas {
    users: HashMap<Option<u32>, UserQuota>,
    threads: Arc<Semaphore>,
    /// Per-user descriptor quota for running apps.
    apps: usize,
}

#[derive(Debug, Clone)]
struct UserQuota {
    starts: Arc<Semaphore>,
    handshakes: Arc<Semaphore>,
    apps: Arc<Semaphore>,
}

/// An app waiting for admission.
#[derive(Debug)]
pub(super) struct PendingStart {
    permit: OwnedSemaphorePermit,
    user: UserQuota,
    threads: Arc<Semaphore>,
}

impl StartQuotas {
    /// Creates quotas that allow each user `apps` descriptors.
    pub(super) fn new(apps: usize) -> Self {
        Self { users: HashMap::new(), threads: Arc::new(Semaphore::new(MAX_HANDSHAKES)), apps }
    }

    /// Queues `app` for admission, or returns `None` if its user has too many pending starts.
    pub(super) fn begin(&mut self, app: &UnixStream) -> Option<PendingStart> {
        self.begin_for_uid(app.peer_cred().ok().map(|peer| peer.uid()))
    }

    fn begin_for_uid(&mut self, user: Option<u32>) -> Option<PendingStart> {
        let Self { users, threads, apps } = self;
        users.retain(|_, user| {
            user.starts.available_permits() < MAX_PENDING_STARTS || user.apps.available_permits() < *apps
        });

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
    /// Acquires the handshake permits and the permit that the app holds while it runs. Returns `None` on timeout.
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

/// A thread dedicated to closing connections.
///
/// Before Linux 6.16 a connection may carry descriptors, and closing those can block for as long as the sender chooses.
/// Further connections then queue here, bounded only by `RLIMIT_NOFILE`.
#[derive(Debug, Clone)]
pub(super) struct Closer(Sender<UnixStream>);

impl Closer {
    /// Spawns the thread, which exits once all handles are dropped.
    pub(super) fn start() -> io::Result<Self> {
        let (tx, rx) = channel::<UnixStream>();
        thread::Builder::new().name("closer".to_owned()).spawn(move || rx.into_iter().for_each(drop))?;
        Ok(Self(tx))
    }

    /// Queues `app` to be closed.
    pub(super) fn close(&self, app: UnixStream) {
        // The thread outlives the sender, so this cannot fail.
        let _ = self.0.send(app);
    }
}

/// Logs failed starts at most once per second, since any client can trigger them at will.
#[derive(Debug, Default)]
pub(super) struct FailureLog {
    last_logged: Option<Instant>,
    suppressed: u64,
}

impl FailureLog {
    /// Logs `error`, or counts it as suppressed.
    pub(super) fn log(&mut self, error: &io::Error) {
        if self.last_logged.is_some_and(|last_logged| last_logged.elapsed() < LOG_INTERVAL) {
            self.suppressed += 1;
            return;
        }

        let suppressed = std::mem::take(&mut self.suppressed);
        self.last_logged = Some(Instant::now());
        tracing::warn!(%error, suppressed, "app failed to start: nova-shim exec did not complete the handshake, or its user is starting too \
             many apps");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(quotas: &mut StartQuotas, user: u32) -> PendingStart {
        quotas.begin_for_uid(Some(user)).unwrap()
    }

    #[tokio::test]
    async fn limits_handshakes_per_user() {
        let mut quotas = StartQuotas::new(1000);
        let mut held = Vec::new();
        for _ in 0..MAX_USER_HANDSHAKES {
            held.push(begin(&mut quotas, 1).admit().await.unwrap());
        }

        let next = tokio::spawn(begin(&mut quotas, 1).admit());
        assert!(begin(&mut quotas, 2).admit().await.is_some(), "another user");
        assert!(!next.is_finished(), "must wait for a permit");

        held.pop();
        assert!(next.await.unwrap().is_some(), "a permit was released");

        let starts: Vec<_> = (0..=MAX_PENDING_STARTS).map_while(|_| quotas.begin_for_uid(Some(3))).collect();
        assert_eq!(starts.len(), MAX_PENDING_STARTS, "pending starts are bounded");
    }

    #[tokio::test]
    async fn running_apps_hold_no_handshake_permit() {
        let mut quotas = StartQuotas::new(2 * MAX_HANDSHAKES);
        let mut running = Vec::new();
        for _ in 0..2 * MAX_HANDSHAKES {
            let (_, app) = begin(&mut quotas, 1).admit().await.unwrap();
            running.push(app);
        }

        let next = tokio::spawn(begin(&mut quotas, 1).admit());
        assert!(begin(&mut quotas, 2).admit().await.is_some(), "another user");

        running.pop();
        assert!(next.await.unwrap().is_some(), "an app exited");
    }
}
