//! The state that the daemon's tasks share.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::Thread;
use std::time::Duration;

use futures_util::future::join_all;
use nova_agent::Placement;
use nova_agent::history::now_ms;
use nova_local::home::Home;
use nova_local::{names, pod};
use nova_local_api::{Error, ErrorCode, Event, EventKind, Notes, Request, Workload, WorkloadStatus};
use nova_model::spec::Validator;
use tokio::sync::{Notify, OwnedMutexGuard, Semaphore, broadcast, watch};

use super::agent::NodeAgent;
use super::entry::Entry;
use super::inputs::Snapshot;
use super::publisher::Publisher;
use crate::config::Allocation;
use crate::storage::{self, StateLock, records};

/// Time allowed for a workload's own supervisor to activate a bundle, on a heavily loaded host.
pub(super) const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(120);
/// Time allowed for the supervisor of a caller or callee. Until it catches up, it denies the new calls.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of events by which a subscriber may fall behind.
const MAX_EVENTS: usize = 4096;
/// The number of removed workloads whose final status is kept for `Wait`.
const MAX_TOMBSTONES: usize = 4096;
/// Well below Tokio's 512 blocking threads, since the holder of the state lock needs one to finish.
const MAX_STORAGE_CALLS: usize = 64;

/// The local node.
pub(super) struct Node {
    pub(super) home: Home,
    pub(super) allocation: Allocation,
    pub(super) agent: Arc<dyn NodeAgent>,
    pub(super) shared: Arc<Publisher>,
    pub(super) events: broadcast::Sender<Event>,
    /// Notified when a client subscribes to events.
    pub(super) subscribed: Notify,
    /// Unparked when a workload is about to boot.
    pub(super) disk_guard: OnceLock<Thread>,
    /// Held while a record is validated against the others and written.
    pub(super) record_lock: tokio::sync::Mutex<()>,
    pub(super) is_stopping: watch::Sender<bool>,
    /// Keeps the tasks that wait for the [`StateLock`] from occupying all blocking threads.
    storage_queue: Arc<tokio::sync::Mutex<()>>,
    /// Does the same for the calls that take that lock themselves.
    storage_calls: Semaphore,
    /// Oldest first.
    entries: Mutex<Vec<Arc<Entry>>>,
    tombstones: Mutex<VecDeque<Tombstone>>,
}

/// Proof of [`Node::lock_storage`].
pub(super) struct StorageLock {
    state: StateLock,
    _turn: OwnedMutexGuard<()>,
}

impl StorageLock {
    pub(super) fn state(&self) -> &StateLock {
        &self.state
    }
}

struct Tombstone {
    id: String,
    status: WorkloadStatus,
}

impl Node {
    pub(super) fn new(home: &Home, allocation: Allocation, agent: Arc<dyn NodeAgent>) -> Self {
        Self {
            home: home.clone(),
            allocation,
            shared: Arc::new(Publisher::new(home, &agent, None)),
            agent,
            events: broadcast::Sender::new(MAX_EVENTS),
            subscribed: Notify::new(),
            disk_guard: OnceLock::new(),
            record_lock: tokio::sync::Mutex::default(),
            is_stopping: watch::Sender::new(false),
            storage_queue: Arc::default(),
            storage_calls: Semaphore::new(MAX_STORAGE_CALLS),
            entries: Mutex::default(),
            tombstones: Mutex::default(),
        }
    }

    /// Returns all workloads, oldest first, including those being removed.
    pub(super) fn entries(&self) -> Vec<Arc<Entry>> {
        lock(&self.entries).clone()
    }

    pub(super) fn find(&self, id: &str) -> Option<Arc<Entry>> {
        lock(&self.entries).iter().find(|entry| entry.id == id).cloned()
    }

    pub(super) fn get(&self, id: &str) -> Result<Arc<Entry>, Error> {
        self.find(id).ok_or_else(|| Error::new(ErrorCode::NotFound, format!("no workload {id:?}: see `nova ps --all`")))
    }

