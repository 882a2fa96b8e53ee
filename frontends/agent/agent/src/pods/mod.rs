//! Pod management: the set of pods on the node, with the desired and observed state of each.

mod actor;
mod adopt;
mod delivery;
mod desired;
mod endpoint;
mod failure;
mod files;
mod generations;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nova_launcher::Role;
use nova_model::Backend;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::children::ChildRegistry;
use crate::console::ContainerStatus;
use crate::control::table::EndpointTable;
use crate::guest::config::LinkPorts;
use crate::guest::{Accel, GuestDrivers, ImageHost, Outcome, PodDirs, relay_uid};
use crate::history::History;
use crate::lock;
use crate::net::flows::FlowManager;
use crate::net::ipam::Ipam;
use crate::net::routes::Routes;
use crate::placement::Placement;
use crate::supervisors::{StartError, Supervisors};
use crate::syscalls::SyscallIntegration;
use actor::PodActor;
use adopt::AdoptedGuest;
pub(crate) use adopt::adoptable_addresses;
pub use delivery::{SocketDelivery, SocketStatus};
pub(crate) use desired::DesiredState;
pub use desired::stored_spec;
use desired::{Goal, SandboxAssignment};
pub use failure::FailureReason;
pub use files::{FileGuest, FileGuestError};
use generations::Generations;

/// A pod's lifecycle phase.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum Phase {
    /// Not running, as desired.
    #[default]
    Stopped,
    /// Waiting for its IP address.
    WaitingForIp,
    /// The guest is booting.
    Starting,
    /// Published as `PENDING`. Waiting for `HEALTHY`, unless the placement itself is pending.
    Pending,
    /// Published as `READY`. Waiting for `SERVING`.
    Ready,
    /// A supervisor has confirmed that it serves the pod.
    Running,
    /// Published as `DRAINING`.
    Draining,
    /// The app has ended by itself. `exit_code` tells how.
    Exited,
    /// The app has ended, and its restart policy starts it again after a delay.
    Restarting,
    /// Failed to start, or the guest ended before its app did.
    Failed,
}

/// The observed state of a pod.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct PodStatus {
    pub pod_uid: String,
    pub workload: String,
    pub tenant: String,
    pub workload_ip: String,
    /// Current generation, or 0 before the first start.
    pub generation: u64,
    pub phase: Phase,
    /// Human-readable explanation of the phase. May be empty.
    pub reason: String,
    /// The app's exit code, or 128 plus a signal number, from its end until the next boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<u8>,
    /// Number of restarts by the restart policy since the pod was placed or restarted by hand.
    #[serde(default)]
    pub restart_count: u32,
    /// The kind of failure, in phase `Failed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<FailureReason>,
    /// Outcome of the host socket request, if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<SocketStatus>,
    /// ID of the placement's sandbox that `phase` refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sandbox: Option<String>,
    /// The accelerator of the pod's microVM, while it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accel: Option<Accel>,
    /// Name and PID of each of the pod's processes.
    pub pids: Vec<(String, u32)>,
    /// Directory shared with the supervisor.
    pub shared_dir: PathBuf,
    /// Private directory that holds the pod's logs.
    pub private_dir: PathBuf,
}

/// Node-wide state shared by all pod actors.
#[derive(Debug)]
pub struct Node {
    /// The endpoint table published to supervisors.
    pub table: Arc<EndpointTable>,
    pub guests: GuestDrivers,
    /// Support for OCI images, if the node has a state directory.
    pub images: Option<ImageHost>,
    pub routes: Routes,
    /// OVS flows, if workloads are behind a switch.
    pub flows: Option<Arc<FlowManager>>,
    pub ipam: Ipam,
    pub history: History,
    /// Default ports of the guest link.
    pub ports: LinkPorts,
    /// Syscall supervisor integration, if enabled.
    pub syscalls: Option<SyscallIntegration>,
    /// Decides which container sockets are announced to supervisors.
    pub delivery: SocketDelivery,
    /// Parent of the pod directories that are shared with supervisors.
    pub guest_root: PathBuf,
    /// The agent's private run directory.
    pub run_dir: PathBuf,
    /// Group of the pods' shared directories.
    pub gid: Option<u32>,
    /// Supervisors managed by the agent.
    pub supervisors: Supervisors,
    pub children: ChildRegistry,
    /// Guests adopted from a previous agent process, held until their pod actors start.
    pub(crate) adopted: Mutex<BTreeMap<String, AdoptedGuest>>,
    /// Extra time to wait beyond a pod's drain timeout.
    pub drain_margin: Duration,
    pub(crate) generations: Mutex<Generations>,
}

