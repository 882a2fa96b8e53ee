//! Dedicated supervisors. Each serves one workload and runs while that workload has pods on the node.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use nova_launcher::{Role, VacateError, vacate_uid};
use nova_proto::ids::WorkloadKey;
use sha2::{Digest, Sha256};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, watch};
use tokio::task::JoinSet;

use super::config::{self, InstanceParams, TemplateError};
use super::handover::{self, PRIVATE_DIR};
use super::managed::{ManagedSupervisor, SupervisorLauncher};
use super::secrets::{self, SecretsDir};
use super::{SupervisorPorts, SupervisorRecord, SupervisorStatus, jail, managed};
use crate::children::IdRange;
use crate::control::dedicated::{self, DedicatedInstance};
use crate::control::table::EndpointTable;
use crate::host::{audit_access, dirs, sockets};
use crate::lock;
use crate::net::flows::{DedicatedNetwork, FlowError, FlowManager};

/// The size of `sun_path`, without its terminator.
const MAX_SOCKET_PATH_LEN: usize = 107;
/// Length of the name of a directory whose instance has too long a name.
const SHORT_NAME_LEN: usize = 16;
/// Highest instance index when no UID range is configured.
const MAX_INSTANCE_INDEX: u32 = 1000;

/// An error starting a dedicated supervisor.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("supervisor runs as user {0}, outside the range: widen --dedicated-users, or remove its pods")]
    UidOutOfRange(u32),
    #[error("no free UID for a dedicated supervisor: widen --dedicated-users")]
    UidsExhausted,
    #[error("{0} would share files with another tenant's workload: add {{tenant}} to the paths in --dedicated-config")]
    AmbiguousTemplate(WorkloadKey),
    #[error("cannot read {0}: {1}; check --dedicated-config")]
    ReadTemplate(PathBuf, io::Error),
    #[error("{0}: {1}")]
    Template(PathBuf, Box<TemplateError>),
    #[error("cannot reclaim directories in {0}: {1}")]
    Reclaim(PathBuf, io::Error),
    #[error("cannot prepare {0}: {1}")]
    Prepare(PathBuf, io::Error),
    #[error(transparent)]
    Vacate(#[from] VacateError),
    #[error(transparent)]
    Socket(#[from] sockets::SocketError),
    #[error(transparent)]
    Network(#[from] FlowError),
}

/// Configuration and state of the managed dedicated supervisors.
#[derive(Debug)]
pub struct DedicatedSupervisors {
    /// Path of the configuration template.
    pub template: PathBuf,
    /// Parent of the per-workload directories.
    pub dir: PathBuf,
    /// UID and GID range, or `None` to run as the agent's user.
    pub users: Option<IdRange>,
    /// The group that may read the audit logs.
    pub audit_gid: Option<u32>,
    /// Start of the link port range.
    pub first_port: u32,
    /// The switch that provides per-instance networks, and the first management address. If `None`, instances use the
    /// shared supervisor's network.
    pub switch: Option<(Arc<FlowManager>, Ipv4Addr)>,
    /// Parent of the pods' socket directories.
    pub guest_root: PathBuf,
    /// Whether instances run in [jails](jail).
    pub is_jailed: bool,
    /// Admin socket of the SPIRE agent.
    pub spire: Option<PathBuf>,
    /// Parent of the workloads' [SVID files and credentials](secrets).
    pub secrets: Option<PathBuf>,
    /// The endpoint table served to instances.
    pub table: Arc<EndpointTable>,
    pub state: Mutex<DedicatedState>,
    /// Held while an instance is prepared or an orphan's UID is released, but never while waiting for a supervisor.
    pub allocation_lock: AsyncMutex<()>,
}

/// Allocations, pod assignments and running instances.
#[derive(Debug, Default)]
pub struct DedicatedState {
    /// By [`instance_name`].
    allocations: BTreeMap<String, Allocation>,
    last_index: Option<u32>,
    /// Held while an instance starts or stops. By [`instance_name`].
    instance_locks: BTreeMap<String, Arc<AsyncMutex<()>>>,
    assignments: BTreeMap<String, WorkloadKey>,
    /// Each supervisor, and the tasks that serve its socket and its secrets.
    running: BTreeMap<WorkloadKey, (ManagedSupervisor, JoinSet<()>)>,
    /// Has one receiver for each instance that is stopping and still holds its allocation.
    stopping: watch::Sender<()>,
}

/// The resources reserved for one instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Allocation {
    /// Determines the instance's ports and network.
    index: u32,
    /// Dedicated UID, or `None` to run as the agent's user.
    user: Option<u32>,
}

impl DedicatedSupervisors {
    /// Returns the instance allocated to a workload. It is stable while any pod needs it, including across agent
    /// restarts.
    pub(super) fn lookup(&self, workload: &WorkloadKey) -> Option<(DedicatedInstance, SupervisorPorts)> {
        let allocation = lock(&self.state).allocations.get(&instance_name(workload)).copied()?;
        Some(self.instance(workload, allocation))
    }

    fn instance(&self, workload: &WorkloadKey, allocation: Allocation) -> (DedicatedInstance, SupervisorPorts) {
        let user = if self.is_jailed { Role::Supervisor.default_user() } else { allocation.user };
        let (uid, gid) = match user {
            Some(user) => (user, user),
            None => (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw()),
        };

        let socket = instance_dir(&self.dir, &instance_name(workload)).join("agent.sock");
        let host = self.first_port.saturating_add(2 * allocation.index);
        let ports = SupervisorPorts { host, guest: host.saturating_add(1) };
        (DedicatedInstance { workload: workload.clone(), uid, gid, socket }, ports)
    }

    /// Returns the parent of the directories of the pods that the instance with `ports` serves.
    pub(super) fn guest_root_for(&self, ports: SupervisorPorts) -> PathBuf {
        if self.is_jailed { jail::dedicated_root(&self.guest_root, ports.host) } else { self.guest_root.clone() }
    }

    /// Returns the default UID for an index. An adopted supervisor may have a different one.
    fn uid_for(&self, index: u32) -> Option<u32> {
        Some(self.users?.first + index)
    }

    fn is_in_range(&self, user: u32) -> bool {
        self.users.is_some_and(|users| users.contains(user))
    }

    /// Returns whether `user` is allocated to any workload.
    fn is_allocated(&self, user: u32) -> bool {
        lock(&self.state).allocations.values().any(|allocation| allocation.user == Some(user))
    }

    /// Returns whether `user` is in range and unallocated, so that its processes may be killed.
    fn is_free(&self, user: u32) -> bool {
        self.is_in_range(user) && !self.is_allocated(user)
    }

    fn network(&self, index: u32) -> Option<(Arc<FlowManager>, DedicatedNetwork)> {
        let (flows, first) = self.switch.as_ref()?;
        Some((Arc::clone(flows), DedicatedNetwork::from_index(*first, index)))
    }

    pub(super) fn network_of(&self, workload: &WorkloadKey) -> Option<DedicatedNetwork> {
        let allocation = lock(&self.state).allocations.get(&instance_name(workload)).copied()?;
        self.network(allocation.index).map(|(_, net)| net)
    }

    /// Returns the workload whose supervisor a pod is assigned to.
    pub(super) fn assigned_workload(&self, pod_uid: &str) -> Option<WorkloadKey> {
        lock(&self.state).assignments.get(pod_uid).cloned()
    }

    async fn allocate(&self, workload: &WorkloadKey, launcher: &SupervisorLauncher) -> Result<Allocation, StartError> {
        let existing = lock(&self.state).allocations.get(&instance_name(workload)).copied();
        if let Some(allocation) = existing {
            if let Some(user) = allocation.user
                && !self.is_in_range(user)
            {
                return Err(StartError::UidOutOfRange(user));
            }
            return Ok(allocation);
        }

        let allocation = self.next_allocation()?;
        self.vacate(workload, allocation, launcher).await?;
        lock(&self.state).allocations.insert(instance_name(workload), allocation);
        Ok(allocation)
    }

    fn next_allocation(&self) -> Result<Allocation, StartError> {
        let mut state = lock(&self.state);
        let last = self.users.map_or(MAX_INSTANCE_INDEX, |users| users.last - users.first);

        let is_allocated = |index: u32| {
            let user = self.uid_for(index);
            state.allocations.values().any(|other| other.index == index || user.is_some() && other.user == user)
        };

        let index = IdRange { first: 0, last }.next_free(state.last_index, is_allocated);
        let index = index.ok_or(StartError::UidsExhausted)?;

        // Advance even if this allocation turns out to be unusable, so that a retry picks another.
        state.last_index = Some(index);
        Ok(Allocation { index, user: self.uid_for(index) })
    }

    /// Kills leftover processes of the allocated UID and of this workload's previous supervisor, and reclaims their
    /// directories.
    async fn vacate(
        &self,
        workload: &WorkloadKey,
        allocation: Allocation,
        launcher: &SupervisorLauncher,
    ) -> Result<(), StartError> {
        let private_dir = instance_dir(&self.dir, &instance_name(workload)).join(PRIVATE_DIR);
        let previous_owner = handover::owner(&private_dir);
        let reclaim_error = |error| StartError::Reclaim(self.dir.clone(), error);
        if previous_owner.is_some_and(|user| self.is_allocated(user)) {
            // That UID now belongs to another workload's running supervisor, so only revoke its access.
            handover::lock_down(&private_dir).map_err(reclaim_error)?;
        }

        let free_owner = previous_owner.filter(|user| self.is_free(*user));
        for user in allocation.user.into_iter().chain(free_owner) {
            vacate_uid(&launcher.self_exe, user).await?;
            handover::reclaim(&self.dir, user, self.audit_gid).map_err(reclaim_error)?;
            if let Some(parent) = &self.secrets {
                secrets::revoke(parent, user).map_err(|error| StartError::Reclaim(parent.clone(), error))?;
            }
        }

        Ok(())
    }

    /// Restores the allocations of a previous agent process. Guests depend on the ports, and running supervisors keep
    /// their UIDs.
    pub(super) fn restore(&self, records: &BTreeMap<String, SupervisorRecord>) {
        let mut state = lock(&self.state);
        for (name, record) in records {
            let Some(index) = record.index else { continue };
            let user = record.user.or(self.uid_for(index));
            state.allocations.insert(name.clone(), Allocation { index, user });
        }

        // Continue after the highest index, to reuse UIDs as late as possible.
        state.last_index = state.allocations.values().map(|allocation| allocation.index).max();
    }

    /// Returns whether any pod needs the named supervisor.
    pub(super) fn is_needed(&self, name: &str) -> bool {
        lock(&self.state).assignments.values().any(|workload| instance_name(workload) == name)
    }

    /// Releases the resources of a stopped orphan. Its leftover processes are killed unless the UID has been
    /// reassigned.
    pub(super) async fn release(&self, name: &str, record: &SupervisorRecord, launcher: &SupervisorLauncher) {
        let _guard = self.allocation_lock.lock().await;
        lock(&self.state).allocations.remove(name);
        launcher.kill_leftovers(name, record.user.filter(|user| self.is_free(*user))).await;
        if let Some((flows, _)) = &self.switch
            && let Some(net) = record.network
        {
            managed::remove_network(flows, net).await;
        }
    }

    /// Updates a pod's assignment, and stops its previous supervisor if no other pod needs it.
    pub(super) async fn reassign(&self, pod_uid: &str, workload: Option<&WorkloadKey>) {
        let previous = match workload {
            Some(workload) => lock(&self.state).assignments.insert(pod_uid.to_owned(), workload.clone()),
            None => lock(&self.state).assignments.remove(pod_uid),
        };
        let Some(previous) = previous else { return };

        let name = instance_name(&previous);
        let _guard = self.lock_instance(&name).await;
        if self.is_needed(&name) {
            return;
        }

        let _stopping = lock(&self.state).stopping.subscribe();
        let running = lock(&self.state).running.remove(&previous);
        if let Some((running, _tasks)) = running {
            running.stop().await;
        }

        // Only now may another instance take the UID, the ports and the network.
        lock(&self.state).allocations.remove(&name);
    }

    /// Waits until the named instance is neither starting nor stopping. Other instances are not affected.
    pub(super) async fn lock_instance(&self, name: &str) -> OwnedMutexGuard<()> {
        let instance_lock = {
            let mut state = lock(&self.state);
            state.instance_locks.retain(|_, held| Arc::strong_count(held) > 1);
            Arc::clone(state.instance_locks.entry(name.to_owned()).or_default())
        };
        instance_lock.lock_owned().await
    }

    /// Starts the workload's supervisor unless it is already running. If no UID is free, it first waits for the
    /// supervisors that are stopping.
    pub(super) async fn ensure_running(
        &self,
        workload: &WorkloadKey,
        launcher: &Arc<SupervisorLauncher>,
        take_orphan: impl Fn() -> Option<SupervisorRecord>,
    ) -> Result<(), StartError> {
        match self.try_start(workload, launcher, &take_orphan).await {
            Err(StartError::UidsExhausted) => {}
            result => return result,
        }

        let stopping = lock(&self.state).stopping.clone();
        stopping.closed().await;
        self.try_start(workload, launcher, take_orphan).await
    }

    async fn try_start(
        &self,
        workload: &WorkloadKey,
        launcher: &Arc<SupervisorLauncher>,
        take_orphan: impl FnOnce() -> Option<SupervisorRecord>,
    ) -> Result<(), StartError> {
        let name = instance_name(workload);
        let _guard = self.lock_instance(&name).await;
        if lock(&self.state).running.contains_key(workload) {
            return Ok(());
        }

        let _allocation_guard = self.allocation_lock.lock().await;
        let allocation = self.allocate(workload, launcher).await?;
        let (instance, ports) = self.instance(workload, allocation);
        let network = self.network(allocation.index);
        let config = self.prepare(workload, &instance, ports, network.as_ref().map(|(_, net)| net.0))?;
        let listener = sockets::listen_for_user(&instance.socket, instance.uid, instance.gid)?;

        // This must be the last fallible step, because a network is only removed along with its supervisor.
        if let Some((flows, net)) = &network {
            flows.open_network(*net, instance.gid).await?;
        }

        let mut tasks = JoinSet::new();
        if let Some(secrets) = self.secrets_of(&instance) {
            tasks.spawn(secrets.follow());
        }
        tasks.spawn(dedicated::serve(listener, instance, self.spire.clone(), Arc::clone(&self.table)));

        let Allocation { index, user } = allocation;
        launcher.records.update(&name, |record| {
            record.index = Some(index);
            record.user = user;
        });

        let running =
            ManagedSupervisor::new(launcher, name, workload.to_string(), config, network, user, take_orphan());
        lock(&self.state).running.insert(workload.clone(), (running, tasks));
        Ok(())
    }

    /// Creates an instance's directories and writes its configuration.
    fn prepare(
        &self,
        workload: &WorkloadKey,
        instance: &DedicatedInstance,
        ports: SupervisorPorts,
        address: Option<Ipv4Addr>,
    ) -> Result<PathBuf, StartError> {
        let template = fs::read_to_string(&self.template)
            .map_err(|error| StartError::ReadTemplate(self.template.clone(), error))?;
        let has_namesake = lock(&self.state).running.keys().any(|other| other.name == workload.name);
        if has_namesake && config::ignores_tenant(&template) {
            return Err(StartError::AmbiguousTemplate(workload.clone()));
        }

        let secrets = self.secrets_of(instance);
        if let Some(secrets) = &secrets {
            secrets.prepare().map_err(|error| StartError::Prepare(secrets.path.clone(), error))?;
        }

        let dir = instance_dir(&self.dir, &instance_name(workload));
        let private_dir = dir.join(PRIVATE_DIR);
        let params = InstanceParams {
            instance,
            ports,
            address,
            private_dir: &private_dir,
            guest_root: &self.guest_root_for(ports),
            runs_as: if self.users.is_some() { Some((instance.uid, instance.gid)) } else { None },
            secrets: secrets.as_ref().map(|secrets| secrets.path.as_path()),
        };
        let text = config::render(&template, &params)
            .map_err(|error| StartError::Template(self.template.clone(), error.into()))?;

        self.write_files(&dir, instance, &text).map_err(|error| StartError::Prepare(dir, error))
    }

    fn secrets_of(&self, instance: &DedicatedInstance) -> Option<SecretsDir> {
        let path = self.secrets.as_ref()?.join(instance_name(&instance.workload));
        Some(SecretsDir { path, uid: instance.uid, gid: instance.gid })
    }

    /// Creates the instance's directory `dir`, writes its configuration there, and returns that file's path.
    fn write_files(&self, dir: &Path, instance: &DedicatedInstance, text: &str) -> io::Result<PathBuf> {
        // Instances must be able to traverse both levels. An existing directory keeps the operator's permissions.
        if !self.dir.exists() {
            dirs::create(&self.dir, 0o755, None, None)?;
        }
        dirs::create(dir, 0o755, None, None)?;

        let private_dir = dir.join(PRIVATE_DIR);
        handover::hand_over(&private_dir, instance.uid, instance.gid)?;
        if let Some(gid) = self.audit_gid {
            audit_access::grant(&private_dir, gid)?;
        }

        let config = dir.join("supervisor.toml");
        fs::write(&config, text)?;
        fs::set_permissions(&config, fs::Permissions::from_mode(0o644))?;
        Ok(config)
    }

    pub(super) fn take_all(&self) -> Vec<ManagedSupervisor> {
        std::mem::take(&mut lock(&self.state).running).into_values().map(|(running, _tasks)| running).collect()
    }

    pub(super) fn status(&self) -> Vec<SupervisorStatus> {
        lock(&self.state).running.values().map(|(running, _)| running.status()).collect()
    }
}

/// Returns the name of an instance's directory, record and log.
pub(super) fn instance_name(workload: &WorkloadKey) -> String {
    format!("{}.{}", workload.name, workload.tenant)
}

/// Returns the directory below `parent` that holds the audit log and the admin socket of the dedicated supervisor
/// `name`. The name of an entry of `parent` gives the same result.
pub fn dedicated_state_dir(parent: &Path, name: &str) -> PathBuf {
    instance_dir(parent, name).join(PRIVATE_DIR)
}

/// Returns the directory of an instance. It is named by a hash if its sockets would not fit otherwise.
fn instance_dir(parent: &Path, name: &str) -> PathBuf {
    let dir = parent.join(name);
    let longest_socket = dir.join(PRIVATE_DIR).join("admin.sock");
    if name.len() <= SHORT_NAME_LEN || longest_socket.as_os_str().len() <= MAX_SOCKET_PATH_LEN {
        return dir;
    }

    let mut short_name = hex::encode(Sha256::digest(name));
    short_name.truncate(SHORT_NAME_LEN);
    parent.join(short_name)
}

#[cfg(test)]
mod tests;
