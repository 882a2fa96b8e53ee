//! The daemon's state for one workload.

use std::sync::{Arc, OnceLock};

use nova_agent::pods::PodStatus;
use nova_local::hints;
use nova_local_api::{Error, ErrorCode, Workload, WorkloadStatus};
use tokio::sync::{Mutex, watch};

use super::publisher::Publisher;

/// A workload of the node.
pub(super) struct Entry {
    /// The pod UID.
    pub(super) id: String,
    pub(super) name: String,
    record: watch::Sender<Arc<Workload>>,
    pub(super) observed: watch::Sender<Observation>,
    /// The agent's view, from the first start on. The channel closes when the agent has removed the pod.
    pub(super) pod: OnceLock<watch::Receiver<PodStatus>>,
    /// Held during a start, a stop or a removal.
    pub(super) operation: Mutex<()>,
    /// The number of stops that are waiting for that lock.
    pub(super) waiting_stops: watch::Sender<usize>,
    /// The publisher for its supervisor, shared or dedicated.
    pub(super) publisher: Arc<Publisher>,
}

/// The latest known state of a workload.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Observation {
    pub(super) status: WorkloadStatus,
    /// Whether a start has been accepted, and the agent has not yet begun the boot.
    pub(super) is_start_pending: bool,
    /// Whether its removal is complete.
    pub(super) is_gone: bool,
}

impl Entry {
    pub(super) fn new(workload: Workload, publisher: Arc<Publisher>) -> Self {
        Self {
            id: workload.pod_uid.clone(),
            name: workload.name.clone(),
            record: watch::Sender::new(Arc::new(workload)),
            observed: watch::Sender::default(),
            pod: OnceLock::new(),
            operation: Mutex::default(),
            waiting_stops: watch::Sender::new(0),
            publisher,
        }
    }

    pub(super) fn workload(&self) -> Arc<Workload> {
        Arc::clone(&self.record.borrow())
    }

    /// Changes the record in memory. The caller holds the node's record lock.
    pub(super) fn set_workload(&self, workload: Workload) {
        self.record.send_replace(Arc::new(workload));
    }

    pub(super) fn status(&self) -> WorkloadStatus {
        self.observed.borrow().status.clone()
    }

    pub(super) fn is_active(&self) -> bool {
        self.observed.borrow().status.state.is_active()
    }

    /// Runs `task`, and abandons it when the removal of the workload begins.
    pub(super) async fn unless_removed<T>(&self, task: impl Future<Output = T>) -> Result<T, Error> {
        let mut record = self.record.subscribe();
        tokio::select! {
            biased;
            _ = record.wait_for(|workload| workload.is_removed) => Err(self.removed()),
            output = task => Ok(output),
        }
    }

    /// Like [`Self::unless_removed`], and also gives way to a stop.
    pub(super) async fn unless_stopped<T>(&self, task: impl Future<Output = T>) -> Result<T, Error> {
        let mut stops = self.waiting_stops.subscribe();
        tokio::select! {
            biased;
            _ = stops.wait_for(|count| *count > 0) => {
                Err(Error::new(ErrorCode::FailedPrecondition, format!("{} was stopped", self.name)))
            }
            output = self.unless_removed(task) => output,
        }
    }

    /// Waits until the agent's view meets `condition`, or until there is no pod.
    pub(super) async fn wait_for_pod(&self, condition: impl FnMut(&PodStatus) -> bool) {
        if let Some(pod) = self.pod.get() {
            let _ = pod.clone().wait_for(condition).await;
        }
    }

    pub(super) fn removed(&self) -> Error {
        Error::new(ErrorCode::NotFound, format!("{} was removed", self.name))
    }

    pub(super) fn not_running(&self) -> Error {
        Error::new(ErrorCode::FailedPrecondition, hints::not_running(&self.workload()))
    }
}
