//! Starts, stops, inspects and removes workloads.

use nova_local::home::StateError;
use nova_local::{disk, offline, records};
use nova_local_api::{
    Error, ErrorCode, Inspect, LabelSelector, List, Remove, Restart, Start, State, Stop, Wait, WaitCondition, Workload,
    WorkloadInfo, WorkloadStatus,
};

use crate::emulation::{self, EmulationError};
use crate::limits::{self, LimitError};
use crate::node::LocalNode;

/// A failure to inspect, start, stop or remove a workload.
#[derive(Debug, thiserror::Error)]
pub enum LifecycleError {
    #[error("failed to start {name}: {cause}")]
    Start { name: String, cause: Error },
    #[error("failed to start {name}: {error}")]
    Boot { name: String, error: String },
    #[error("{name} was stopped")]
    Stopped { name: String },
    #[error("failed to stop {name}: {cause}")]
    Stop { name: String, cause: Error },
    #[error("failed to remove {name}: {error}")]
    Remove { name: String, error: Error },
    #[error(transparent)]
    Emulation(#[from] EmulationError),
    #[error(transparent)]
    Limit(#[from] LimitError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Node(#[from] Error),
}

impl LocalNode {
    /// Returns the selected workloads, oldest first. It does not start a node that the user has stopped.
    pub fn list(&self, labels: &LabelSelector) -> Result<Vec<WorkloadInfo>, LifecycleError> {
        match self.client().call_unless_stopped(List { labels: labels.clone() }) {
            Ok(Some(workloads)) => return Ok(workloads),
            Ok(None) => {}
            // The user needs the names to free space.
            Err(error) if self.is_disk_full(&error) => {}
            Err(error) => return Err(error.into()),
        }

        let selected = records::list(self.home())?.into_iter().filter(|workload| labels.matches(&workload.labels));
        Ok(selected
            .map(|workload| WorkloadInfo { status: offline::status(self.home(), &workload), workload })
            .collect())
    }

    /// Returns the status of a workload, which counts as stopped once it has been removed.
    pub fn status(&self, workload: &Workload) -> Result<WorkloadStatus, LifecycleError> {
        let inspected = self.client().call_unless_stopped(Inspect { id: workload.pod_uid.clone() });
        self.status_or_fallback(workload, inspected.map(|info| info.map(|info| info.status)))
    }

    /// Waits for a condition, or until the workload is removed or the node is stopped.
    pub fn wait_until(&self, workload: &Workload, until: WaitCondition) -> Result<WorkloadStatus, LifecycleError> {
        let waited = self.client().call_unless_stopped(Wait { id: workload.pod_uid.clone(), until, generation: None });
        self.status_or_fallback(workload, waited)
    }

    /// Waits until the boot `generation` has finished, or until another command has restarted the workload.
    pub fn wait_for_exit(&self, workload: &Workload, generation: u64) -> Result<WorkloadStatus, LifecycleError> {
        let wait = Wait { id: workload.pod_uid.clone(), until: WaitCondition::Finished, generation: Some(generation) };
        self.status_or_fallback(workload, self.client().call_unless_stopped(wait))
    }

    /// Returns whether the workload is running or about to run.
    pub fn is_active(&self, workload: &Workload) -> Result<bool, LifecycleError> {
        Ok(self.status(workload)?.state.is_active())
    }

    /// Sends a workload its stop signal, and waits until it has exited.
    pub fn stop(&self, workload: &Workload) -> Result<(), LifecycleError> {
        let stopped = self.client().call(Stop { id: workload.pod_uid.clone() });
        stopped.map_err(|cause| LifecycleError::Stop { name: workload.name.clone(), cause })
    }

    /// Boots a workload unless it is active, and waits until its app has started.
    pub fn start(&self, workload: &Workload) -> Result<(), LifecycleError> {
        let status = self.prepare_start(workload)?;
        if !status.state.is_active() {
            self.boot(workload, status.generation)?;
        }

        self.wait_until_started(workload)
    }

    /// Starts the node, and returns the workload's status. Fails if it is inactive and this host cannot boot it.
    pub fn prepare_start(&self, workload: &Workload) -> Result<WorkloadStatus, LifecycleError> {
        let status = self.client().call(Inspect { id: workload.pod_uid.clone() })?.status;
        if !status.state.is_active() {
            emulation::check(self, workload)?;
            limits::check(self, workload)?;
        }

        Ok(status)
    }

    /// Begins the boot that follows `generation`, which is 0 for a new workload.
    pub fn boot(&self, workload: &Workload, generation: u64) -> Result<(), LifecycleError> {
        self.call_start(workload, Start { id: workload.pod_uid.clone(), generation: Some(generation), attach: false })
    }

    /// Like [`Self::boot`], but the command waits for the caller to attach.
    pub fn boot_attached(&self, workload: &Workload, generation: u64) -> Result<(), LifecycleError> {
        self.call_start(workload, Start { id: workload.pod_uid.clone(), generation: Some(generation), attach: true })
    }

    /// Stops a workload, boots it again, and waits until its app has started.
    pub fn restart(&self, workload: &Workload) -> Result<(), LifecycleError> {
        emulation::check(self, workload)?;
        limits::check(self, workload)?;

        let client = self.client();
        let status = client.call(Inspect { id: workload.pod_uid.clone() })?.status;

        let restarted = client.call(Restart { id: workload.pod_uid.clone(), generation: Some(status.generation) });
        self.forward(restarted.map_err(|cause| LifecycleError::Start { name: workload.name.clone(), cause })?);
        self.wait_until_started(workload)
    }

    /// Kills and removes a workload. Its anonymous volumes are kept unless `volumes` or `--rm` is set.
    pub fn remove(&self, workload: &Workload, volumes: bool) -> Result<(), LifecycleError> {
        self.call_remove(workload, Remove { id: workload.pod_uid.clone(), force: true, volumes, discard: false })
    }

    /// Waits until a `--rm` workload that has exited is gone, unless it was restarted or has unfetched work.
    pub fn finish_auto_removal(&self, workload: &Workload) -> Result<(), LifecycleError> {
        self.call_remove(workload, Remove { id: workload.pod_uid.clone(), force: false, volumes: true, discard: false })
    }

    /// Returns whether the node is probably down for lack of space.
    pub fn is_disk_full(&self, error: &Error) -> bool {
        error.code == ErrorCode::Unavailable && disk::is_low(self.home())
    }

    fn status_or_fallback(
        &self,
        workload: &Workload,
        response: Result<Option<WorkloadStatus>, Error>,
    ) -> Result<WorkloadStatus, LifecycleError> {
        match response {
            Ok(Some(status)) => Ok(status),
            Ok(None) => Ok(offline::status(self.home(), workload)),
            Err(error) if error.code == ErrorCode::NotFound => {
                Ok(WorkloadStatus { state: State::Stopped, ..WorkloadStatus::default() })
            }
            Err(error) => Err(error.into()),
        }
    }

    fn call_start(&self, workload: &Workload, call: Start) -> Result<(), LifecycleError> {
        let started = self.client().call(call);
        self.forward(started.map_err(|cause| LifecycleError::Start { name: workload.name.clone(), cause })?);
        Ok(())
    }

    fn wait_until_started(&self, workload: &Workload) -> Result<(), LifecycleError> {
        check_boot(workload, &self.wait_until(workload, WaitCondition::Started)?)
    }

    fn call_remove(&self, workload: &Workload, call: Remove) -> Result<(), LifecycleError> {
        match self.client().call_unless_stopped(call) {
            Ok(notes) => self.forward(notes.unwrap_or_default()),
            Err(error) if matches!(error.code, ErrorCode::NotFound | ErrorCode::FailedPrecondition) => {}
            Err(error) => return Err(LifecycleError::Remove { name: workload.name.clone(), error }),
        }
        Ok(())
    }
}

/// Fails if `status` shows that a started workload has not come up, and will not.
pub fn check_boot(workload: &Workload, status: &WorkloadStatus) -> Result<(), LifecycleError> {
    let name = &workload.name;
    match (&status.state, &status.problem) {
        (State::Failed { error }, _) | (_, Some(error)) => {
            Err(LifecycleError::Boot { name: name.clone(), error: error.clone() })
        }
        (State::Exited { error: Some(error), .. }, _) if !status.has_started => {
            Err(LifecycleError::Boot { name: name.clone(), error: error.clone() })
        }
        (State::Created | State::Stopped, _) => Err(LifecycleError::Stopped { name: name.clone() }),
        _ => Ok(()),
    }
}
