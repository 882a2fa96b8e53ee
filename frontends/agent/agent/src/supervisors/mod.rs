//! Supervisors managed by the agent: the shared instances, and one per dedicated workload. A supervisor that exits is
//! restarted with backoff.
//!
//! `--supervisor` fills a shared slot for the lifetime of the agent. `--dedicated-config` runs one supervisor per
//! workload, from before its first pod starts until its last pod is gone:
//!
//! | Path | Contents |
//! |---|---|
//! | `<dir>/<workload>.<tenant>/supervisor.toml` | The template plus per-instance settings |
//! | `<dir>/<workload>.<tenant>/agent.sock` | Socket that serves its endpoints, and its SVIDs from SPIRE |
//! | `<secrets>/<workload>.<tenant>/` | Its SVID files and credentials |
//! | `<dir>/<workload>.<tenant>/own/` | Its private bundle store, logs and admin socket |
//! | `/run/netns/nova-<address>` | Its network namespace, if workloads are behind Open vSwitch |

mod config;
mod dedicated;
mod handover;
mod jail;
mod managed;
mod options;
mod secrets;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use nova_proto::ids::WorkloadKey;
use serde::{Deserialize, Serialize};

use crate::children::ProcessRecord;
use crate::control::dedicated::DedicatedInstance;
use crate::lock;
use crate::net::flows::DedicatedNetwork;
pub(crate) use dedicated::DedicatedSupervisors;
pub use dedicated::StartError;
pub use dedicated::dedicated_state_dir;
use dedicated::instance_name;
use managed::ManagedSupervisor;
pub use managed::SYSCALL_SUPERVISOR;
pub(crate) use managed::SupervisorLauncher;
pub use managed::SupervisorStatus;
pub use options::SupervisorOptions;

/// The persisted state of a managed supervisor.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SupervisorRecord {
    /// Path of its configuration file.
    pub config: PathBuf,
    pub process: Option<ProcessRecord>,
    /// The program's path and the text of the configuration when the process started.
    pub started_with: Option<(PathBuf, String)>,
    /// Index of a dedicated instance, which determines its ports and network.
    pub index: Option<u32>,
    /// Its dedicated UID. Stored because the next agent process may use a different UID range.
    pub user: Option<u32>,
    /// Its dedicated network.
    pub network: Option<DedicatedNetwork>,
}

/// The link ports reserved for one supervisor and its guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SupervisorPorts {
    /// Host port that guests connect to.
    pub host: u32,
    /// Guest port that the relay listens on.
    pub guest: u32,
}

/// All supervisors managed by the agent.
#[derive(Debug)]
pub struct Supervisors {
    launcher: Arc<SupervisorLauncher>,
    /// Name and configuration of each supervisor that serves the whole node.
    configs: Vec<(String, PathBuf)>,
    shared: Mutex<Vec<ManagedSupervisor>>,
    dedicated: Option<DedicatedSupervisors>,
    /// Supervisors left running by a previous agent process and not yet adopted.
    orphans: Mutex<BTreeMap<String, SupervisorRecord>>,
}

impl Supervisors {
    /// Creates the manager without starting anything. `orphans` are the records of a previous agent process.
    pub fn new(
        launcher: SupervisorLauncher,
        shared: Vec<PathBuf>,
        syscalls: Option<PathBuf>,
        dedicated: Option<DedicatedSupervisors>,
        orphans: BTreeMap<String, SupervisorRecord>,
    ) -> Self {
        if let Some(dedicated) = &dedicated {
            dedicated.restore(&orphans);
        }

        let mut configs: Vec<_> = (0..).map(shared_name).zip(shared).collect();
        if let Some(config) = syscalls {
            configs.push((SYSCALL_SUPERVISOR.to_owned(), config));
        }

        let launcher = Arc::new(launcher);
        let orphans = Mutex::new(orphans);
        Self { launcher, configs, shared: Mutex::default(), dedicated, orphans }
    }

    /// Starts or adopts the shared supervisors.
    pub(crate) fn start_shared(&self) {
        let mut running = Vec::new();
        for (name, config) in &self.configs {
            let orphan = self.take_orphan(name);
            let supervisor =
                ManagedSupervisor::new(&self.launcher, name.clone(), String::new(), config.clone(), None, None, orphan);
            running.push(supervisor);
        }

        lock(&self.shared).extend(running);
    }

    /// Drains and stops the named shared or syscall supervisor, and starts it with the current program and
    /// configuration. Returns at once; [`SupervisorStatus::is_outdated`] is cleared when the old process has exited.
    pub fn replace(&self, name: &str) {
        for supervisor in lock(&self.shared).iter() {
            if supervisor.status().name == name {
                supervisor.replace();
            }
        }
    }