impl Node {
    fn container_status(&self, placement: &Placement) -> Option<ContainerStatus> {
        match &self.images {
            Some(images) if placement.guest.image.is_some() => {
                let dir = images.container_dir(placement.pod_uid());
                Some(ContainerStatus::read_or_explain(&dir))
            }
            _ => None,
        }
    }

    /// Determines how the pod's last boot ended. `cause` applies if the guest has not reported that.
    fn outcome(&self, placement: &Placement, cause: &str) -> Outcome {
        let console = self.guests.kind_of(placement).console_log(&self.dirs(placement));
        Outcome::read(self.container_status(placement).as_ref(), &console, cause)
    }

    fn dirs(&self, placement: &Placement) -> PodDirs {
        let pod_uid = placement.pod_uid();

        // Access to a guest's socket is access to its relay, so a dedicated pod's directory is restricted to its own
        // supervisor's group.
        let gid = match placement.dedicated_workload() {
            Some(workload) => self.supervisors.dedicated_for(&workload).map(|(supervisor, _)| supervisor.gid),
            None => self.gid,
        };

        let shared = self.guest_root_of(placement).join(pod_uid);
        let alias = Some(self.guest_root.join(pod_uid)).filter(|alias| *alias != shared);
        PodDirs { shared, private: self.run_dir.join("pods").join(pod_uid), gid, alias }
    }

    /// Returns the guest root of the pod's supervisor.
    fn guest_root_of(&self, placement: &Placement) -> PathBuf {
        let dedicated = placement.dedicated_workload().and_then(|workload| self.supervisors.guest_root_of(&workload));
        dedicated.unwrap_or_else(|| self.guest_root.clone())
    }

    /// Returns the user of the pod's VMM, muxer and monitor, or `None` if it is the agent's.
    fn vmm_user(&self, placement: &Placement) -> Option<u32> {
        let is_jailed = self.guests.kind_of(placement).is_jailed();
        let default = if is_jailed { Role::Vmm.default_user() } else { None };
        self.children.users.get(placement.pod_uid()).or(default)
    }

    /// Ensures that the pod's supervisor is running, if the agent manages it.
    async fn ensure_supervisor(&self, placement: &Placement) -> Result<(), StartError> {
        self.supervisors.assign(placement.pod_uid(), placement.dedicated_workload().as_ref()).await
    }

    /// Returns the link ports between the pod's guest and its supervisor.
    fn link_ports(&self, placement: &Placement) -> LinkPorts {
        match placement.dedicated_workload().and_then(|workload| self.supervisors.dedicated_for(&workload)) {
            Some((_, ports)) => LinkPorts { host: vec![ports.host], guest: ports.guest, syscalls: self.ports.syscalls },
            None => self.ports.clone(),
        }
    }

    /// Returns the backend through which supervisors reach and identify the pod's guest.
    fn backend(&self, placement: &Placement) -> Backend {
        let pod_uid = placement.pod_uid();
        match self.children.cids.get(pod_uid) {
            Some(cid) => Backend::Vsock { cid },
            None if self.guests.kind_of(placement).has_direct_link() => Backend::Direct { relay_uid: relay_uid() },
            None => Backend::Hybrid {
                file: placement.socket_file.clone(),
                vmm_uid: Some(self.vmm_user(placement).unwrap_or_else(|| nix::unistd::geteuid().as_raw())),
                half_close: placement.half_close,
            },
        }
    }

    /// Restores the pod's last generation from a previous agent process.
    fn restore_generation(&self, pod_uid: &str, last: u64) {
        lock(&self.generations).set(pod_uid, last);
    }

    /// Returns the pod's last generation across agent restarts, or 0 if it has never started.
    fn last_generation(&self, pod_uid: &str) -> u64 {
        lock(&self.generations).get(pod_uid).unwrap_or(0)
    }

