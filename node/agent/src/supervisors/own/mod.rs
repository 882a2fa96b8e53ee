//! Supervisors of one workload each, as long as the workload has pods here.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::{fs, io};

use nova_proto::ids::WorkloadId;
use tokio::sync::RwLock;
use tokio::task::JoinHandle;

use super::config::{self, Facts};
use super::handover::{self, OWN};
use super::running::{self, Running, Start};
use super::{Ports, SupervisorRecord, SupervisorStatus, lock};
use crate::children::IdRange;
use crate::dedicated::{self, Instance, Sources};
use crate::launch::leave_nobody;
use crate::net::flows::{Flows, OwnNetwork};
use crate::table::Table;
use crate::{folders, sockets};

/// Instances that may be there without users of their own.
const MOST: u32 = 1000;

/// What is the same for all of them, and which there are.
#[derive(Debug)]
pub struct Own {
    /// Their configuration, but for what is each one's own.
    pub template: PathBuf,
    /// A folder of folders, one for each.
    pub dir: PathBuf,
    /// Their users and groups; none: ours.
    pub users: Option<IdRange>,
    /// The first of their ports.
    pub first_port: u32,
    /// The switch that gives each a network of its own, and the first of their addresses; none: they are where the shared one is.
    pub switch: Option<(Arc<Flows>, Ipv4Addr)>,
    /// Folder of the pods' sockets.
    pub guest_root: PathBuf,
    /// Where the agent has their SVIDs and credentials from.
    pub sources: Sources,
    /// What they are told.
    pub table: Arc<Table>,
    /// Those that run or shall, and who needs them.
    pub state: Mutex<State>,
    /// Held while some stop, or one starts.
    pub turn: RwLock<()>,
}

/// What changes.
#[derive(Debug, Default)]
pub struct State {
    seats: BTreeMap<WorkloadId, Seat>,
    last_number: Option<u32>,
    needs: BTreeMap<String, WorkloadId>,
    running: BTreeMap<WorkloadId, (Running, Desk)>,
}

/// What nobody has beside a supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seat {
    /// Its ports and its network follow from this.
    number: u32,
    /// None: it runs as we do.
    user: Option<u32>,
}

/// The socket of an instance is served as long as this is there.
#[derive(Debug)]
struct Desk(JoinHandle<()>);

impl Drop for Desk {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Own {
    /// Who the supervisor of a workload is, if there is one. It stays the same as long as a pod needs it, also under the next agent.
    pub(super) fn known(&self, workload: &WorkloadId) -> Option<(Instance, Ports)> {
        let seat = lock(&self.state).seats.get(workload).copied()?;
        Some(self.instance(workload, seat))
    }

    fn instance(&self, workload: &WorkloadId, seat: Seat) -> (Instance, Ports) {
        let (uid, gid) = match seat.user {
            Some(user) => (user, user),
            None => (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw()),
        };
        let socket = self.dir.join(workload.as_str()).join("agent.sock");
        let host = self.first_port.saturating_add(2 * seat.number);
        let ports = Ports { host, guest: host.saturating_add(1) };
        (Instance { workload: workload.clone(), uid, gid, socket }, ports)
    }

    /// The user that goes with a number, unless the supervisor has one from an agent before us.
    fn user(&self, number: u32) -> Option<u32> {
        Some(self.users?.first + number)
    }

    fn is_ours(&self, user: u32) -> bool {
        self.users.is_some_and(|users| users.contains(user))
    }

    /// Whether the supervisor of some workload has this user.
    fn is_taken(&self, user: u32) -> bool {
        lock(&self.state).seats.values().any(|seat| seat.user == Some(user))
    }

    /// Whether what runs as this user may be ended.
    fn is_free(&self, user: u32) -> bool {
        self.is_ours(user) && !self.is_taken(user)
    }

    fn network(&self, number: u32) -> Option<(Arc<Flows>, OwnNetwork)> {
        let (flows, first) = self.switch.as_ref()?;
        Some((Arc::clone(flows), OwnNetwork::of(*first, number)))
    }

