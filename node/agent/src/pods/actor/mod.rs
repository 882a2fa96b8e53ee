//! One task per pod walks it through its life:
//!
//! ```text
//! address -> folders -> guest -> PENDING -(HEALTHY)-> READY -(SERVING)-> running
//! running -> DRAINING -(DRAINED by every slot, or time)-> app ends -> remove -> guest stopped -> folders gone -> address rests
//! restart: DRAINING -> app ends -> guest stopped -> guest -> PENDING with a higher generation; the address is kept
//! ```
//!
//! The supervisor never learns that a pod is ready before it has proven that it can reach it, and a guest is never
//! stopped while a supervisor may still hold connections to it, unless the drain time is over.

mod anew;
mod farewell;
mod hold;
mod lasting;
mod passage;

use std::net::IpAddr;
use std::sync::Arc;

use nova_proto::control;
use nova_proto::control::State;
use tokio::sync::watch;
use tokio::time::Instant;

use super::endpoint::endpoint;
use super::{Entry, Goal, Node, Phase, PodStatus, Wanted};
use crate::failure::{Failure, NoProfile};
use crate::guest::{Boot, Guest, PodFolders};
use crate::history::Step;
use crate::net::flows::Passage;
use crate::placement::Placement;

pub(super) struct Actor {
    node: Arc<Node>,
    orders: watch::Receiver<Wanted>,
    acks: watch::Receiver<u64>,
    /// Tells when the switch has lost the pod's flows.
    losses: Option<watch::Receiver<()>>,
    status: watch::Sender<PodStatus>,
    folders: PodFolders,
    life: Option<Life>,
    /// What the node holds for the pod, also between two boots.
    held: Option<Held>,
    /// The order that failed: not tried again until there is another one.
    failed: Option<Wanted>,
    /// The last order to enter a sandbox that was followed.
    entered: Option<Entry>,
}

/// One boot of the pod.
struct Life {
    placement: Placement,
    restarts: u64,
    generation: u64,
    token: [u8; 16],
    guest: Guest,
    told: State,
    /// By when its supervisors are connected, if they can be: those of an agent before us call this one first.
    heard_by: Instant,
    /// Whether the supervisor that we start for it was started, or none is to be.
    is_settled: bool,
}

/// An endpoint in the table, and the address in it.
#[derive(Clone, Copy)]
struct Held {
    generation: u64,
    address: IpAddr,
    routed: bool,
    /// What the switch lets in, where there is one.
    passage: Option<Passage>,
    /// Whether an agent before us may have given it flows.
    inherited: bool,
    /// Whether the switch refused more than that.
    refused: bool,
}

impl Actor {
    pub(super) fn new(
        node: Arc<Node>,
        orders: watch::Receiver<Wanted>,
        status: watch::Sender<PodStatus>,
        folders: PodFolders,
    ) -> Self {
        let acks = node.table.changes();
        let losses = node.flows.as_ref().map(|flows| flows.losses());
        Self { node, orders, acks, losses, status, folders, life: None, held: None, failed: None, entered: None }
    }

    pub(super) async fn run(mut self) {
        self.resume();
        loop {
            self.acks.mark_unchanged();
            let wanted = self.orders.borrow_and_update().clone();
            if self.failed.as_ref().is_some_and(|failed| *failed != wanted) {
                self.failed = None;
            }
            if wanted.is_up() {
                self.go_up(&wanted).await;
            } else {
                self.take_down(wanted.goal).await;
                // No await between this look and the return: an order that brings the pod back is seen, or finds no task.
                if matches!(self.orders.borrow().goal, Goal::Gone | Goal::Killed) {
                    self.node.children.pod_has_gone(&self.uid());
                    self.node.delivery.forget(&self.uid());
                    return;
                }
            }
            self.wait().await;
        }
    }

    /// One step towards what is wanted; waiting for answers happens outside.
    async fn go_up(&mut self, wanted: &Wanted) {
        if self.failed.is_some() {
            return;
        }
        let stale = self.life.as_ref().is_some_and(|life| life.is_stale(wanted, &self.node));
        if stale {
            let moves = self.life.as_ref().is_some_and(|life| life.moves(&wanted.placement));
            self.end_life(wanted.goal, moves).await;
            if moves {
                // What one supervisor leaves there is not for the next.
                self.folders.remove(true);
            }
            self.orders.mark_changed();
            return;
        }
        if self.life.is_none() {
            let needs_sandbox = self.node.guests.need_sandbox() && !wanted.placement.is_container();
            if needs_sandbox && (wanted.sandbox.is_none() || wanted.sandbox == self.entered) {
                let generation = self.status.borrow().generation;
                return self.show(Phase::Starting, generation, "waiting for `nova-agent sandbox` to name its sandbox");
            }
            self.start(wanted).await;
        }
        self.settle().await;
        self.route().await;
        self.let_in(&wanted.placement).await;
        self.advance(wanted);
    }

