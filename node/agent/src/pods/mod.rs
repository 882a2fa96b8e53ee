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

use crate::children::Children;
use crate::dedicated::Instance;
use crate::delivery::Delivery;
use crate::guest::config::LinkPorts;
use crate::guest::{Guests, PodFolders};
use crate::history::History;
use crate::net::flows::Flows;
use crate::net::ipam::Ipam;
use crate::net::routes::Routes;
use crate::placement::Placement;
use crate::supervisors::Supervisors;
use crate::syscalls::Syscalls;
use crate::table::Table;
use actor::Actor;
pub use status::{Phase, PodStatus};
use take_over::Adopted;
pub(crate) use take_over::addresses;
pub(crate) use wanted::Wanted;
use wanted::{Entry, Goal};

/// Everything that the pods share.
#[derive(Debug)]
pub struct Node {
    /// What supervisors are told.
    pub table: Arc<Table>,
    /// How guests are started.
    pub guests: Guests,
    /// Who adds routes.
    pub routes: Routes,
    /// The switch, if workloads are behind one.
    pub flows: Option<Arc<Flows>>,
    /// Addresses.
    pub ipam: Ipam,
    /// What happened.
    pub history: History,
    /// Ports of the guest channel.
    pub ports: LinkPorts,
    /// Who decides the apps' syscalls, if anybody does.
    pub syscalls: Option<Syscalls>,
    /// Which sockets of containers supervisors are told.
    pub delivery: Delivery,
    /// `<guest root>`.
    pub guest_root: PathBuf,
    /// `<run dir>`.
    pub run_dir: PathBuf,
    /// Group of the pods' shared folders.
    pub gid: Option<u32>,
    /// Supervisors of one workload each that somebody else starts.
    pub dedicated: Vec<Instance>,
    /// Supervisors that we start.
    pub supervisors: Supervisors,
    /// What outlives us, and whom VMMs run as.
    pub children: Children,
    /// Guests that go on after an agent before us, until their pods are placed.
    pub(crate) adopted: Mutex<BTreeMap<String, Adopted>>,
    /// Added to a pod's drain time before the agent stops waiting.
    pub drain_margin: Duration,
    /// Highest generation of each pod so far.
    pub generations: Mutex<BTreeMap<String, u64>>,
}

impl Node {
    fn folders(&self, placement: &Placement) -> PodFolders {
        let pod_uid = placement.pod_uid();
        // Whoever can open a guest's socket can speak to its relay: of a dedicated pod that is its own supervisor alone.
        let gid = match placement.own_supervisor() {
            Some(workload) => match self.dedicated.iter().find(|own| own.workload == *workload) {
                Some(own) => Some(own.gid),
                None => self.supervisors.of(workload).map(|(own, _)| own.gid),
            },
            None => self.gid,
        };
        PodFolders { shared: self.guest_root.join(pod_uid), own: self.run_dir.join("pods").join(pod_uid), gid }
    }

