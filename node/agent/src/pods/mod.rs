//! The pods of the node: which there are, what each should be doing, and what it does.

mod actor;
mod endpoint;
mod status;
mod take_over;
mod wanted;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nova_model::Backend;
use nova_proto::ids::WorkloadId;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::children::ChildRegistry;
use crate::dedicated::DedicatedInstance;
use crate::delivery::SocketDelivery;
use crate::guest::config::LinkPorts;
use crate::guest::{GuestRuntime, PodDirs};
use crate::history::History;
use crate::net::flows::FlowManager;
use crate::net::ipam::Ipam;
use crate::net::routes::Routes;
use crate::placement::Placement;
use crate::supervisors::Supervisors;
use crate::syscalls::SyscallIntegration;
use crate::table::EndpointTable;
use actor::PodActor;
pub use status::{Phase, PodStatus};
use take_over::AdoptedGuest;
pub(crate) use take_over::adoptable_addresses;
pub(crate) use wanted::DesiredState;
use wanted::{SandboxAssignment, Goal};

/// Everything that the pods share.
#[derive(Debug)]
pub struct Node {
    /// What supervisors are told.
    pub table: Arc<EndpointTable>,
    /// How guests are started.
    pub guests: GuestRuntime,
    /// Who adds routes.
    pub routes: Routes,
    /// The switch, if workloads are behind one.
    pub flows: Option<Arc<FlowManager>>,
    /// Addresses.
    pub ipam: Ipam,
    /// What happened.
    pub history: History,
    /// Ports of the guest channel.
    pub ports: LinkPorts,
    /// Who decides the apps' syscalls, if anybody does.
    pub syscalls: Option<SyscallIntegration>,
    /// Which sockets of containers supervisors are told.
    pub delivery: SocketDelivery,
    /// `<guest root>`.
    pub guest_root: PathBuf,
    /// `<run dir>`.
    pub run_dir: PathBuf,
    /// Group of the pods' shared folders.
    pub gid: Option<u32>,
    /// Supervisors of one workload each that somebody else starts.
    pub dedicated: Vec<DedicatedInstance>,
    /// Supervisors that we start.
    pub supervisors: Supervisors,
    /// What outlives us, and whom VMMs run as.
    pub children: ChildRegistry,
    /// Guests that go on after an agent before us, until their pods are placed.
    pub(crate) adopted: Mutex<BTreeMap<String, AdoptedGuest>>,
    /// Added to a pod's drain time before the agent stops waiting.
    pub drain_margin: Duration,
    /// Highest generation of each pod so far.
    pub generations: Mutex<BTreeMap<String, u64>>,
}

impl Node {
    fn dirs(&self, placement: &Placement) -> PodDirs {
        let pod_uid = placement.pod_uid();
        // Whoever can open a guest's socket can speak to its relay: of a dedicated pod that is its own supervisor alone.
        let gid = match placement.dedicated_workload() {
            Some(workload) => match self.dedicated.iter().find(|instance| instance.workload == *workload) {
                Some(instance) => Some(instance.gid),
                None => self.supervisors.dedicated_for(workload).map(|(supervisor, _)| supervisor.gid),
            },
            None => self.gid,
        };
        PodDirs { shared: self.guest_root.join(pod_uid), private: self.run_dir.join("pods").join(pod_uid), gid }
    }

