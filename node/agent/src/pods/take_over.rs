//! What an agent before us has left: pods as they were placed last, and guests that run, if it has kept them. A guest that can go on does,
//! with its generation, boot token, address and route, so that supervisors see nothing change. What has to go, or to change, is drained then
//! as ever. A guest that cannot go on ends here, and the log says why.

use std::collections::BTreeMap;
use std::net::IpAddr;

use nova_proto::control::State;
use nova_proto::ids::BootToken;
use serde::Deserialize;
use serde_json::{Value, json};

use super::endpoint::endpoint;
use super::{Goal, Node, PodDirs, DesiredState};
use crate::children::{PodRecord, ProcessRecord};
use crate::guest::Guest;
use crate::history::Step;
use crate::load;
use crate::net::flows::DedicatedNetwork;
use crate::placement::Placement;
use crate::table::SlotKey;

/// What names the network of a dedicated supervisor in a link.
const NETWORK_KEY: &str = "network";

/// A guest that goes on under this agent.
#[derive(Debug)]
pub(crate) struct AdoptedGuest {
    /// What supervisors were told last.
    pub(super) placement: Placement,
    pub(super) guest: Guest,
    pub(super) generation: u64,
    pub(super) token: BootToken,
    pub(super) published_state: State,
    pub(super) routed: bool,
}

/// The addresses of guests that may go on.
pub(crate) fn adoptable_addresses(records: &BTreeMap<String, PodRecord>) -> impl Iterator<Item = IpAddr> {
    let boots = records.values().filter_map(|record| record.boot.as_ref());
    boots.filter_map(|boot| load::from_stored(&boot.placement).ok()).map(|placement| placement.endpoint.ip)
}

impl Node {
    /// Takes over what is `left`, and returns the pods to go on with. It must have happened before the first supervisor connects: a
    /// snapshot ends every endpoint that it does not have.
    pub(crate) async fn adopt_all(&self, records: BTreeMap<String, PodRecord>) -> Vec<DesiredState> {
        let pod_processes = records.values().flat_map(|record| record.processes.iter().cloned());
        let known: Vec<ProcessRecord> = pod_processes.chain(self.supervisors.orphan_processes()).collect();
        self.children.markers.stop_strays(&known).await;
        let (mut pods, mut adopted, mut cleanups) = (Vec::new(), Vec::new(), Vec::new());
        for (pod_uid, record) in records {
            self.restore_generation(&pod_uid, record.generation);
            let desired = DesiredState::from_record(&pod_uid, record.placed.as_ref());
            let (guest, missing) = self.guests.adopt(&record).await;
            match missing.map_or_else(|| self.check_adoptable(&pod_uid, &record), Err) {
                Ok((placement, token, published_state)) => {
                    // A machine that somebody else has started says it itself.
                    if let Some(cid) = guest.cid().or_else(|| record.boot.as_ref()?.cid) {
                        self.children.cids.reserve(&pod_uid, cid);
                    }
                    let routed = record.boot.is_some_and(|boot| boot.routed.is_some());
                    let generation = record.generation;
                    adopted.push(placement.clone());
                    pods.push(desired.unwrap_or_else(|| DesiredState { goal: Goal::Removed, ..DesiredState::new(placement.clone()) }));
                    self.adopt(AdoptedGuest { placement, guest, generation, token, published_state, routed });
                }
                Err(reason) => {
                    pods.extend(desired);
                    cleanups.push(self.abandon(pod_uid, record, guest, reason));
                }
            }
        }
        if let Some(syscalls) = &self.syscalls {
            syscalls.publish();
        }
        futures_util::future::join_all(cleanups).await;
        for placement in adopted {
            if let Err(error) = self.ensure_supervisor(&placement).await {
                self.history.record(placement.pod_uid(), 0, Step::Failed, error);
            }
        }
        pods
    }

    /// How the guest of `placement` and its supervisor reach each other, and in which network the latter has the address. An agent of another
    /// version must be able to read it.
    pub(super) fn link_record(&self, placement: &Placement) -> Value {
        let ports = self.link_ports(placement);
        let mut link =
            json!({"host": ports.host, "guest": ports.guest, "syscalls": ports.syscalls, "guests": self.guests.name()});
        if let Some(network) = self.managed_workload(placement).and_then(|workload| self.supervisors.network_of(workload)) {
            link[NETWORK_KEY] = json!(network);
        }
        link
    }