    /// The supervisor of its own that the pod gets from us.
    fn own_supervisor<'a>(&self, placement: &'a Placement) -> Option<&'a WorkloadId> {
        placement.own_supervisor().filter(|workload| self.dedicated.iter().all(|own| own.workload != **workload))
    }

    /// Sees to it that the pod's supervisor runs, if we start it.
    async fn settle_supervisor(&self, placement: &Placement) -> Result<(), String> {
        self.supervisors.settle(placement.pod_uid(), self.own_supervisor(placement)).await
    }

    /// The ports between the pod's guest and its supervisor.
    fn link_ports(&self, placement: &Placement) -> LinkPorts {
        match self.own_supervisor(placement).and_then(|workload| self.supervisors.of(workload)) {
            Some((_, own)) => LinkPorts { host: vec![own.host], guest: own.guest, syscalls: self.ports.syscalls },
            None => self.ports.clone(),
        }
    }

    /// Whether a dedicated workload gets a supervisor here, from us or from somebody else.
    pub(crate) fn has_supervisor_for(&self, workload: &WorkloadId) -> bool {
        self.supervisors.are_started_for_workloads() || self.dedicated.iter().any(|own| own.workload == *workload)
    }

    /// Where supervisors find the guest of a pod, and what they know it by.
    fn backend(&self, placement: &Placement) -> Backend {
        let pod_uid = placement.pod_uid();
        match self.children.cids.of(pod_uid) {
            Some(cid) => Backend::Vsock { cid },
            None => Backend::Hybrid {
                file: placement.socket_file.clone(),
                vmm_uid: Some(self.children.users.seen(pod_uid)),
                half_close: placement.half_close,
            },
        }
    }

    fn adopted(&self) -> MutexGuard<'_, BTreeMap<String, Adopted>> {
        self.adopted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The pod had this generation under an agent before us.
    fn continue_generations(&self, pod_uid: &str, last: u64) {
        self.generations.lock().unwrap_or_else(PoisonError::into_inner).insert(pod_uid.to_owned(), last);
    }

    /// The last generation of a pod, also under agents before us; 0: it has never started.
    fn last_generation(&self, pod_uid: &str) -> u64 {
        self.generations.lock().unwrap_or_else(PoisonError::into_inner).get(pod_uid).copied().unwrap_or(0)
    }

    /// A generation above all former ones of the pod, and at least `least`.
    fn next_generation(&self, pod_uid: &str, least: u64) -> u64 {
        let mut generations = self.generations.lock().unwrap_or_else(PoisonError::into_inner);
        let next = generations.get(pod_uid).map_or(least, |last| least.max(last + 1));
        generations.insert(pod_uid.to_owned(), next);
        next
    }
}

/// The pods.
#[derive(Debug)]
pub struct Pods {
    node: Arc<Node>,
    handles: BTreeMap<String, Handle>,
}

#[derive(Debug)]
struct Handle {
    wanted: watch::Sender<Wanted>,
    status: watch::Receiver<PodStatus>,
    task: JoinHandle<()>,
}

/// An operator names a pod that is not placed here.
#[derive(Debug, thiserror::Error)]
#[error("no pod {0} on this node; `nova-agent status` lists them")]
pub struct UnknownPod(String);

impl Pods {
    /// No pods yet.
    #[must_use]
    pub fn new(node: Arc<Node>) -> Self {
        Self { node, handles: BTreeMap::new() }
    }

    /// Goes on with the pods that an agent before us has left, until they are placed anew.
    pub(crate) fn resume(&mut self, left: Vec<Wanted>) {
        left.into_iter().for_each(|wanted| self.start(wanted));
    }

    /// Makes `placements` the pods of this node: new ones start, missing ones drain and go, changed ones change.
    pub fn place(&mut self, placements: Vec<Placement>) {
        self.handles.retain(|_, handle| !handle.task.is_finished());
        let placed: BTreeSet<&str> = placements.iter().map(Placement::pod_uid).collect();
        for (uid, handle) in &self.handles {
            if !placed.contains(uid.as_str()) {
                self.order(handle, |wanted| wanted.goal = Goal::Gone);
            }
        }
        for placement in placements {
            match self.handles.get(placement.pod_uid()) {
                Some(handle) => self.order(handle, |wanted| {
                    // What the operator stopped stays stopped until its placement changes.
                    if wanted.placement != placement || wanted.goal == Goal::Gone {
                        wanted.goal = Goal::AsPlaced;
                    }
                    wanted.placement = placement;
                }),
                None => {
                    let wanted = Wanted::new(placement);
                    self.node.remember(&wanted);
                    self.start(wanted);
                }
            }
        }
    }

    /// What is placed here now.
    pub(crate) fn placements(&self) -> Vec<Placement> {
        let wanted = self.handles.values().map(|handle| handle.wanted.borrow());
        wanted.filter(|wanted| wanted.goal != Goal::Gone).map(|wanted| wanted.placement.clone()).collect()
    }