    /// Allocates a generation that is at least `min` and greater than all of the pod's earlier ones.
    fn next_generation(&self, pod_uid: &str, min: u64) -> u64 {
        let mut generations = lock(&self.generations);
        let next = generations.get(pod_uid).map_or(min, |last| min.max(last + 1));
        generations.set(pod_uid, next);
        next
    }
}

/// The node's pods, each driven by its own actor task.
#[derive(Debug)]
pub struct Pods {
    node: Arc<Node>,
    handles: BTreeMap<String, PodHandle>,
}

#[derive(Debug)]
struct PodHandle {
    desired: watch::Sender<DesiredState>,
    status: watch::Receiver<PodStatus>,
    task: JoinHandle<()>,
}

/// A receiver for the status of the pod that an admin request changed.
pub type PodResult = Result<watch::Receiver<PodStatus>, UnknownPodError>;

/// An admin request named a pod that is not on this node.
#[derive(Debug, thiserror::Error)]
#[error("no pod {0} on this node")]
pub struct UnknownPodError(String);

impl Pods {
    pub fn new(node: Arc<Node>) -> Self {
        Self { node, handles: BTreeMap::new() }
    }

    /// Starts actors for the pods persisted by a previous agent process.
    pub(crate) fn resume(&mut self, persisted: Vec<DesiredState>) {
        for desired in persisted {
            self.start(desired);
        }
    }

    /// Reconciles the node's pods with `placements`: starts new pods, updates changed ones and drains missing ones.
    pub fn reconcile(&mut self, placements: Vec<Placement>) {
        self.handles.retain(|_, handle| !handle.task.is_finished());
        let placed: BTreeSet<&str> = placements.iter().map(Placement::pod_uid).collect();
        for (uid, handle) in &self.handles {
            if !placed.contains(uid.as_str()) {
                self.set_desired(handle, |desired| desired.goal = Goal::Removed);
            }
        }

        for placement in placements {
            self.place(placement);
        }
    }

    /// Starts or updates one pod, and leaves the others as they are.
    pub fn place(&mut self, placement: Placement) {
        match self.live_handle(placement.pod_uid()) {
            Some(handle) => self.set_desired(handle, |desired| desired.set_placement(placement)),
            None => {
                let desired = DesiredState::new(placement);
                self.node.persist_desired(&desired);
                self.start(desired);
            }
        }
    }

    /// Removes one pod, if it exists, without a grace period. Its [status channel](Self::watch) closes once it is gone.
    pub fn remove(&mut self, pod_uid: &str) {
        self.handles.retain(|_, handle| !handle.task.is_finished());
        let _is_gone = self.change(pod_uid, |desired| {
            desired.goal = Goal::Removed;
            desired.is_forced = true;
        });
    }

    /// Like [`Self::drain`], without a grace period.
    pub fn kill(&self, pod_uid: &str) -> PodResult {
        self.change(pod_uid, |desired| {
            if desired.goal == Goal::AsPlaced {
                desired.goal = Goal::Stopped;
            }
            desired.is_forced = true;
        })
    }

    /// Subscribes to the status of one pod.
    pub fn watch(&self, pod_uid: &str) -> Option<watch::Receiver<PodStatus>> {
        Some(self.live_handle(pod_uid)?.status.clone())
    }

    fn live_handle(&self, pod_uid: &str) -> Option<&PodHandle> {
        self.handles.get(pod_uid).filter(|handle| !handle.task.is_finished())
    }

    /// Returns the current placements.
    pub fn placements(&self) -> Vec<Placement> {
        let desired = self.handles.values().map(|handle| handle.desired.borrow());
        desired.filter(|desired| desired.goal != Goal::Removed).map(|desired| desired.placement.clone()).collect()
    }

    fn start(&mut self, desired: DesiredState) {
        let pod_uid = desired.placement.pod_uid().to_owned();
        tracing::debug!(pod = pod_uid, ip = %desired.placement.endpoint.ip, goal = ?desired.goal, "added pod");
        self.handles.insert(pod_uid, PodHandle::start(&self.node, desired));
    }

    /// Updates a pod's desired state and persists it across agent restarts.
    fn set_desired(&self, handle: &PodHandle, change: impl FnOnce(&mut DesiredState)) {
        if handle.update(change) {
            self.node.persist_desired(&handle.desired.borrow());
        }
    }