    pub(super) fn network_of(&self, workload: &WorkloadId) -> Option<OwnNetwork> {
        let seat = lock(&self.state).seats.get(workload).copied()?;
        self.network(seat.number).map(|(_, own)| own)
    }

    /// The workload whose supervisor a pod needs.
    pub(super) fn needed_by(&self, pod_uid: &str) -> Option<WorkloadId> {
        lock(&self.state).needs.get(pod_uid).cloned()
    }

    async fn seat(&self, workload: &WorkloadId, start: &Start) -> Result<Seat, String> {
        let known = lock(&self.state).seats.get(workload).copied();
        if let Some(seat) = known {
            let foreign = seat.user.filter(|user| !self.is_ours(*user));
            return foreign.map_or(Ok(seat), |user| {
                Err(format!("its supervisor runs as user {user}: widen --dedicated-users, or remove its pods"))
            });
        }
        let seat = self.next_seat()?;
        self.vacate(workload, seat, start).await?;
        lock(&self.state).seats.insert(workload.clone(), seat);
        Ok(seat)
    }

    fn next_seat(&self) -> Result<Seat, String> {
        let mut state = lock(&self.state);
        let last = self.users.map_or(MOST, |users| users.last - users.first);
        let is_taken = |number: u32| {
            let user = self.user(number);
            state.seats.values().any(|taken| taken.number == number || user.is_some() && taken.user == user)
        };
        let number = IdRange { first: 0, last }.next_free(state.last_number, is_taken);
        let number = number.ok_or("every user for dedicated supervisors is taken: widen --dedicated-users")?;
        // Also if it turns out that nobody can have it now: the next try is for another one.
        state.last_number = Some(number);
        Ok(Seat { number, user: self.user(number) })
    }

    /// Sees to it that nobody is left of the workloads that had this user before, nor of the last supervisor of this one.
    async fn vacate(&self, workload: &WorkloadId, seat: Seat, start: &Start) -> Result<(), String> {
        let own = self.dir.join(workload.as_str()).join(OWN);
        let last = handover::owner(&own);
        let failed = |error: io::Error| format!("cannot take back folders in {}: {error}", self.dir.display());
        if last.is_some_and(|user| self.is_taken(user)) {
            // The supervisor of another workload, which goes on.
            handover::close(&own).map_err(failed)?;
        }
        for user in seat.user.into_iter().chain(last.filter(|user| self.is_free(*user))) {
            leave_nobody(&start.self_exe, user).await?;
            handover::take_back(&self.dir, user).map_err(failed)?;
        }
        Ok(())
    }

    /// Those of a former agent keep their numbers, which their guests know, and the users as whom they run.
    pub(super) fn remember(&self, left: &BTreeMap<String, SupervisorRecord>) {
        let seats = left.iter().filter_map(|(name, record)| {
            let number = record.number?;
            Some((WorkloadId::new(name.as_str()).ok()?, Seat { number, user: record.user.or(self.user(number)) }))
        });
        let mut state = lock(&self.state);
        state.seats.extend(seats);
        // Whoever comes next gets none of theirs, so that a user is used again as late as possible.
        state.last_number = state.seats.values().map(|seat| seat.number).max();
    }

    /// Whether a pod needs the supervisor of this name.
    pub(super) fn is_needed(&self, name: &str) -> bool {
        lock(&self.state).needs.values().any(|workload| workload.as_str() == name)
    }

    /// A supervisor of a former agent has ended, and so does what it has left behind, unless another workload has its user by now.
    pub(super) async fn give_back(&self, name: &str, record: &SupervisorRecord, start: &Start) {
        lock(&self.state).seats.retain(|workload, _| workload.as_str() != name);
        start.leave_nobody(name, record.user.filter(|user| self.is_free(*user))).await;
        if let Some(((flows, _), own)) = self.switch.as_ref().zip(record.network) {
            running::close(flows, own).await;
        }
    }