    /// The supervisor of its own that the pod gets from us.
    fn managed_workload<'a>(&self, placement: &'a Placement) -> Option<&'a WorkloadId> {
        placement.dedicated_workload().filter(|workload| self.dedicated.iter().all(|instance| instance.workload != **workload))
    }

    /// Sees to it that the pod's supervisor runs, if we start it.
    async fn ensure_supervisor(&self, placement: &Placement) -> Result<(), String> {
        self.supervisors.assign(placement.pod_uid(), self.managed_workload(placement)).await
    }

    /// The ports between the pod's guest and its supervisor.
    fn link_ports(&self, placement: &Placement) -> LinkPorts {
        match self.managed_workload(placement).and_then(|workload| self.supervisors.dedicated_for(workload)) {
            Some((_, ports)) => LinkPorts { host: vec![ports.host], guest: ports.guest, syscalls: self.ports.syscalls },
            None => self.ports.clone(),
        }
    }

    /// Whether a dedicated workload gets a supervisor here, from us or from somebody else.
    pub(crate) fn has_supervisor_for(&self, workload: &WorkloadId) -> bool {
        self.supervisors.manages_dedicated() || self.dedicated.iter().any(|instance| instance.workload == *workload)
    }

    /// Where supervisors find the guest of a pod, and what they know it by.
    fn backend(&self, placement: &Placement) -> Backend {
        let pod_uid = placement.pod_uid();
        match self.children.cids.get(pod_uid) {
            Some(cid) => Backend::Vsock { cid },
            None => Backend::Hybrid {
                file: placement.socket_file.clone(),
                vmm_uid: Some(self.children.users.peer_uid(pod_uid)),
                half_close: placement.half_close,
            },
        }
    }

    fn adopted(&self) -> MutexGuard<'_, BTreeMap<String, AdoptedGuest>> {
        self.adopted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The pod had this generation under an agent before us.
    fn restore_generation(&self, pod_uid: &str, last: u64) {
        self.generations.lock().unwrap_or_else(PoisonError::into_inner).insert(pod_uid.to_owned(), last);
    }

    /// The last generation of a pod, also under agents before us; 0: it has never started.
    fn last_generation(&self, pod_uid: &str) -> u64 {
        self.generations.lock().unwrap_or_else(PoisonError::into_inner).get(pod_uid).copied().unwrap_or(0)
    }

    /// A generation above all former ones of the pod, and at least `least`.
    fn next_generation(&self, pod_uid: &str, min: u64) -> u64 {
        let mut generations = self.generations.lock().unwrap_or_else(PoisonError::into_inner);
        let next = generations.get(pod_uid).map_or(min, |last| min.max(last + 1));
        generations.insert(pod_uid.to_owned(), next);
        next
    }
}

/// The pods.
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

/// An operator names a pod that is not placed here.
#[derive(Debug, thiserror::Error)]
#[error("no pod {0} on this node; `nova-agent status` lists them")]
pub struct UnknownPodError(String);

impl Pods {
    /// No pods yet.
    #[must_use]
    pub fn new(node: Arc<Node>) -> Self {
        Self { node, handles: BTreeMap::new() }
    }

    /// Goes on with the pods that an agent before us has left, until they are placed anew.
    pub(crate) fn resume(&mut self, persisted: Vec<DesiredState>) {
        persisted.into_iter().for_each(|desired| self.start(desired));
    }

    /// Makes `placements` the pods of this node: new ones start, missing ones drain and go, changed ones change.
    pub fn reconcile(&mut self, placements: Vec<Placement>) {
        self.handles.retain(|_, handle| !handle.task.is_finished());
        let placed: BTreeSet<&str> = placements.iter().map(Placement::pod_uid).collect();
        for (uid, handle) in &self.handles {
            if !placed.contains(uid.as_str()) {
                self.set_desired(handle, |desired| desired.goal = Goal::Removed);
            }
        }
        for placement in placements {
            match self.handles.get(placement.pod_uid()) {
                Some(handle) => self.set_desired(handle, |desired| {
                    // What the operator stopped stays stopped until its placement changes.
                    if desired.placement != placement || desired.goal == Goal::Removed {
                        desired.goal = Goal::AsPlaced;
                    }
                    desired.placement = placement;
                }),
                None => {
                    let desired = DesiredState::new(placement);
                    self.node.persist_desired(&desired);
                    self.start(desired);
                }
            }
        }
    }

    /// What is placed here now.
    pub(crate) fn placements(&self) -> Vec<Placement> {
        let desired = self.handles.values().map(|handle| handle.desired.borrow());
        desired.filter(|desired| desired.goal != Goal::Removed).map(|desired| desired.placement.clone()).collect()
    }

    fn start(&mut self, desired: DesiredState) {
        let pod_uid = desired.placement.pod_uid().to_owned();
        self.handles.insert(pod_uid, PodHandle::start(&self.node, desired));
    }

    /// Gives an order that holds for the next agent too.
    fn set_desired(&self, handle: &PodHandle, change: impl FnOnce(&mut DesiredState)) {
        if handle.update(change) {
            self.node.persist_desired(&handle.desired.borrow());
        }
    }

