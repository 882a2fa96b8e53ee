//! Publishes changes to one network supervisor.
//!
//! This is a group commit. Callers queue for the writer, and one write covers all changes that were made before it
//! began. They then wait for the supervisor's acknowledgement without holding a lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nova_agent::{SupervisorStatus, shared_name};
use nova_local::admin;
use nova_local::home::Home;
use nova_local_api::{Error, ErrorCode, TENANT};
use nova_proto::ids::{InvalidIdError, TenantId, WorkloadId, WorkloadKey};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use super::agent::NodeAgent;
use super::inputs::{InputError, InputVersion, InputWriter, Snapshot};

/// Interval between checks that an awaited supervisor still has a process.
const PROCESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The number of exits during one wait after which a supervisor is not expected to recover.
const MAX_EXITS: u64 = 2;
/// The longest time for which a write waits until the supervisor has loaded the previous one, and changes accumulate.
const MAX_BATCH_DELAY: Duration = Duration::from_secs(1);

/// The publisher for one supervisor.
pub(super) struct Publisher {
    home: Home,
    agent: Arc<dyn NodeAgent>,
    /// The name of the workload, for a dedicated supervisor.
    dedicated: Option<String>,
    /// The number of calls of [`Self::invalidate`].
    invalidations: AtomicU64,
    /// The number of those that the files reflect.
    written: AtomicU64,
    /// The latest [`InputVersion::changes`] that the supervisor is known to use.
    acknowledged: watch::Sender<u64>,
    /// `None` once the supervisor's workload has been removed.
    writer: Arc<Mutex<Option<InputWriter>>>,
}

impl Publisher {
    pub(super) fn new(home: &Home, agent: &Arc<dyn NodeAgent>, dedicated: Option<&str>) -> Self {
        Self {
            home: home.clone(),
            agent: Arc::clone(agent),
            dedicated: dedicated.map(str::to_owned),
            invalidations: AtomicU64::new(1),
            written: AtomicU64::new(0),
            acknowledged: watch::Sender::new(0),
            writer: Arc::new(Mutex::new(Some(InputWriter::new(home, dedicated)))),
        }
    }

    pub(super) fn is_dedicated(&self) -> bool {
        self.dedicated.is_some()
    }

