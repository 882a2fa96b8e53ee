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
use super::{Goal, Node, PodFolders, Wanted};
use crate::children::{PodRecord, Process};
use crate::guest::Guest;
use crate::history::Step;
use crate::load;
use crate::net::flows::OwnNetwork;
use crate::placement::Placement;
use crate::table::SlotKey;

/// What names the network of a dedicated supervisor in a link.
const NETWORK: &str = "network";

/// A guest that goes on under this agent.
#[derive(Debug)]
pub(crate) struct Adopted {
    /// What supervisors were told last.
    pub(super) placement: Placement,
    pub(super) guest: Guest,
    pub(super) generation: u64,
    pub(super) token: BootToken,
    pub(super) told: State,
    pub(super) routed: bool,
}

/// The addresses of guests that may go on.
pub(crate) fn addresses(left: &BTreeMap<String, PodRecord>) -> impl Iterator<Item = IpAddr> {
    let boots = left.values().filter_map(|record| record.boot.as_ref());
    boots.filter_map(|boot| load::read_back(&boot.placement).ok()).map(|placement| placement.endpoint.ip)
}

impl Node {
    /// Takes over what is `left`, and returns the pods to go on with. It must have happened before the first supervisor connects: a
    /// snapshot ends every endpoint that it does not have.
    pub(crate) async fn take_over(&self, left: BTreeMap<String, PodRecord>) -> Vec<Wanted> {
        let of_pods = left.values().flat_map(|record| record.processes.iter().cloned());
        let known: Vec<Process> = of_pods.chain(self.supervisors.left_processes()).collect();
        self.children.marks.end_all_but(&known).await;
        let (mut pods, mut adopted, mut ends) = (Vec::new(), Vec::new(), Vec::new());
        for (pod_uid, record) in left {
            self.continue_generations(&pod_uid, record.generation);
            let wanted = Wanted::read_back(&pod_uid, record.placed.as_ref());
            let (guest, missing) = self.guests.adopt(&record).await;
            match missing.map_or_else(|| self.boot_to_go_on(&pod_uid, &record), Err) {
                Ok((placement, token, told)) => {
                    // A machine that somebody else has started says it itself.
                    if let Some(cid) = guest.cid().or_else(|| record.boot.as_ref()?.cid) {
                        self.children.cids.keep(&pod_uid, cid);
                    }
                    let routed = record.boot.is_some_and(|boot| boot.routed.is_some());
                    let generation = record.generation;
                    adopted.push(placement.clone());
                    pods.push(wanted.unwrap_or_else(|| Wanted { goal: Goal::Gone, ..Wanted::new(placement.clone()) }));
                    self.adopt(Adopted { placement, guest, generation, token, told, routed });
                }
                Err(why) => {
                    pods.extend(wanted);
                    ends.push(self.give_up(pod_uid, record, guest, why));
                }
            }
        }
        if let Some(syscalls) = &self.syscalls {
            syscalls.tell();
        }
        futures_util::future::join_all(ends).await;
        for placement in adopted {
            if let Err(error) = self.settle_supervisor(&placement).await {
                self.history.add(placement.pod_uid(), 0, Step::Failed, error);
            }
        }
        pods
    }

    /// How the guest of `placement` and its supervisor reach each other, and in which network the latter has the address. An agent of another
    /// version must be able to read it.
    pub(super) fn link(&self, placement: &Placement) -> Value {
        let ports = self.link_ports(placement);
        let mut link =
            json!({"host": ports.host, "guest": ports.guest, "syscalls": ports.syscalls, "guests": self.guests.name()});
        if let Some(own) = self.own_supervisor(placement).and_then(|workload| self.supervisors.network_of(workload)) {
            link[NETWORK] = json!(own);
        }
        link
    }

