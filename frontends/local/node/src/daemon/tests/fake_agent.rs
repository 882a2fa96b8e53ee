//! An agent whose pods boot at once, and run until a test or the daemon ends them.

use std::collections::BTreeMap;
use std::sync::Mutex;

use futures_util::future::BoxFuture;
use nova_agent::console::ContainerStatus;
use nova_agent::control::table::{BundleRejected, SlotEndpointStatus};
use nova_agent::guest::GuestError;
use nova_agent::pods::{FileGuest, Phase, PodResult, PodStatus};
use nova_agent::{Placement, SupervisorStatus};
use nova_local::home::{Home, create_private_dir, write_private};
use nova_proto::ids::WorkloadKey;
use tokio::sync::watch;

use crate::daemon::agent::NodeAgent;

pub(super) const EXIT_KILLED: u8 = 137;
pub(super) const EXIT_TERMINATED: u8 = 143;

/// Like real guests, its pods outlive a daemon.
pub(super) struct FakeAgent {
    home: Home,
    pods: Mutex<BTreeMap<String, watch::Sender<PodStatus>>>,
}

impl FakeAgent {
    pub(super) fn new(home: &Home) -> Self {
        Self { home: home.clone(), pods: Mutex::default() }
    }

    /// Ends an app as if by itself.
    pub(super) fn exit(&self, id: &str, code: u8) {
        self.end(id, Phase::Exited, code);
    }

    fn boot(&self, id: &str) {
        self.write_status(id, None);
        self.pod(id).send_modify(|status| {
            status.generation += 1;
            status.phase = Phase::Running;
            status.exit_code = None;
        });
    }

    fn end(&self, id: &str, phase: Phase, code: u8) {
        self.write_status(id, Some(code));
        self.pod(id).send_modify(|status| {
            status.phase = phase;
            status.exit_code = Some(code);
        });
    }

    /// Writes the file of the container's monitor.
    fn write_status(&self, id: &str, exit_code: Option<u8>) {
        let status = ContainerStatus { started_at: Some(1), exit_code, ..ContainerStatus::default() };
        let dir = self.home.container_dir(id);

        create_private_dir(&dir).unwrap();
        write_private(&dir.join("status.json"), &serde_json::to_vec(&status).unwrap()).unwrap();
    }

    fn pod(&self, id: &str) -> watch::Sender<PodStatus> {
        self.pods.lock().unwrap()[id].clone()
    }
}

impl NodeAgent for FakeAgent {
    fn place(&self, placement: Placement) {
        let id = placement.pod_uid();
        if self.watch(id).is_none() {
            let status = PodStatus { pod_uid: id.to_owned(), ..PodStatus::default() };
            self.pods.lock().unwrap().insert(id.to_owned(), watch::Sender::new(status));
            self.boot(id);
        }
    }

    fn restart(&self, id: &str, _wait_for_attach: bool) -> PodResult {
        self.boot(id);
        Ok(self.pod(id).subscribe())
    }

    fn drain(&self, id: &str) -> PodResult {
        self.end(id, Phase::Stopped, EXIT_TERMINATED);
        Ok(self.pod(id).subscribe())
    }

    fn kill(&self, id: &str) -> PodResult {
        self.end(id, Phase::Stopped, EXIT_KILLED);
        Ok(self.pod(id).subscribe())
    }

    fn remove(&self, id: &str) {
        if let Some(pod) = self.pods.lock().unwrap().remove(id) {
            pod.send_modify(|status| status.phase = Phase::Stopped);
        }
    }

    fn watch(&self, id: &str) -> Option<watch::Receiver<PodStatus>> {
        self.pods.lock().unwrap().get(id).map(watch::Sender::subscribe)
    }

    fn pod_statuses(&self) -> Vec<PodStatus> {
        self.pods.lock().unwrap().values().map(|pod| pod.borrow().clone()).collect()
    }

    fn has_microvms(&self) -> bool {
        false
    }

    fn share_volume(&self, _name: &str) -> Result<(), GuestError> {
        Ok(())
    }

    fn file_guest(&self, _placement: Placement) -> FileGuest<'_> {
        unreachable!("a file session needs a real guest")
    }

    fn supervisors(&self) -> Vec<SupervisorStatus> {
        Vec::new()
    }

    fn endpoint_statuses(&self, _pod: &PodStatus) -> Vec<SlotEndpointStatus> {
        Vec::new()
    }

    fn activate_bundle(
        &self,
        _dedicated: Option<WorkloadKey>,
        _serial: u64,
    ) -> BoxFuture<'_, Result<(), BundleRejected>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn shut_down_gracefully(&self) {}

    fn is_shutting_down(&self) -> bool {
        false
    }
}