    /// Notes what a pod needs from now on, and ends the supervisor that no pod needs any more.
    pub(super) async fn change_needs(&self, pod_uid: &str, workload: Option<&WorkloadId>) {
        if let Some(running) = self.no_longer_needed(pod_uid, workload) {
            running.stop().await;
        }
    }

    fn no_longer_needed(&self, pod_uid: &str, workload: Option<&WorkloadId>) -> Option<Running> {
        let mut state = lock(&self.state);
        let before = match workload {
            Some(workload) => state.needs.insert(pod_uid.to_owned(), workload.clone()),
            None => state.needs.remove(pod_uid),
        }?;
        if state.needs.values().any(|needed| *needed == before) {
            return None;
        }
        // Also of one that could not be started.
        state.seats.remove(&before);
        state.running.remove(&before).map(|(running, _desk)| running)
    }

    /// Starts the supervisor of a workload, unless it runs.
    pub(super) async fn need(
        &self,
        workload: &WorkloadId,
        start: &Arc<Start>,
        left: impl FnOnce() -> Option<SupervisorRecord>,
    ) -> Result<(), String> {
        if lock(&self.state).running.contains_key(workload) {
            return Ok(());
        }
        let seat = self.seat(workload, start).await?;
        let (instance, ports) = self.instance(workload, seat);
        let network = self.network(seat.number);
        let config = self.prepare(&instance, ports, network.as_ref().map(|(_, own)| own.0))?;
        let listener = sockets::listen_for(&instance.socket, instance.uid, instance.gid).map_err(chain)?;
        // The last step that can fail: whoever has a network has a supervisor, with which it goes.
        if let Some((flows, own)) = &network {
            flows.open_network(*own, instance.gid).await.map_err(|error| error.to_string())?;
        }
        let served = dedicated::serve(listener, instance, self.sources.clone(), Arc::clone(&self.table));
        let desk = Desk(tokio::spawn(served));
        start.records.change(workload.as_str(), |record| (record.number, record.user) = (Some(seat.number), seat.user));
        let running =
            Running::new(start, workload.to_string(), workload.to_string(), config, network, seat.user, left());
        lock(&self.state).running.insert(workload.clone(), (running, desk));
        Ok(())
    }

    /// Makes the folders of an instance and writes its configuration.
    fn prepare(&self, instance: &Instance, ports: Ports, address: Option<Ipv4Addr>) -> Result<PathBuf, String> {
        let template = fs::read_to_string(&self.template).map_err(|error| {
            format!("cannot read {}: {error}; name it with --dedicated-config", self.template.display())
        })?;
        let folder = self.dir.join(instance.workload.as_str());
        let own = folder.join(OWN);
        let facts = Facts {
            instance,
            ports,
            address,
            own: &own,
            guest_root: &self.guest_root,
            runs_as: self.users.map(|_| (instance.uid, instance.gid)),
            has_credentials: self.sources.credentials.is_some(),
        };
        let text = config::of_instance(&template, &facts)
            .map_err(|mistake| format!("{}: {mistake}", self.template.display()))?;
        let config = folder.join("supervisor.toml");
        let write = || {
            // Each instance passes through both; what is there already is the operator's to set.
            if !self.dir.exists() {
                folders::make(&self.dir, 0o755, None, None)?;
            }
            folders::make(&folder, 0o755, None, None)?;
            handover::hand_over(&own, instance.uid, instance.gid)?;
            fs::write(&config, text)?;
            fs::set_permissions(&config, fs::Permissions::from_mode(0o644))
        };
        write().map_err(|error: io::Error| format!("cannot prepare {}: {error}", folder.display()))?;
        Ok(config)
    }

    pub(super) fn take_all(&self) -> Vec<Running> {
        std::mem::take(&mut lock(&self.state).running).into_values().map(|(running, _desk)| running).collect()
    }

    pub(super) fn status(&self) -> Vec<SupervisorStatus> {
        lock(&self.state).running.values().map(|(running, _)| running.status()).collect()
    }
}

/// An error with its causes.
fn chain(error: sockets::SocketError) -> String {
    format!("{:#}", anyhow::Error::from(error))
}

#[cfg(test)]
mod tests;