    /// The boot that can go on, with the placement that it has and what supervisors were told; or why it cannot.
    fn check_adoptable(&self, pod_uid: &str, record: &PodRecord) -> Result<(Placement, BootToken, State), String> {
        let Some(boot) = &record.boot else { return Err("it had not started, or was about to stop".into()) };
        let token = boot.token.as_deref().ok_or("the agent before kept nothing: it ran without --keep")?;
        if !self.children.outlive_agent {
            return Err("this agent keeps nothing: it runs without --keep".into());
        }
        let placement =
            load::from_stored(&boot.placement).map_err(|reason| format!("its placement is not readable: {reason}"))?;
        let token = hex::decode(token).ok().and_then(|token| token.try_into().ok()).map(BootToken);
        let token = token.ok_or("its boot token is not readable")?;
        let published_state = State::try_from(boot.told).ok().filter(|published_state| *published_state != State::Unspecified);
        let published_state = published_state.ok_or("what supervisors were told of it is not readable")?;
        if boot.link != self.link_record(&placement) {
            return Err("this agent has other ports or another kind of guests".into());
        }
        if !self.children.users.reserve(pod_uid, boot.vmm_user) {
            return Err("its VMM runs as a user that --vmm-users does not have".into());
        }
        // The last step: whoever has the address gives it back.
        match self.ipam.try_acquire(placement.endpoint.ip, pod_uid) {
            Ok(()) => Ok((placement, token, published_state)),
            Err(_) => Err("its address is another pod's".into()),
        }
    }

    fn adopt(&self, adopted: AdoptedGuest) {
        let AdoptedGuest { placement, guest, generation, token, published_state, .. } = &adopted;
        let (pod_uid, generation) = (placement.pod_uid().to_owned(), *generation);
        let backend = self.backend(placement);
        if let Some(syscalls) = &self.syscalls {
            syscalls.register_adopted(placement, generation, &token.0, &backend);
        }
        // Its supervisors serve it, and have not called us yet. One that somebody else starts for it has at least the first slot.
        let slots = if placement.dedicated { 1 } else { self.ports.host.len() };
        let dedicated = placement.dedicated_workload().map(ToString::to_string).unwrap_or_default();
        for slot in (0..2).take(slots) {
            self.table.register_disconnected(SlotKey { dedicated: dedicated.clone(), slot });
        }
        let socket = self.delivery.resolve(placement);
        self.table.upsert(endpoint(placement, generation, &token.0, *published_state, &backend, socket.as_ref()));
        let pids: Vec<_> = guest.pids().iter().map(|(name, pid)| format!("{name} {pid}")).collect();
        self.history.record(&pod_uid, generation, Step::Adopted, pids.join(", "));
        self.adopted().insert(pod_uid, adopted);
    }

    /// Ends what is left of a guest, and gives back what the node held for it. Its address rests already.
    async fn abandon(&self, pod_uid: String, record: PodRecord, guest: Guest, reason: String) {
        let placement = record.boot.as_ref().and_then(|boot| load::from_stored(&boot.placement).ok());
        if let Some((flows, placement)) = self.flows.as_ref().zip(placement)
            && let Err(error) = flows.remove(placement.endpoint.ip).await
        {
            self.history.record(&pod_uid, record.generation, Step::Failed, error.to_string());
        }
        if record.boot.is_some() || !record.processes.is_empty() {
            guest.stop().await;
            self.history.record(&pod_uid, record.generation, Step::GuestStopped, format!("not taken over: {reason}"));
            self.children.on_guest_exit(&pod_uid);
            let shared = self.guest_root.join(&pod_uid);
            PodDirs { shared, private: self.run_dir.join("pods").join(&pod_uid), gid: None }.remove(true);
        }
        self.children.users.release(&pod_uid).await;
        if let Some(boot) = record.boot
            && let Some(address) = boot.routed
            && let Err(error) = self.routes.remove(address, DedicatedNetwork::deserialize(&boot.link[NETWORK_KEY]).ok()).await
        {
            self.history.record(&pod_uid, record.generation, Step::Failed, error.to_string());
        }
        self.children.on_pod_removed(&pod_uid);
    }
}