    /// Notes that the files may be out of date.
    pub(super) fn invalidate(&self) {
        self.invalidations.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns whether a write is due, and none is in progress.
    pub(super) fn needs_flush(&self) -> bool {
        let is_stale = self.written.load(Ordering::Relaxed) < self.invalidations.load(Ordering::Relaxed);
        is_stale && self.writer.try_lock().is_ok_and(|writer| writer.is_some())
    }

    /// Writes the files if they are out of date, and waits up to `limit` until the supervisor uses them. Cancel-safe.
    pub(super) async fn flush(&self, snapshot: impl FnOnce() -> Snapshot, limit: Duration) -> Result<(), Error> {
        let Some(version) = self.write(snapshot).await? else { return Ok(()) };
        if *self.acknowledged.borrow() >= version.changes {
            return Ok(());
        }

        self.wait_for_acknowledgement(version, limit).await
    }

    /// Like [`Self::flush`], but needs a response from the supervisor even if nothing has changed.
    pub(super) async fn probe(&self, snapshot: impl FnOnce() -> Snapshot, limit: Duration) -> Result<(), Error> {
        let Some(version) = self.write(snapshot).await? else { return Ok(()) };
        self.wait_for_acknowledgement(version, limit).await
    }

    async fn wait_for_acknowledgement(&self, version: InputVersion, limit: Duration) -> Result<(), Error> {
        tracing::debug!(dedicated = self.dedicated, serial = version.serial, "waiting for the supervisor");
        match timeout(limit, self.activate(version.serial)).await {
            Ok(activated) => activated?,
            Err(_) => return Err(self.unavailable("is not responding: run `nova doctor`")),
        }

        tracing::debug!(dedicated = self.dedicated, serial = version.serial, "published the rules");
        self.acknowledged.send_modify(|changes| *changes = version.changes.max(*changes));
        Ok(())
    }

    /// Writes the files on the current thread, before any task has run.
    pub(super) fn write_blocking(&self, snapshot: &Snapshot) -> Result<(), InputError> {
        match self.writer.try_lock().as_deref_mut() {
            Ok(Some(writer)) => writer.write(snapshot),
            Ok(None) | Err(_) => Ok(()),
        }
    }

    /// Waits for a write in progress. For a dedicated supervisor, also prevents all later ones.
    pub(super) async fn release(&self) {
        let mut writer = self.writer.lock().await;
        if self.is_dedicated() {
            *writer = None;
        }
    }

    async fn write(&self, snapshot: impl FnOnce() -> Snapshot) -> Result<Option<InputVersion>, Error> {
        let required = self.invalidations.load(Ordering::Relaxed);
        let mut guard = Arc::clone(&self.writer).lock_owned().await;
        let Some(previous) = guard.as_ref().map(|writer| writer.version) else { return Ok(None) };

        let written = self.written.load(Ordering::Relaxed);
        if written >= required {
            return Ok(Some(previous));
        }
        if written > 0 {
            let mut acknowledged = self.acknowledged.subscribe();
            let _ = timeout(MAX_BATCH_DELAY, acknowledged.wait_for(|changes| *changes >= previous.changes)).await;
        }

        let covered = self.invalidations.load(Ordering::Relaxed);
        let snapshot = snapshot();
        // The guard moves to the thread, so that it outlasts a cancelled caller.
        let writing = tokio::task::spawn_blocking(move || {
            if let Some(writer) = &mut *guard {
                writer.write(&snapshot)?;
            }
            Ok::<_, InputError>(guard)
        });

        let guard = writing.await.map_err(|panic| Error::new(ErrorCode::Internal, panic))??;
        self.written.store(covered, Ordering::Relaxed);
        Ok(guard.as_ref().map(|writer| writer.version))
    }

    async fn activate(&self, serial: u64) -> Result<(), Error> {
        let key: Option<WorkloadKey> = match &self.dedicated {
            Some(name) => Some(workload_key(name).map_err(|error| Error::new(ErrorCode::Internal, error))?),
            None => None,
        };

        tokio::select! {
            result = self.agent.activate_bundle(key, serial) => {
                result.map_err(|error| self.unavailable(&format!("rejected its rules: {error}; run `nova doctor`")))
            }
            result = self.watch_process() => result,
        }
    }

    /// Returns if the supervisor is not needed yet, since it reads its files when it starts. Fails if it keeps exiting.
    async fn watch_process(&self) -> Result<(), Error> {
        let has_ever_responded = *self.acknowledged.borrow() > 0;
        let earlier_exits = if has_ever_responded { self.process().map_or(0, |process| process.restarts) } else { 0 };

        while let Some(process) = self.process() {
            self.check_exits(&process, earlier_exits)?;
            sleep(PROCESS_CHECK_INTERVAL).await;
        }

        Ok(())
    }

    /// Returns the failure of a dedicated supervisor that keeps exiting. The agent starts one only with its guest.
    pub(super) fn dedicated_failure(&self) -> Option<Error> {
        self.dedicated.as_ref()?;
        self.check_exits(&self.process()?, 0).err()
    }

    fn check_exits(&self, process: &SupervisorStatus, earlier_exits: u64) -> Result<(), Error> {
        if process.pid != 0 || process.restarts < earlier_exits + MAX_EXITS {
            return Ok(());
        }

        let log = admin::log_tail(&self.home.join(format!("run/supervisors/{}.log", process.name)), 0);
        Err(self.unavailable(&format!("keeps exiting: {}\n{log}", process.reason)))
    }

    fn process(&self) -> Option<SupervisorStatus> {
        let name = match &self.dedicated {
            Some(workload) => format!("{workload}.{TENANT}"),
            None => shared_name(0),
        };
        self.agent.supervisors().into_iter().find(|supervisor| supervisor.name == name)
    }

    fn unavailable(&self, problem: &str) -> Error {
        let message = match &self.dedicated {
            Some(workload) => format!("the supervisor of {workload} {problem}"),
            None => format!("the supervisor {problem}"),
        };
        Error::new(ErrorCode::Unavailable, message)
    }
}

fn workload_key(name: &str) -> Result<WorkloadKey, InvalidIdError> {
    Ok(WorkloadKey { tenant: TenantId::new(TENANT)?, name: WorkloadId::new(name)? })
}