    pub(super) fn insert(&self, workload: Workload) -> Arc<Entry> {
        let publisher = if workload.is_dedicated {
            Arc::new(Publisher::new(&self.home, &self.agent, Some(&workload.name)))
        } else {
            Arc::clone(&self.shared)
        };

        let entry = Arc::new(Entry::new(workload, publisher));
        lock(&self.entries).push(Arc::clone(&entry));
        entry
    }

    /// Frees the name of a workload whose files are gone.
    pub(super) fn forget(&self, entry: &Entry) {
        lock(&self.entries).retain(|other| other.id != entry.id);

        let mut tombstones = lock(&self.tombstones);
        tombstones.push_front(Tombstone { id: entry.id.clone(), status: entry.status() });
        tombstones.truncate(MAX_TOMBSTONES);

        entry.observed.send_modify(|observed| observed.is_gone = true);
        self.emit(entry, EventKind::Removed);
    }

    /// Returns the last status of a recently removed workload.
    pub(super) fn final_status(&self, id: &str) -> Option<WorkloadStatus> {
        lock(&self.tombstones).iter().find(|tombstone| tombstone.id == id).map(|tombstone| tombstone.status.clone())
    }

    pub(super) fn emit(&self, entry: &Entry, kind: EventKind) {
        tracing::debug!(workload = entry.name, pod_uid = entry.id, event = ?kind, "workload event");
        let labels = entry.workload().labels.clone();
        let event = Event { time: now_ms(), id: entry.id.clone(), name: entry.name.clone(), labels, kind };
        let _no_subscribers = self.events.send(event);
    }

    /// Gives the agent the current record. A new pod boots, and an existing one keeps its state.
    pub(super) fn place(&self, entry: &Entry) -> Result<(), Error> {
        let workload = entry.workload();
        if workload.is_removed {
            return Err(entry.removed());
        }

        if !self.agent.is_shutting_down() {
            self.agent.place(placement(&workload)?);
        }
        Ok(())
    }