    /// Drains a pod and stops its guest; it stays so until its placement changes or somebody restarts it.
    ///
    /// # Errors
    /// When there is no such pod.
    pub fn drain(&self, pod_uid: &str) -> Result<watch::Receiver<PodStatus>, UnknownPodError> {
        let handle = self.handle(pod_uid)?;
        self.set_desired(handle, |desired| desired.goal = Goal::Stopped);
        Ok(handle.status.clone())
    }

    /// Drains a pod and starts its guest anew, one generation higher.
    ///
    /// # Errors
    /// When there is no such pod.
    pub fn restart(&self, pod_uid: &str) -> Result<watch::Receiver<PodStatus>, UnknownPodError> {
        let handle = self.handle(pod_uid)?;
        self.set_desired(handle, |desired| {
            desired.goal = Goal::AsPlaced;
            desired.restarts += 1;
        });
        Ok(handle.status.clone())
    }

    /// Starts a pod in a sandbox that somebody else has started for it, and lets it leave the one that it is in.
    ///
    /// # Errors
    /// When there is no such pod.
    pub fn enter_sandbox(&self, pod_uid: &str, sandbox: String) -> Result<watch::Receiver<PodStatus>, UnknownPodError> {
        let handle = self.handle(pod_uid)?;
        self.set_desired(handle, |desired| {
            desired.goal = Goal::AsPlaced;
            desired.restarts += 1;
            desired.sandbox = Some(SandboxAssignment { sandbox, sequence: desired.restarts });
        });
        Ok(handle.status.clone())
    }

    /// Ends all pods: drained when `gently`, else at once. Returns their tasks. They are still placed for the next agent.
    pub fn stop_all(&mut self, graceful: bool) -> Vec<JoinHandle<()>> {
        for handle in self.handles.values() {
            handle.update(|desired| desired.goal = if graceful { Goal::Removed } else { Goal::Killed });
        }
        if graceful {
            return Vec::new();
        }
        std::mem::take(&mut self.handles).into_values().map(|handle| handle.task).collect()
    }

    /// Whether no pod is left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.handles.values().all(|handle| handle.task.is_finished())
    }

    /// What all pods do.
    #[must_use]
    pub fn status(&self) -> Vec<PodStatus> {
        let live = self.handles.values().filter(|handle| !handle.task.is_finished());
        live.map(|handle| handle.status.borrow().clone()).collect()
    }

    fn handle(&self, pod_uid: &str) -> Result<&PodHandle, UnknownPodError> {
        let handle = self.handles.get(pod_uid).filter(|handle| !handle.task.is_finished());
        handle.ok_or_else(|| UnknownPodError(pod_uid.to_owned()))
    }
}

impl PodHandle {
    fn start(node: &Arc<Node>, desired: DesiredState) -> Self {
        let placement = &desired.placement;
        let dirs = node.dirs(placement);
        // What was drained has run; what starts has not yet.
        let is_drained = desired.goal == Goal::Stopped;
        let (status, status_rx) = watch::channel(PodStatus {
            pod_uid: placement.pod_uid().to_owned(),
            workload: placement.endpoint.workload.id.to_string(),
            tenant: placement.endpoint.workload.tenant.to_string(),
            workload_ip: placement.endpoint.ip.to_string(),
            generation: if is_drained { node.last_generation(placement.pod_uid()) } else { 0 },
            phase: Phase::Stopped,
            reason: String::new(),
            failure: None,
            socket: node.delivery.resolve(placement),
            pids: Vec::new(),
            shared_folder: dirs.shared.clone(),
            own_folder: dirs.private.clone(),
        });
        let (desired, desired_rx) = watch::channel(desired);
        let task = tokio::spawn(PodActor::new(Arc::clone(node), desired_rx, status, dirs).run());
        Self { desired, status: status_rx, task }
    }

    /// Changes what is wanted, and says whether that is new.
    fn update(&self, change: impl FnOnce(&mut DesiredState)) -> bool {
        self.desired.send_if_modified(|desired| {
            let before = desired.clone();
            change(desired);
            *desired != before
        })
    }
}