    /// The boot that can go on, with the placement that it has and what supervisors were told; or why it cannot.
    fn boot_to_go_on(&self, pod_uid: &str, record: &PodRecord) -> Result<(Placement, BootToken, State), String> {
        let Some(boot) = &record.boot else { return Err("it had not started, or was about to stop".into()) };
        let token = boot.token.as_deref().ok_or("the agent before kept nothing: it ran without --keep")?;
        if !self.children.are_kept {
            return Err("this agent keeps nothing: it runs without --keep".into());
        }
        let placement =
            load::read_back(&boot.placement).map_err(|why| format!("its placement is not readable: {why}"))?;
        let token = hex::decode(token).ok().and_then(|token| token.try_into().ok()).map(BootToken);
        let token = token.ok_or("its boot token is not readable")?;
        let told = State::try_from(boot.told).ok().filter(|told| *told != State::Unspecified);
        let told = told.ok_or("what supervisors were told of it is not readable")?;
        if boot.link != self.link(&placement) {
            return Err("this agent has other ports or another kind of guests".into());
        }
        if !self.children.users.keep(pod_uid, boot.vmm_user) {
            return Err("its VMM runs as a user that --vmm-users does not have".into());
        }
        // The last step: whoever has the address gives it back.
        match self.ipam.try_acquire(placement.endpoint.ip, pod_uid) {
            Ok(()) => Ok((placement, token, told)),
            Err(_) => Err("its address is another pod's".into()),
        }
    }

    fn adopt(&self, adopted: Adopted) {
        let Adopted { placement, guest, generation, token, told, .. } = &adopted;
        let (pod_uid, generation) = (placement.pod_uid().to_owned(), *generation);
        let backend = self.backend(placement);
        if let Some(syscalls) = &self.syscalls {
            syscalls.note(placement, generation, &token.0, &backend);
        }
        // Its supervisors serve it, and have not called us yet. One that somebody else starts for it has at least the first slot.
        let slots = if placement.dedicated { 1 } else { self.ports.host.len() };
        let dedicated = placement.own_supervisor().map(ToString::to_string).unwrap_or_default();
        for slot in (0..2).take(slots) {
            self.table.note_away(SlotKey { dedicated: dedicated.clone(), slot });
        }
        let socket = self.delivery.decide(placement);
        self.table.upsert(endpoint(placement, generation, &token.0, *told, &backend, socket.as_ref()));
        let pids: Vec<_> = guest.pids().iter().map(|(name, pid)| format!("{name} {pid}")).collect();
        self.history.add(&pod_uid, generation, Step::Adopted, pids.join(", "));
        self.adopted().insert(pod_uid, adopted);
    }

    /// Ends what is left of a guest, and gives back what the node held for it. Its address rests already.
    async fn give_up(&self, pod_uid: String, record: PodRecord, guest: Guest, why: String) {
        let placement = record.boot.as_ref().and_then(|boot| load::read_back(&boot.placement).ok());
        if let Some((flows, placement)) = self.flows.as_ref().zip(placement)
            && let Err(error) = flows.remove(placement.endpoint.ip).await
        {
            self.history.add(&pod_uid, record.generation, Step::Failed, error.to_string());
        }
        if record.boot.is_some() || !record.processes.is_empty() {
            guest.stop().await;
            self.history.add(&pod_uid, record.generation, Step::GuestStopped, format!("not taken over: {why}"));
            self.children.guest_ended(&pod_uid);
            let shared = self.guest_root.join(&pod_uid);
            PodFolders { shared, own: self.run_dir.join("pods").join(&pod_uid), gid: None }.remove(true);
        }
        self.children.users.take_back(&pod_uid).await;
        if let Some(boot) = record.boot
            && let Some(address) = boot.routed
            && let Err(error) = self.routes.remove(address, OwnNetwork::deserialize(&boot.link[NETWORK]).ok()).await
        {
            self.history.add(&pod_uid, record.generation, Step::Failed, error.to_string());
        }
        self.children.pod_has_gone(&pod_uid);
    }
}