    async fn start(&mut self, wanted: &Wanted) {
        let placement = wanted.placement.clone();
        let generation = self.node.next_generation(placement.pod_uid(), placement.endpoint.generation);
        if !self.take_address(&placement, generation).await {
            return;
        }
        self.entered.clone_from(&wanted.sandbox);
        self.show(Phase::Starting, generation, "");
        let token = match placement.boot_token.map(|token| token.0).map_or_else(fresh_token, Ok) {
            Ok(token) => token,
            Err(error) => return self.fail(wanted, generation, Failure::VmBootFailed, &error.to_string()),
        };
        let sandbox = wanted.sandbox.as_ref().map(|entry| entry.sandbox.as_str());
        let guest = match self.boot(&placement, token, generation, sandbox).await {
            Ok(guest) => guest,
            Err(error) => {
                self.unregister().await;
                self.folders.remove(true);
                self.release_address();
                return self.fail(wanted, generation, Failure::of_boot(&error), &format!("{error:#}"));
            }
        };
        if let Some(held) = &mut self.held {
            held.generation = generation;
            (held.passage, held.inherited) = (None, false);
        }
        let told = State::Unspecified;
        let (restarts, heard_by) = (wanted.restarts, Instant::now());
        self.life = Some(Life { placement, restarts, generation, token, guest, told, heard_by, is_settled: true });
        self.tell(State::Pending, Step::Pending);
        let configured = match &mut self.life {
            Some(life) => life.guest.configure().await,
            None => Ok(()),
        };
        if let Err(error) = configured {
            // Whose word would a drain wait for? Nobody knows what runs in there.
            self.end_life(Goal::Killed, true).await;
            return self.fail(wanted, generation, Failure::VmBootFailed, &error.to_string());
        }
        self.show(Phase::Pending, generation, "waiting for a supervisor to reach the guest");
    }

    /// Takes the pod's address; gives up, and says no, when the order changes meanwhile.
    async fn take_address(&mut self, placement: &Placement, generation: u64) -> bool {
        let node = Arc::clone(&self.node);
        let (ip, uid) = (placement.endpoint.ip, placement.pod_uid());
        // Between two boots the table still has the former generation, which goes if this one fails.
        let nothing = Held { generation, address: ip, routed: false, passage: None, inherited: false, refused: false };
        self.held = Some(Held { address: ip, refused: false, ..self.held.unwrap_or(nothing) });
        if node.ipam.try_acquire(ip, uid).is_ok() {
            return true;
        }
        node.history.add(placement.pod_uid(), generation, Step::WaitingForIp, placement.endpoint.ip.to_string());
        self.show(Phase::WaitingForIp, generation, "the address is another pod's, or rests after one");
        tokio::select! {
            () = node.ipam.acquire(ip, uid) => true,
            _ = self.orders.changed() => {
                self.orders.mark_changed();
                false
            }
        }
    }

    async fn boot(
        &mut self,
        placement: &Placement,
        token: [u8; 16],
        generation: u64,
        sandbox: Option<&str>,
    ) -> anyhow::Result<Guest> {
        let (uid, children) = (placement.pod_uid(), &self.node.children);
        if let Some(flows) = &self.node.flows {
            // Nothing comes in that was meant for the last one with this address, whatever became of it.
            flows.remove(placement.endpoint.ip).await?;
        }
        children.guest_starts(uid, generation);
        let vmm_user = children.users.give(uid).await.map_err(anyhow::Error::msg)?;
        let cid = self.node.guests.need_cid().then(|| children.cids.give(uid)).transpose();
        let cid = cid.map_err(anyhow::Error::msg)?;
        self.node.settle_supervisor(placement).await.map_err(anyhow::Error::msg)?;
        // Only now is it certain whose group they get.
        self.folders = self.node.folders(placement);
        self.folders.make(&placement.socket_file, vmm_user)?;
        if let Some(syscalls) = &self.node.syscalls {
            // Now: its supervisor makes a socket in the pod's folder, which the guest will ask for.
            syscalls.admit(placement, generation, &token, &self.node.backend(placement)).map_err(NoProfile)?;
        }
        self.node.history.add(uid, generation, Step::FoldersMade, "");
        let ports = &self.node.link_ports(placement);
        let boot = Boot { placement, token, ports, folders: &self.folders, vmm_user, cid, children, sandbox };
        let guest = self.node.guests.start(&boot).await?;
        if let Some(cid) = guest.cid() {
            children.cids.keep(uid, cid);
        }
        let pids: Vec<_> = guest.pids().iter().map(|(name, pid)| format!("{name} {pid}")).collect();
        self.node.history.add(uid, generation, Step::GuestStarted, pids.join(", "));
        Ok(guest)
    }