    fn start(&mut self, wanted: Wanted) {
        let pod_uid = wanted.placement.pod_uid().to_owned();
        self.handles.insert(pod_uid, Handle::start(&self.node, wanted));
    }

    /// Gives an order that holds for the next agent too.
    fn order(&self, handle: &Handle, change: impl FnOnce(&mut Wanted)) {
        if handle.want(change) {
            self.node.remember(&handle.wanted.borrow());
        }
    }

    /// Drains a pod and stops its guest; it stays so until its placement changes or somebody restarts it.
    ///
    /// # Errors
    /// When there is no such pod.
    pub fn drain(&self, pod_uid: &str) -> Result<watch::Receiver<PodStatus>, UnknownPod> {
        let handle = self.handle(pod_uid)?;
        self.order(handle, |wanted| wanted.goal = Goal::Stopped);
        Ok(handle.status.clone())
    }

    /// Drains a pod and starts its guest anew, one generation higher.
    ///
    /// # Errors
    /// When there is no such pod.
    pub fn restart(&self, pod_uid: &str) -> Result<watch::Receiver<PodStatus>, UnknownPod> {
        let handle = self.handle(pod_uid)?;
        self.order(handle, |wanted| {
            wanted.goal = Goal::AsPlaced;
            wanted.restarts += 1;
        });
        Ok(handle.status.clone())
    }

    /// Starts a pod in a sandbox that somebody else has started for it, and lets it leave the one that it is in.
    ///
    /// # Errors
    /// When there is no such pod.
    pub fn enter(&self, pod_uid: &str, sandbox: String) -> Result<watch::Receiver<PodStatus>, UnknownPod> {
        let handle = self.handle(pod_uid)?;
        self.order(handle, |wanted| {
            wanted.goal = Goal::AsPlaced;
            wanted.restarts += 1;
            wanted.sandbox = Some(Entry { sandbox, number: wanted.restarts });
        });
        Ok(handle.status.clone())
    }

    /// Ends all pods: drained when `gently`, else at once. Returns their tasks. They are still placed for the next agent.
    pub fn end(&mut self, gently: bool) -> Vec<JoinHandle<()>> {
        for handle in self.handles.values() {
            handle.want(|wanted| wanted.goal = if gently { Goal::Gone } else { Goal::Killed });
        }
        if gently {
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

    fn handle(&self, pod_uid: &str) -> Result<&Handle, UnknownPod> {
        let handle = self.handles.get(pod_uid).filter(|handle| !handle.task.is_finished());
        handle.ok_or_else(|| UnknownPod(pod_uid.to_owned()))
    }
}

impl Handle {
    fn start(node: &Arc<Node>, wanted: Wanted) -> Self {
        let placement = &wanted.placement;
        let folders = node.folders(placement);
        // What was drained has run; what starts has not yet.
        let is_drained = wanted.goal == Goal::Stopped;
        let (status, seen) = watch::channel(PodStatus {
            pod_uid: placement.pod_uid().to_owned(),
            workload: placement.endpoint.workload.id.to_string(),
            tenant: placement.endpoint.workload.tenant.to_string(),
            workload_ip: placement.endpoint.ip.to_string(),
            generation: if is_drained { node.last_generation(placement.pod_uid()) } else { 0 },
            phase: Phase::Stopped,
            reason: String::new(),
            failure: None,
            socket: node.delivery.decide(placement),
            pids: Vec::new(),
            shared_folder: folders.shared.clone(),
            own_folder: folders.own.clone(),
        });
        let (wanted, orders) = watch::channel(wanted);
        let task = tokio::spawn(Actor::new(Arc::clone(node), orders, status, folders).run());
        Self { wanted, status: seen, task }
    }

    /// Changes what is wanted, and says whether that is new.
    fn want(&self, change: impl FnOnce(&mut Wanted)) -> bool {
        self.wanted.send_if_modified(|wanted| {
            let before = wanted.clone();
            change(wanted);
            *wanted != before
        })
    }
}