    /// Starts a workload's dedicated supervisor ahead of its pods, or lets it stop with the last of them.
    pub async fn reserve(&self, workload: &WorkloadKey, is_reserved: bool) -> Result<(), StartError> {
        // The key contains a slash, so it cannot be a pod's UID.
        let key = workload.to_string();
        let assigned = if is_reserved { Some(workload) } else { None };
        self.assign(&key, assigned).await
    }

    /// Returns whether the agent starts supervisors for dedicated workloads.
    pub(crate) fn manages_dedicated(&self) -> bool {
        self.dedicated.is_some()
    }

    /// Returns a workload's managed supervisor, or `None` if no pod needs it yet.
    pub(crate) fn dedicated_for(&self, workload: &WorkloadKey) -> Option<(DedicatedInstance, SupervisorPorts)> {
        self.dedicated.as_ref()?.lookup(workload)
    }

    /// Returns the guest root of a workload's managed supervisor.
    pub(crate) fn guest_root_of(&self, workload: &WorkloadKey) -> Option<PathBuf> {
        let dedicated = self.dedicated.as_ref()?;
        let (_, ports) = dedicated.lookup(workload)?;
        Some(dedicated.guest_root_for(ports))
    }

    /// Returns the dedicated network of a workload's supervisor, or `None` if it uses the shared one.
    pub(crate) fn network_of(&self, workload: &WorkloadKey) -> Option<DedicatedNetwork> {
        self.dedicated.as_ref()?.network_of(workload)
    }

    /// Returns the dedicated network of the supervisor assigned to a pod.
    pub(crate) fn network_of_pod(&self, pod_uid: &str) -> Option<DedicatedNetwork> {
        let dedicated = self.dedicated.as_ref()?;
        let workload = dedicated.assigned_workload(pod_uid)?;
        dedicated.network_of(&workload)
    }

    /// Assigns `pod_uid` to the supervisor of `workload`, starting it if necessary, and stops supervisors that no pod
    /// needs any longer.
    pub(crate) async fn assign(&self, pod_uid: &str, workload: Option<&WorkloadKey>) -> Result<(), StartError> {
        let Some(dedicated) = &self.dedicated else { return Ok(()) };
        dedicated.reassign(pod_uid, workload).await;

        let Some(workload) = workload else { return Ok(()) };
        dedicated.ensure_running(workload, &self.launcher, || self.take_orphan(&instance_name(workload))).await
    }

    /// Stops orphaned supervisors that are no longer needed. One whose workload still has pods keeps serving them, even
    /// if it cannot be adopted yet.
    pub(crate) async fn stop_orphans(&self) {
        let names: Vec<_> = lock(&self.orphans).keys().cloned().collect();
        for name in names {
            // Block a start, which would reuse the orphan's directory.
            let _guard = match &self.dedicated {
                Some(dedicated) => Some(dedicated.lock_instance(&name).await),
                None => None,
            };
            if self.dedicated.as_ref().is_some_and(|dedicated| dedicated.is_needed(&name)) {
                continue;
            }

            let Some(record) = self.take_orphan(&name) else { continue };
            if let Some(process) = &record.process {
                managed::stop_orphan(&name, process, "no workload needs it").await;
            }
            self.launcher.records.remove(&name);
            if let Some(dedicated) = &self.dedicated {
                dedicated.release(&name, &record, &self.launcher).await;
            }
        }
    }

    pub(crate) async fn stop(&self) {
        let shared = std::mem::take(&mut *lock(&self.shared));
        let dedicated = self.dedicated.as_ref().map(DedicatedSupervisors::take_all).unwrap_or_default();
        let stops = shared.into_iter().chain(dedicated).map(ManagedSupervisor::stop);
        futures_util::future::join_all(stops).await;
    }

    pub fn status(&self) -> Vec<SupervisorStatus> {
        let mut all: Vec<SupervisorStatus> = lock(&self.shared).iter().map(ManagedSupervisor::status).collect();
        if let Some(dedicated) = &self.dedicated {
            all.extend(dedicated.status());
        }
        all
    }

    /// Returns the recorded processes of orphaned supervisors.
    pub(crate) fn orphan_processes(&self) -> Vec<ProcessRecord> {
        lock(&self.orphans).values().filter_map(|record| record.process.clone()).collect()
    }

    fn take_orphan(&self, name: &str) -> Option<SupervisorRecord> {
        lock(&self.orphans).remove(name)
    }
}

/// Returns the name of the shared supervisor in `slot`.
pub fn shared_name(slot: u32) -> String {
    format!("shared-{slot}")
}

/// Returns the network addresses of adoptable supervisors, given that dedicated addresses start at `first`.
pub(crate) fn adoptable_networks(
    orphans: &BTreeMap<String, SupervisorRecord>,
    first: Option<Ipv4Addr>,
) -> impl Iterator<Item = IpAddr> {
    orphans.values().filter_map(move |record| {
        let network = DedicatedNetwork::from_index(first?, record.index?);
        if record.network == Some(network) { Some(network.0.into()) } else { None }
    })
}