    /// Tells the supervisor what the answers so far allow.
    fn advance(&mut self, wanted: &Wanted) {
        let Some(life) = &mut self.life else { return };
        let changed = life.placement != wanted.placement;
        life.placement = wanted.placement.clone();
        let (uid, generation, told) = (life.placement.pod_uid().to_owned(), life.generation, life.told);
        let table = Arc::clone(&self.node.table);
        let reached = |phases: &[control::Phase]| table.any_reached(&uid, generation, phases);
        if wanted.placement.endpoint.state == nova_model::State::Pending {
            if changed {
                self.tell(State::Pending, Step::Pending);
            }
            return self.show(Phase::Pending, generation, "placed as pending");
        }
        match told {
            State::Pending if self.is_open() && reached(&[control::Phase::Healthy, control::Phase::Serving]) => {
                self.node.history.add(&uid, generation, Step::Healthy, "");
                self.tell(State::Ready, Step::Ready);
                self.show(Phase::Ready, generation, "waiting for a supervisor to serve it");
            }
            _ if changed => self.tell(told, Step::Updated),
            _ => {}
        }
        if told == State::Ready {
            self.note_serving(&uid, generation, reached(&[control::Phase::Serving]));
        }
    }

    /// READY is our order, SERVING is the proof. A running pod stays so while a supervisor is away or restarts.
    fn note_serving(&self, uid: &str, generation: u64, serves: bool) {
        let already = self.status.borrow().phase == Phase::Running;
        if serves && !already {
            self.node.history.add(uid, generation, Step::Running, "");
            self.show(Phase::Running, generation, "");
        }
    }

    /// Waits for another order, an answer, or the guest's unexpected end.
    async fn wait(&mut self) {
        let guest_ends = async {
            match &self.life {
                Some(life) => life.guest.ended().await,
                None => std::future::pending().await,
            }
        };
        let is_unsettled = self.life.as_ref().is_some_and(|life| !life.is_settled);
        let refused = is_unsettled || self.held.is_some_and(|held| held.refused);
        let how = tokio::select! {
            _ = self.orders.changed() => return self.orders.mark_changed(),
            _ = self.acks.changed() => return,
            () = Self::again(refused) => return,
            () = Self::lost(&mut self.losses) => return self.let_in_anew(),
            how = guest_ends => how,
        };
        let generation = self.life.as_ref().map_or(0, |life| life.generation);
        let wanted = self.orders.borrow().clone();
        self.end_life(wanted.goal, true).await;
        self.fail(&wanted, generation, Failure::GuestEnded, &how);
    }

    fn tell(&mut self, state: State, step: Step) {
        let Some(life) = &mut self.life else { return };
        life.told = state;
        self.node.write_down(life, self.held.is_some_and(|held| held.routed));
        let (backend, socket) = (self.node.backend(&life.placement), self.node.delivery.decide(&life.placement));
        let told = endpoint(&life.placement, life.generation, &life.token, state, &backend, socket.as_ref());
        self.node.table.upsert(told);
        self.status.send_modify(|status| status.socket = socket);
        self.node.history.add(life.placement.pod_uid(), life.generation, step, "");
    }

    fn fail(&mut self, wanted: &Wanted, generation: u64, failure: Failure, why: &str) {
        self.node.history.add(wanted.placement.pod_uid(), generation, Step::Failed, why);
        let remedy = format!("{why}; then `nova-agent restart {}`", wanted.placement.pod_uid());
        self.show(Phase::Failed, generation, &remedy);
        self.status.send_modify(|status| status.failure = Some(failure));
        self.failed = Some(wanted.clone());
    }

    fn show(&self, phase: Phase, generation: u64, reason: &str) {
        let pids = self.life.as_ref().map(|life| life.guest.pids()).unwrap_or_default();
        let address = self.orders.borrow().placement.endpoint.ip.to_string();
        self.status.send_modify(|status| {
            status.phase = phase;
            status.failure = None;
            status.generation = generation;
            status.reason = reason.to_owned();
            status.workload_ip = address;
            status.pids = pids.iter().map(|(name, pid)| ((*name).to_owned(), *pid)).collect();
        });
    }
}

fn fresh_token() -> Result<[u8; 16], getrandom::Error> {
    let mut token = [0; 16];
    getrandom::fill(&mut token).map(|()| token)
}
