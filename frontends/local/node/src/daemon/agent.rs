//! The operations that the daemon needs from the embedded agent. Tests replace it with a fake.

use futures_util::future::BoxFuture;
use nova_agent::control::table::{BundleRejected, SlotEndpointStatus};
use nova_agent::guest::GuestError;
use nova_agent::pods::{FileGuest, PodResult, PodStatus};
use nova_agent::{Agent, Placement, SupervisorStatus};
use nova_proto::ids::WorkloadKey;
use tokio::sync::watch;

/// The runner of guests and supervisors. Each `id` is a pod UID.
pub(super) trait NodeAgent: Send + Sync {
    /// Boots a new pod, or updates an existing one without changing its state.
    fn place(&self, placement: Placement);

    /// Begins the next boot of a pod.
    fn restart(&self, id: &str, wait_for_attach: bool) -> PodResult;

    /// Begins to stop a pod with its stop signal.
    fn drain(&self, id: &str) -> PodResult;

    /// Begins to stop a pod without a grace period.
    fn kill(&self, id: &str) -> PodResult;

    /// Kills and forgets a pod, if it exists.
    fn remove(&self, id: &str);

    /// Subscribes to the status of a pod. The channel closes once the pod is gone.
    fn watch(&self, id: &str) -> Option<watch::Receiver<PodStatus>>;

    /// Lists all pods, including those adopted from an earlier daemon.
    fn pod_statuses(&self) -> Vec<PodStatus>;

    /// Returns whether the agent was started with the tools for microVMs.
    fn has_microvms(&self) -> bool;

    /// Creates a volume as a directory, unless it exists.
    fn share_volume(&self, name: &str) -> Result<(), GuestError>;

    /// Prepares a guest that serves the files of an inactive pod.
    fn file_guest(&self, placement: Placement) -> FileGuest<'_>;

    /// Lists the processes of the supervisors.
    fn supervisors(&self) -> Vec<SupervisorStatus>;

    /// Returns the supervisors' reports on the current boot of a pod.
    fn endpoint_statuses(&self, pod: &PodStatus) -> Vec<SlotEndpointStatus>;

    /// Has a supervisor read its files, and waits until it uses the bundle `serial`.
    fn activate_bundle(&self, dedicated: Option<WorkloadKey>, serial: u64)
    -> BoxFuture<'_, Result<(), BundleRejected>>;

    /// Begins to stop all pods and supervisors, after which the daemon exits.
    fn shut_down_gracefully(&self);

    /// Returns whether that has begun.
    fn is_shutting_down(&self) -> bool;
}

impl NodeAgent for Agent {
    fn place(&self, placement: Placement) {
        self.pods().place(placement);
    }

    fn restart(&self, id: &str, wait_for_attach: bool) -> PodResult {
        self.pods().restart(id, wait_for_attach)
    }

    fn drain(&self, id: &str) -> PodResult {
        self.pods().drain(id)
    }

    fn kill(&self, id: &str) -> PodResult {
        self.pods().kill(id)
    }

    fn remove(&self, id: &str) {
        self.pods().remove(id);
    }

    fn watch(&self, id: &str) -> Option<watch::Receiver<PodStatus>> {
        self.pods().watch(id)
    }

    fn pod_statuses(&self) -> Vec<PodStatus> {
        self.pods().status()
    }

    fn has_microvms(&self) -> bool {
        self.node().guests.has_microvms()
    }

    fn share_volume(&self, name: &str) -> Result<(), GuestError> {
        let Some(images) = &self.node().images else { return Ok(()) };
        images.share_volume(name).map(drop)
    }

    fn file_guest(&self, placement: Placement) -> FileGuest<'_> {
        FileGuest::new(self.node(), placement)
    }

    fn supervisors(&self) -> Vec<SupervisorStatus> {
        self.node().supervisors.status()
    }

    fn endpoint_statuses(&self, pod: &PodStatus) -> Vec<SlotEndpointStatus> {
        self.node().table.statuses(&pod.pod_uid, pod.generation)
    }

    fn activate_bundle(
        &self,
        dedicated: Option<WorkloadKey>,
        serial: u64,
    ) -> BoxFuture<'_, Result<(), BundleRejected>> {
        Box::pin(async move { self.node().table.activate_bundle(dedicated.as_ref(), serial).await })
    }

    fn shut_down_gracefully(&self) {
        Agent::shut_down_gracefully(self);
    }

    fn is_shutting_down(&self) -> bool {
        Agent::is_shutting_down(self)
    }
}
