//! The supervisors that this agent runs itself, where it is asked to: those that workloads share, and one for each workload that is
//! dedicated. One that ends is started again, after longer and longer pauses.
//!
//! ```text
//! --supervisor a.toml --supervisor b.toml    both slots of the shared one, from the agent's start to its end
//! --dedicated-config template.toml           before the first dedicated pod of a workload starts, until its last one is gone:
//!     <dir>/<workload>/supervisor.toml           what the template says, and what is this instance's own
//!     <dir>/<workload>/agent.sock                where it gets endpoints, SVIDs and credentials, see `dedicated`
//!     <dir>/<workload>/own/                      its store, its log, its operator's socket; nobody else may enter
//!     /run/netns/nova-<address>                  its network, where workloads are behind Open vSwitch, see `flows`
//! ```

mod config;
mod handover;
mod options;
mod own;
mod running;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nova_proto::ids::WorkloadId;
use serde::{Deserialize, Serialize};

pub use options::SupervisorOptions;
pub use own::DedicatedSupervisors;
pub use running::{SupervisorLauncher, SupervisorStatus};

use crate::children::ProcessRecord;
use crate::dedicated::DedicatedInstance;
use crate::net::flows::DedicatedNetwork;
use running::ManagedSupervisor;

/// What the next agent must know of a supervisor.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SupervisorRecord {
    /// Its configuration.
    pub config: PathBuf,
    /// Its process.
    pub process: Option<ProcessRecord>,
    /// Which of the dedicated ones it is: its ports and its network follow from that.
    pub number: Option<u32>,
    /// The user that it has to itself. The next agent may count from another one.
    pub user: Option<u32>,
    /// The network that it has to itself.
    pub network: Option<DedicatedNetwork>,
}

/// The ports between a supervisor and its guests, which nobody else uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SupervisorPorts {
    /// What guests dial.
    pub host: u32,
    /// What their relay listens on.
    pub guest: u32,
}

/// All of them.
#[derive(Debug)]
pub struct Supervisors {
    launcher: Arc<SupervisorLauncher>,
    configs: Vec<PathBuf>,
    shared: Mutex<Vec<ManagedSupervisor>>,
    dedicated: Option<DedicatedSupervisors>,
    /// Those that an agent before us has left running, until somebody needs them.
    orphans: Mutex<BTreeMap<String, SupervisorRecord>>,
}

impl Supervisors {
    /// None runs yet, but for those that an agent before us has `left`.
    #[must_use]
    pub fn new(
        launcher: SupervisorLauncher,
        configs: Vec<PathBuf>,
        dedicated: Option<DedicatedSupervisors>,
        orphans: BTreeMap<String, SupervisorRecord>,
    ) -> Self {
        if let Some(dedicated) = &dedicated {
            dedicated.restore(&orphans);
        }
        Self { launcher: Arc::new(launcher), configs, shared: Mutex::default(), dedicated, orphans: Mutex::new(orphans) }
    }

    /// Starts those that workloads share, or takes them over.
    pub(crate) fn start_shared(&self) {
        let names = (0..).map(|slot| format!("shared-{slot}"));
        let running = self.configs.iter().zip(names).map(|(config, name)| {
            let orphan = self.take_orphan(&name);
            ManagedSupervisor::new(&self.launcher, name, String::new(), config.clone(), None, None, orphan)
        });
        let running: Vec<ManagedSupervisor> = running.collect();
        lock(&self.shared).extend(running);
    }

    /// Whether we start one for each dedicated workload that has none from somebody else.
    #[must_use]
    pub fn manages_dedicated(&self) -> bool {
        self.dedicated.is_some()
    }

    /// The supervisor that a dedicated workload has from us; none: no pod needs it yet, or somebody else starts it.
    #[must_use]
    pub fn dedicated_for(&self, workload: &WorkloadId) -> Option<(DedicatedInstance, SupervisorPorts)> {
        self.dedicated.as_ref()?.lookup(workload)
    }

    /// The network that the supervisor of a workload has to itself; none: it is where the shared one is.
    pub(crate) fn network_of(&self, workload: &WorkloadId) -> Option<DedicatedNetwork> {
        self.dedicated.as_ref()?.network_of(workload)
    }