    /// Drains a pod and stops its guest. It stays stopped until it is restarted or its placement changes.
    pub fn drain(&self, pod_uid: &str) -> PodResult {
        self.change(pod_uid, |desired| desired.goal = Goal::Stopped)
    }

    /// Drains a pod and restarts its guest with the next generation.
    ///
    /// With `wait_for_attach`, its container starts only once a client has attached.
    pub fn restart(&self, pod_uid: &str, wait_for_attach: bool) -> PodResult {
        self.change(pod_uid, |desired| {
            desired.goal = Goal::AsPlaced;
            desired.restarts += 1;
            desired.wait_for_attach = wait_for_attach;
        })
    }

    /// Starts a pod in an externally created sandbox, leaving its current sandbox if it has one.
    pub(crate) fn enter_sandbox(&self, pod_uid: &str, sandbox: String) -> PodResult {
        self.change(pod_uid, |desired| {
            desired.goal = Goal::AsPlaced;
            desired.restarts += 1;
            desired.sandbox = Some(SandboxAssignment { sandbox, sequence: desired.restarts });
        })
    }

    /// Stops all pods. Their placements stay persisted for the next agent process.
    ///
    /// If `graceful`, the pods drain in the background and the result is empty. Otherwise they are killed and their
    /// tasks are returned.
    pub(crate) fn stop_all(&mut self, graceful: bool) -> Vec<JoinHandle<()>> {
        let goal = if graceful { Goal::Removed } else { Goal::Killed };
        for handle in self.handles.values() {
            handle.update(|desired| desired.goal = goal);
        }

        if graceful {
            return Vec::new();
        }
        std::mem::take(&mut self.handles).into_values().map(|handle| handle.task).collect()
    }

    /// Returns whether all pod actors have finished.
    pub fn is_empty(&self) -> bool {
        self.handles.values().all(|handle| handle.task.is_finished())
    }

    /// Returns the status of every pod.
    pub fn status(&self) -> Vec<PodStatus> {
        let live = self.handles.values().filter(|handle| !handle.task.is_finished());
        live.map(|handle| handle.status.borrow().clone()).collect()
    }

    /// Returns the status of one pod, or `None` once it has been removed.
    pub fn status_of(&self, pod_uid: &str) -> Option<PodStatus> {
        Some(self.live_handle(pod_uid)?.status.borrow().clone())
    }

    fn change(&self, pod_uid: &str, change: impl FnOnce(&mut DesiredState)) -> PodResult {
        let handle = self.live_handle(pod_uid).ok_or_else(|| UnknownPodError(pod_uid.to_owned()))?;
        self.set_desired(handle, change);
        Ok(handle.status.clone())
    }
}

impl PodHandle {
    fn start(node: &Arc<Node>, desired: DesiredState) -> Self {
        let placement = &desired.placement;
        let dirs = node.dirs(placement);

        // A drained pod has run before and so has a generation. A starting pod does not yet.
        let is_drained = desired.goal == Goal::Stopped;
        let (status, status_rx) = watch::channel(PodStatus {
            pod_uid: placement.pod_uid().to_owned(),
            workload: placement.endpoint.workload.id.to_string(),
            tenant: placement.endpoint.workload.tenant.to_string(),
            workload_ip: placement.endpoint.ip.to_string(),
            generation: if is_drained { node.last_generation(placement.pod_uid()) } else { 0 },
            phase: if desired.is_up() { Phase::Starting } else { Phase::Stopped },
            socket: node.delivery.resolve(placement),
            shared_dir: dirs.shared.clone(),
            private_dir: dirs.private.clone(),
            ..PodStatus::default()
        });

        let (desired, desired_rx) = watch::channel(desired);
        let task = tokio::spawn(PodActor::new(Arc::clone(node), desired_rx, status, dirs).run());
        Self { desired, status: status_rx, task }
    }

    /// Updates the desired state and returns whether it changed.
    fn update(&self, change: impl FnOnce(&mut DesiredState)) -> bool {
        self.desired.send_if_modified(|desired| {
            let before = desired.clone();
            change(desired);
            desired.is_forced &= desired.goal != Goal::AsPlaced;

            let is_changed = *desired != before;
            if is_changed {
                desired.log_change(&before);
            }
            is_changed
        })
    }
}