    /// Resolves once a shutdown has been requested.
    pub(super) async fn stopping(&self) {
        let _ = self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Never returns if the node is stopping. The client then repeats its call with the next daemon.
    pub(super) async fn defer_if_stopping(&self) {
        if *self.is_stopping.borrow() || self.agent.is_shutting_down() {
            tracing::debug!("leaving the call to the next daemon");
            std::future::pending().await
        }
    }

    /// Serves a call that only changes files.
    pub(super) async fn change_storage(&self, request: Request) -> Result<serde_json::Value, Error> {
        let _permit = self.storage_calls.acquire().await;
        let home = self.home.clone();
        blocking(move || storage::serve(&home, request)).await
    }

    /// Excludes the calls that delete images, volumes and profiles. Take this before the record lock, so that a slow
    /// deletion delays no revocation or kill.
    pub(super) async fn lock_storage(&self) -> Result<StorageLock, Error> {
        let turn = Arc::clone(&self.storage_queue).lock_owned().await;
        let home = self.home.clone();
        blocking(move || Ok(StorageLock { state: StateLock::acquire(&home)?, _turn: turn })).await
    }

    /// Changes and saves a record. `change` runs on a blocking thread, and also receives all current records. Returns
    /// whether the record has changed.
    pub(super) async fn update(
        &self,
        entry: &Entry,
        change: impl FnOnce(&mut Workload, &[&Workload]) -> Result<(), Error> + Send + 'static,
    ) -> Result<bool, Error> {
        let _lock = self.record_lock.lock().await;
        let current = entry.workload();
        if current.is_removed {
            return Err(entry.removed());
        }

        let home = self.home.clone();
        let snapshot = self.snapshot();
        let mut workload = Workload::clone(&current);
        let updated = blocking(move || {
            change(&mut workload, &snapshot.all())?;
            records::save(&home, &workload)?;
            Ok(workload)
        });
        let updated = updated.await?;

        let has_changed = updated != *current;
        entry.set_workload(updated);
        Ok(has_changed)
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        let mut snapshot = Snapshot::default();
        for entry in lock(&self.entries).iter() {
            let workload = entry.workload();
            if !workload.is_removed {
                snapshot.push(workload, entry.is_active());
            }
        }

        snapshot
    }

    /// Puts the workload's current rules in force. Fails only if its own supervisor does not confirm them.
    pub(super) async fn publish(&self, entry: &Entry) -> Result<Notes, Error> {
        self.publish_to(entry, self.peer_publishers(entry)).await
    }

    /// Like [`Self::publish`], with the given [peers](Self::peer_publishers).
    pub(super) async fn publish_to(&self, entry: &Entry, peers: Vec<Arc<Publisher>>) -> Result<Notes, Error> {
        entry.publisher.invalidate();
        for peer in &peers {
            peer.invalidate();
        }

        let own = entry.publisher.flush(|| self.snapshot(), SUPERVISOR_TIMEOUT);
        let others = join_all(peers.iter().map(|peer| peer.flush(|| self.snapshot(), PEER_TIMEOUT)));
        let (own, others) = tokio::join!(own, others);
        own?;

        let failures = others.into_iter().filter_map(Result::err);
        Ok(failures.map(|error| format!("warning: a caller or callee still has the old rules: {error}")).collect())
    }

    /// Leaves the publication of a change to the next round of maintenance, or to an earlier change.
    pub(super) fn publish_later(&self, entry: &Entry) {
        entry.publisher.invalidate();
        for peer in self.peer_publishers(entry) {
            peer.invalidate();
        }
    }

    /// Returns the publishers of the other supervisors that serve an active caller or callee of the workload.
    pub(super) fn peer_publishers(&self, entry: &Entry) -> Vec<Arc<Publisher>> {
        let workload = entry.workload();
        let mut publishers: Vec<Arc<Publisher>> = Vec::new();

        for other in lock(&self.entries).iter() {
            let is_known = publishers.iter().chain([&entry.publisher]).any(|it| Arc::ptr_eq(it, &other.publisher));
            if is_known || !other.is_active() {
                continue;
            }

            let peer = other.workload();
            if names::calls(&workload, &peer) || names::calls(&peer, &workload) {
                publishers.push(Arc::clone(&other.publisher));
            }
        }

        publishers
    }

    /// Returns the shared publisher and the dedicated ones of workloads that have been started.
    pub(super) fn publishers(&self) -> Vec<Arc<Publisher>> {
        let entries = lock(&self.entries);
        let dedicated = entries.iter().filter(|entry| entry.publisher.is_dedicated() && entry.pod.get().is_some());
        dedicated.map(|entry| &entry.publisher).chain([&self.shared]).cloned().collect()
    }

    /// Writes the inputs of all supervisors, blocking the thread.
    pub(super) fn write_initial_inputs(&self) {
        let snapshot = self.snapshot();
        for publisher in self.publishers() {
            // On a full disk, the node must still be able to remove workloads.
            if let Err(error) = publisher.write_blocking(&snapshot) {
                tracing::warn!(%error, "failed to publish the rules");
            }
        }
    }
}

/// Validates a workload as a pod of the agent.
pub(super) fn placement(workload: &Workload) -> Result<Placement, Error> {
    Placement::new(&mut Validator::new(pod::TRUST_DOMAIN), pod::spec(workload)).map_err(invalid)
}

/// Runs file operations or a long computation without stalling the agent.
pub(super) async fn blocking<T: Send + 'static>(
    task: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(task).await.map_err(internal)?
}

pub(super) fn internal(cause: impl Display) -> Error {
    Error::new(ErrorCode::Internal, cause)
}

pub(super) fn invalid(cause: impl Display) -> Error {
    Error::new(ErrorCode::InvalidArgument, cause)
}

pub(super) fn failed_precondition(cause: impl Display) -> Error {
    Error::new(ErrorCode::FailedPrecondition, cause)
}

/// Locks `mutex`, ignoring poisoning. No update under these locks can panic halfway.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