    /// The same of a pod that was settled.
    pub(crate) fn network_of_pod(&self, pod_uid: &str) -> Option<DedicatedNetwork> {
        let dedicated = self.dedicated.as_ref()?;
        dedicated.network_of(&dedicated.assigned_workload(pod_uid)?)
    }

    /// Sees to it that the supervisor of `workload` runs if we start it, because `pod_uid` is about to, and that those run no more which no
    /// pod needs since.
    ///
    /// # Errors
    /// Why it cannot be started, and what to do.
    pub(crate) async fn assign(&self, pod_uid: &str, workload: Option<&WorkloadId>) -> Result<(), String> {
        let Some(dedicated) = &self.dedicated else { return Ok(()) };
        let Some(workload) = workload else {
            let _shared_guard = dedicated.lifecycle_lock.read().await;
            dedicated.reassign(pod_uid, None).await;
            return Ok(());
        };
        // One that starts may get the folder or the user of one that stops.
        let _exclusive_guard = dedicated.lifecycle_lock.write().await;
        dedicated.reassign(pod_uid, Some(workload)).await;
        dedicated.ensure_running(workload, &self.launcher, || self.take_orphan(workload.as_str())).await
    }

    /// Ends what a former agent has left and nobody needs any more. One whose workload has pods serves them, also while it cannot be taken
    /// over yet.
    pub(crate) async fn stop_orphans(&self) {
        if lock(&self.orphans).is_empty() {
            return;
        }
        // Whoever starts now may get the folder or the user of one of them.
        let _shared_guard = match &self.dedicated {
            Some(dedicated) => Some(dedicated.lifecycle_lock.read().await),
            None => None,
        };
        for (name, record) in self.take_unneeded() {
            if let Some(process) = &record.process {
                running::stop_orphan(&name, process, "no workload needs it").await;
            }
            self.launcher.records.remove(&name);
            if let Some(dedicated) = &self.dedicated {
                dedicated.release(&name, &record, &self.launcher).await;
            }
        }
    }

    /// Ends all of them.
    pub(crate) async fn stop(&self) {
        let shared = std::mem::take(&mut *lock(&self.shared));
        let dedicated = self.dedicated.as_ref().map(DedicatedSupervisors::take_all).unwrap_or_default();
        let stops = shared.into_iter().chain(dedicated).map(ManagedSupervisor::stop);
        futures_util::future::join_all(stops).await;
    }

    /// What they do.
    #[must_use]
    pub fn status(&self) -> Vec<SupervisorStatus> {
        let mut all: Vec<SupervisorStatus> = lock(&self.shared).iter().map(ManagedSupervisor::status).collect();
        all.extend(self.dedicated.iter().flat_map(DedicatedSupervisors::status));
        all
    }

    fn take_unneeded(&self) -> BTreeMap<String, SupervisorRecord> {
        let mut orphans = lock(&self.orphans);
        let is_needed = |name: &str| self.dedicated.as_ref().is_some_and(|dedicated| dedicated.is_needed(name));
        let (needed, unneeded) = std::mem::take(&mut *orphans).into_iter().partition(|(name, _)| is_needed(name));
        *orphans = needed;
        unneeded
    }

    /// The processes that a former agent has left, as far as it is written down.
    pub(crate) fn orphan_processes(&self) -> Vec<ProcessRecord> {
        lock(&self.orphans).values().filter_map(|record| record.process.clone()).collect()
    }

    fn take_orphan(&self, name: &str) -> Option<SupervisorRecord> {
        lock(&self.orphans).remove(name)
    }
}

/// The addresses of networks whose supervisors may go on, where dedicated ones have addresses from `first` on.
pub(crate) fn adoptable_networks(
    orphans: &BTreeMap<String, SupervisorRecord>,
    first: Option<Ipv4Addr>,
) -> impl Iterator<Item = IpAddr> {
    orphans.values().filter_map(move |record| {
        let network = DedicatedNetwork::from_index(first?, record.number?);
        (record.network == Some(network)).then_some(network.0.into())
    })
}

/// Every change under these locks is complete before anything can panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
