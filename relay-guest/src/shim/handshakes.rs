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
const STARTS: usize = 256;
/// Handshakes of one user at a time.
const HANDSHAKES: usize = 32;
/// Handshakes of all users at a time. The runtime has 512 threads at most: enough are left for those that read programs.
const THREADS: usize = 256;
/// How long a start waits for its places.
const PATIENCE: Duration = Duration::from_secs(5);
/// Between two lines about apps that did not start.
const QUIET: Duration = Duration::from_secs(1);

/// What a start holds until its handshake is over.
pub(super) type Handshake = [OwnedSemaphorePermit; 3];

/// The places of all users. Those that are not known share one user's.
#[derive(Debug)]
pub(super) struct Places {
    users: HashMap<Option<u32>, User>,
    threads: Arc<Semaphore>,
    /// Descriptors for the apps of one user that run.
    apps: usize,
}

#[derive(Debug, Clone)]
struct User {
    starts: Arc<Semaphore>,
    handshakes: Arc<Semaphore>,
    apps: Arc<Semaphore>,
}

/// An app that wants to start.
#[derive(Debug)]
pub(super) struct Start {
    place: OwnedSemaphorePermit,
    user: User,
    threads: Arc<Semaphore>,
}

impl Places {
    /// With so many descriptors for the running apps of each user.
    pub(super) fn new(apps: usize) -> Self {
        Self { users: HashMap::new(), threads: Arc::new(Semaphore::new(THREADS)), apps }
    }

    /// Lets `app` wait for its turn; `None` when too many of its user do.
    pub(super) fn begin(&mut self, app: &UnixStream) -> Option<Start> {
        self.begin_of(app.peer_cred().ok().map(|peer| peer.uid()))
    }

    fn begin_of(&mut self, user: Option<u32>) -> Option<Start> {
        let Self { users, threads, apps } = self;
        users.retain(|_, user| user.starts.available_permits() < STARTS || user.apps.available_permits() < *apps);
        let user = users.entry(user).or_insert_with(|| User {
            starts: Arc::new(Semaphore::new(STARTS)),
            handshakes: Arc::new(Semaphore::new(HANDSHAKES)),
            apps: Arc::new(Semaphore::new(*apps)),
        });
        let place = Arc::clone(&user.starts).try_acquire_owned().ok()?;
        Some(Start { place, user: user.clone(), threads: Arc::clone(threads) })
    }
}

impl Start {
    /// The places of its handshake, and that of the app for as long as it runs; `None` when others do not make room in time.
    pub(super) async fn turn(self) -> Option<(Handshake, OwnedSemaphorePermit)> {
        let Self { place, user, threads } = self;
        let places = async move {
            let app = user.apps.acquire_owned().await.ok()?;
            let own = user.handshakes.acquire_owned().await.ok()?;
            let thread = threads.acquire_owned().await.ok()?;
            Some(([place, own, thread], app))
        };
        timeout(PATIENCE, places).await.ok().flatten()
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
        let (to, refused) = channel::<UnixStream>();
        thread::Builder::new().name("closer".to_owned()).spawn(move || refused.into_iter().for_each(drop))?;
        Ok(Self(to))
    }

    /// Closes it some time, without waiting for that.
    pub(super) fn close(&self, app: UnixStream) {
        // The thread lives as long as this.
        let _ = self.0.send(app);
    }
}

/// Tells of apps that did not start, at most once a second: whoever finds the socket can fail as often as it likes.
#[derive(Debug, Default)]
pub(super) struct Failures {
    told: Option<Instant>,
    left_out: u64,
}

impl Failures {
    /// Writes a line, or counts it for the next one.
    pub(super) fn tell(&mut self, error: &io::Error) {
        if self.told.is_some_and(|told| told.elapsed() < QUIET) {
            self.left_out += 1;
            return;
        }
        let left_out = std::mem::take(&mut self.left_out);
        self.told = Some(Instant::now());
        tracing::warn!(%error, left_out, "an app did not start: nova-shim exec did not do its part, or its user starts too many at a time");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(places: &mut Places, user: u32) -> Start {
        places.begin_of(Some(user)).expect("not too many")
    }

    #[tokio::test]
    async fn a_start_waits_until_another_of_its_user_is_over_and_one_of_another_user_does_not() {
        let mut places = Places::new(1000);
        let mut held = Vec::new();
        for _ in 0..HANDSHAKES {
            held.push(begin(&mut places, 1).turn().await.expect("its turn"));
        }
        let next = tokio::spawn(begin(&mut places, 1).turn());
        assert!(begin(&mut places, 2).turn().await.is_some(), "another user");
        assert!(!next.is_finished(), "it has to wait");
        held.pop();
        assert!(next.await.expect("no panic").is_some(), "one is over");
        let starts: Vec<_> = (0..=STARTS).map_while(|_| places.begin_of(Some(3))).collect();
        assert_eq!(starts.len(), STARTS, "nobody fills the forwarder with what waits");
    }

    #[tokio::test]
    async fn apps_that_run_take_no_place_from_those_that_start() {
        let mut places = Places::new(2 * THREADS);
        let mut running = Vec::new();
        for _ in 0..2 * THREADS {
            let (_, app) = begin(&mut places, 1).turn().await.expect("its turn");
            running.push(app);
        }
        let next = tokio::spawn(begin(&mut places, 1).turn());
        assert!(begin(&mut places, 2).turn().await.is_some(), "another user");
        running.pop();
        assert!(next.await.expect("no panic").is_some(), "one has ended");
    }
}
