//! The per-pod task that drives the pod lifecycle.
//!
//! ```text
//! start:   lease IP -> directories -> guest -> PENDING -(HEALTHY)-> READY -(SERVING)-> running
//! stop:    DRAINING -(all slots DRAINED, or timeout)-> app exits -> remove -> stop guest -> cleanup -> IP cooldown
//! restart: DRAINING -> app exits -> stop guest -> new guest -> PENDING with a higher generation and the same IP
//! ```
//!
//! A pod is marked ready only after a supervisor has shown that it can reach it. A guest is not stopped while a
//! supervisor may still have connections to it, unless the drain timeout has elapsed.

mod boot;
mod exit;
mod flows;
mod persist;
mod resources;
mod shutdown;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::error_chain::format_error_chain;
use nova_proto::control::{self, State};
use tokio::sync::watch;
use tokio::time::Instant;

use self::exit::EndedBoot;
use super::endpoint::endpoint;
use super::{DesiredState, Goal, Node, Phase, PodStatus, SandboxAssignment};
use crate::control::generation::changed_immutable_field;
use crate::guest::{Accel, Guest, PodDirs, VolumeClaim, wait_for_relay};
use crate::history::Step;
use crate::lock;
use crate::net::flows::IngressMode;
use crate::placement::Placement;
use crate::pods::FailureReason;

pub(super) struct PodActor {
    node: Arc<Node>,
    desired_rx: watch::Receiver<DesiredState>,
    acks: watch::Receiver<()>,
    /// Notified when the switch has lost the pod's flows.
    flow_losses: Option<watch::Receiver<()>>,
    status: watch::Sender<PodStatus>,
    dirs: PodDirs,
    instance: Option<PodInstance>,
    /// Node resources held for the pod, which persist across guest restarts.
    resources: Option<PodResources>,
    /// The last boot, from its end until the next one.
    ended: Option<EndedBoot>,
    /// The delay before the last restart by the restart policy.
    backoff: Duration,
    /// The last sandbox assignment that was acted on.
    last_sandbox: Option<SandboxAssignment>,
}

/// The state of one boot of the pod's guest.
struct PodInstance {
    placement: Placement,
    restarts: u64,
    generation: u64,
    token: [u8; 16],
    guest: Guest,
    published_state: State,
    /// Deadline for supervisors to connect. After adoption they first have to reconnect to this agent process.
    reconnect_deadline: Instant,
    /// Whether the pod's managed supervisor has been started, or none is needed.
    supervisor_started: bool,
    started: Instant,
    /// Whether the guest is known to have started its relay.
    is_connected: bool,
    /// Whether a previous agent process had begun to stop the guest.
    was_stopping: bool,
    _volumes: Option<VolumeClaim>,
}

/// A pod's endpoint table entry, IP address, route and flows.
#[derive(Clone, Copy)]
struct PodResources {
    generation: u64,
    address: IpAddr,
    routed: bool,
    /// The traffic that OVS admits, if there is a switch.
    flow_mode: Option<IngressMode>,
    /// Whether a previous agent process may have installed flows.
    inherited: bool,
    /// Whether the last flow update failed and must be retried.
    flow_update_failed: bool,
}

impl PodInstance {
    /// Returns whether `next` changes the address or supervisor, in which case all node resources must be released
    /// first.
    fn relocates(&self, next: &Placement) -> bool {
        let current = &self.placement;
        current.endpoint.ip != next.endpoint.ip || current.dedicated_workload() != next.dedicated_workload()
    }

    /// Returns whether the guest must restart. Within one generation, supervisors reject transitions out of `DRAINING`
    /// and from `READY` to `PENDING`.
    fn is_stale(&self, desired: &DesiredState, node: &Node) -> bool {
        let is_regression =
            self.published_state == State::Ready && desired.placement.endpoint.state == nova_model::State::Pending;
        is_regression
            || self.published_state == State::Draining
            || self.restarts != desired.restarts
            || self.placement.needs_restart(&desired.placement)
            || desired.placement.endpoint.generation > self.generation
            || self.changes_immutable_field(&desired.placement, node)
    }

    /// Returns whether `next` changes a field that is immutable within a generation, such as the identity.
    fn changes_immutable_field(&self, next: &Placement, node: &Node) -> bool {
        if self.placement == *next {
            return false;
        }

        let before = self.endpoint_for(&self.placement, node);
        let after = self.endpoint_for(next, node);
        changed_immutable_field(&before, &after).is_some()
    }

    /// Returns the endpoint that this boot would publish for `placement`.
    fn endpoint_for(&self, placement: &Placement, node: &Node) -> control::Endpoint {
        let socket = node.delivery.resolve(placement);
        endpoint(placement, self.generation, &self.token, self.published_state, node, socket.as_ref())
    }
}

impl PodResources {
    /// Returns the resources of a pod that has no route or flows yet.
    fn new(generation: u64, address: IpAddr) -> Self {
        Self { generation, address, routed: false, flow_mode: None, inherited: false, flow_update_failed: false }
    }
}

impl PodActor {
    pub(super) fn new(
        node: Arc<Node>,
        desired_rx: watch::Receiver<DesiredState>,
        status: watch::Sender<PodStatus>,
        dirs: PodDirs,
    ) -> Self {
        let acks = node.table.pod_changes(&status.borrow().pod_uid);
        let flow_losses = node.flows.as_ref().map(|flows| flows.subscribe_flow_loss());
        Self {
            node,
            desired_rx,
            acks,
            flow_losses,
            status,
            dirs,
            instance: None,
            resources: None,
            ended: None,
            backoff: Duration::ZERO,
            last_sandbox: None,
        }
    }

    pub(super) async fn run(mut self) {
        self.resume();
        loop {
            self.acks.mark_unchanged();
            let desired = self.desired_rx.borrow_and_update().clone();
            if desired.is_up() {
                self.reconcile_up(&desired).await;
            } else {
                // Pods stay placed while the agent stops.
                let is_unplaced = self.node.children.pods.get(&self.uid()).is_some_and(|pod| pod.placed.is_none());
                self.reconcile_down(desired.goal).await;
                if is_unplaced {
                    if let Some(images) = &self.node.images {
                        images.remove_container(&self.uid()).await;
                    }
                    self.forget_end(0);
                }

                // There is no await between this check and the return, so a concurrent revival is either seen here or
                // finds the task finished.
                let is_gone = |goal| matches!(goal, Goal::Removed | Goal::Killed);
                if is_gone(desired.goal) && is_gone(self.desired_rx.borrow().goal) {
                    self.node.children.on_pod_removed(&self.uid());
                    self.node.delivery.forget(&self.uid());
                    lock(&self.node.generations).on_pod_removed(&self.uid());
                    tracing::debug!(pod = self.uid(), "removed pod");
                    return;
                }
            }

            self.wait().await;
        }
    }

    /// Takes one step towards the desired running state. The caller waits for acknowledgements.
    async fn reconcile_up(&mut self, desired: &DesiredState) {
        if !self.may_start(desired) {
            return;
        }

        if let Some(instance) = &self.instance
            && instance.is_stale(desired, &self.node)
        {
            let relocating = instance.relocates(&desired.placement);
            tracing::debug!(pod = self.uid(), generation = instance.generation, relocating, "replacing outdated guest");
            self.stop_instance(desired.goal, relocating).await;
            if relocating {
                // Files left by one supervisor must not be visible to the next.
                self.dirs.remove(true);
            }

            self.desired_rx.mark_changed();
            return;
        }

        if self.instance.is_none() {
            // No sandbox can run an image, so such a pod fails without waiting.
            let kind = self.node.guests.kind_of(&desired.placement);
            let needs_sandbox = kind.waits_for_sandbox() && desired.placement.guest.image.is_none();
            if needs_sandbox && (desired.sandbox.is_none() || desired.sandbox == self.last_sandbox) {
                let generation = self.status.borrow().generation;
                let reason = "waiting for `nova-agent sandbox` to assign a sandbox";
                return self.set_status(Phase::Starting, generation, reason);
            }

            self.start(desired).await;
        }

        self.ensure_supervisor().await;
        self.ensure_route().await;
        self.update_flows(&desired.placement).await;
        self.advance(desired);
    }

    async fn start(&mut self, desired: &DesiredState) {
        let placement = desired.placement.clone();
        let generation = self.node.next_generation(placement.pod_uid(), placement.endpoint.generation);
        if !self.acquire_address(&placement, generation).await {
            return;
        }

        self.last_sandbox.clone_from(&desired.sandbox);
        self.set_status(Phase::Starting, generation, "");

        let token = match boot_token(&placement) {
            Ok(token) => token,
            Err(error) => return self.fail(desired, generation, FailureReason::VmBootFailed, &error.to_string()),
        };

        let assigned = desired.sandbox.as_ref().map(|entry| entry.sandbox.as_str());
        let sandbox = desired.placement.sandbox.as_ref().map(|sandbox| sandbox.id.as_str()).or(assigned);
        let (guest, volumes) = match self.boot(&placement, token, generation, sandbox).await {
            Ok(booted) => booted,
            Err(error) => {
                self.unregister().await;
                self.dirs.remove(true);
                self.release_address();
                return self.fail(desired, generation, error.reason(), &format_error_chain(&error));
            }
        };

        if let Some(resources) = &mut self.resources {
            resources.generation = generation;
            resources.flow_mode = None;
            resources.inherited = false;
        }

        self.instance = Some(PodInstance {
            placement,
            restarts: desired.restarts,
            generation,
            token,
            guest,
            published_state: State::Unspecified,
            reconnect_deadline: Instant::now(),
            supervisor_started: true,
            started: Instant::now(),
            is_connected: false,
            was_stopping: false,
            _volumes: volumes,
        });

        self.publish(State::Pending, Step::Pending);
        if let Some(instance) = &mut self.instance
            && let Err(error) = instance.guest.configure().await
        {
            // Skip the drain: the guest is in an unknown state and nothing would acknowledge it.
            self.stop_instance(Goal::Killed, true).await;
            return self.fail(desired, generation, FailureReason::VmBootFailed, &error.to_string());
        }

        self.set_status(Phase::Pending, generation, "waiting for a supervisor to reach the guest");
    }

    /// Leases the pod's IP address. Returns `false` if the desired state changes while waiting.
    async fn acquire_address(&mut self, placement: &Placement, generation: u64) -> bool {
        let node = Arc::clone(&self.node);
        let ip = placement.endpoint.ip;
        let uid = placement.pod_uid();

        // During a restart the table still holds the previous generation, which is removed if this boot fails.
        let resources = self.resources.unwrap_or(PodResources::new(generation, ip));
        self.resources = Some(PodResources { address: ip, flow_update_failed: false, ..resources });

        if node.ipam.try_acquire(ip, uid).is_ok() {
            return true;
        }

        node.history.record(placement.pod_uid(), generation, Step::WaitingForIp, placement.endpoint.ip.to_string());
        self.set_status(Phase::WaitingForIp, generation, "address is held by another pod or in cooldown");

        tokio::select! {
            () = node.ipam.acquire(ip, uid) => true,
            _ = self.desired_rx.changed() => {
                self.desired_rx.mark_changed();
                false
            }
        }
    }

    /// Advances the published endpoint state as far as the acknowledgements allow.
    fn advance(&mut self, desired: &DesiredState) {
        let Some(instance) = &mut self.instance else { return };
        let changed = instance.placement != desired.placement;
        instance.placement = desired.placement.clone();
        if changed && let Some(syscalls) = &self.node.syscalls {
            syscalls.update_recorded_images(&instance.placement);
        }

        let uid = instance.placement.pod_uid().to_owned();
        let generation = instance.generation;
        let published_state = instance.published_state;
        let table = Arc::clone(&self.node.table);
        let reached = |phases: &[control::Phase]| table.any_reached(&uid, generation, phases);

        if desired.placement.endpoint.state == nova_model::State::Pending {
            if changed {
                self.publish(State::Pending, Step::Pending);
            }
            return self.set_status(Phase::Pending, generation, "placement state is pending");
        }

        match published_state {
            State::Pending if self.is_open() && reached(&[control::Phase::Healthy, control::Phase::Serving]) => {
                self.node.history.record(&uid, generation, Step::Healthy, "");
                self.publish(State::Ready, Step::Ready);
                self.set_status(Phase::Ready, generation, "waiting for a supervisor to serve it");
            }
            _ if changed => self.publish(published_state, Step::Updated),
            _ => {}
        }

        if published_state == State::Ready {
            // A supervisor serves a pod without ports before its guest has booted.
            let is_connected = self.check_connected();
            self.update_running(&uid, generation, is_connected && reached(&[control::Phase::Serving]));
        }
    }

    /// Marks the pod running once a supervisor confirms `READY` with `SERVING`. The pod stays running while a
    /// supervisor is disconnected or restarting.
    fn update_running(&self, uid: &str, generation: u64, is_serving: bool) {
        let was_running = self.status.borrow().phase == Phase::Running;
        if is_serving && !was_running {
            self.node.history.record(uid, generation, Step::Running, "");
            self.set_status(Phase::Running, generation, "");
        }
    }

    /// Waits for a desired state change, an acknowledgement, a retry, a restart or an unexpected guest exit.
    async fn wait(&mut self) {
        let guest_exit = async {
            match &self.instance {
                Some(instance) => instance.guest.wait_for_exit().await,
                None => std::future::pending().await,
            }
        };

        let supervisor_pending = self.instance.as_ref().is_some_and(|instance| !instance.supervisor_started);
        let needs_retry = supervisor_pending || self.resources.is_some_and(|resources| resources.flow_update_failed);

        let relay_ready = async {
            match &self.instance {
                Some(instance) if instance.published_state == State::Ready && !instance.is_connected => {
                    wait_for_relay(&self.node.guests.kind_of(&instance.placement).console_log(&self.dirs)).await
                }
                _ => std::future::pending().await,
            }
        };

        let wake_at = self.restart_time();
        tokio::select! {
            _ = self.desired_rx.changed() => return self.desired_rx.mark_changed(),
            _ = self.acks.changed() => return,
            () = Self::retry_delay(needs_retry) => return,
            () = Self::flows_lost(&mut self.flow_losses) => return self.invalidate_flows(),
            () = tokio::time::sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => return,
            _ = relay_ready => {
                self.check_connected();
                return;
            }
            _ = guest_exit => {}
        }

        self.on_guest_exit().await;
    }

    fn publish(&mut self, state: State, step: Step) {
        let Some(instance) = &mut self.instance else { return };
        instance.published_state = state;
        self.node.persist_instance(instance, self.resources.is_some_and(|resources| resources.routed));

        let socket = self.node.delivery.resolve(&instance.placement);
        let entry =
            endpoint(&instance.placement, instance.generation, &instance.token, state, &self.node, socket.as_ref());
        self.node.table.upsert(entry);

        self.status.send_modify(|status| status.socket = socket);
        self.node.history.record(instance.placement.pod_uid(), instance.generation, step, "");
    }

    fn set_status(&self, phase: Phase, generation: u64, reason: &str) {
        let pids = self.instance.as_ref().map(|instance| instance.guest.pids()).unwrap_or_default();
        let address = self.desired_rx.borrow().placement.endpoint.ip.to_string();

        let booted = match &self.instance {
            Some(instance) => Some(&instance.placement),
            None => self.ended.as_ref().map(|ended| &ended.placement),
        };
        let sandbox = booted.and_then(|placement| placement.sandbox.as_ref());

        self.status.send_modify(|status| {
            if status.phase != phase {
                tracing::debug!(pod = status.pod_uid, generation, from = ?status.phase, to = ?phase, "phase changed");
            }

            status.sandbox = sandbox.map(|sandbox| sandbox.id.clone());
            status.accel = if pids.is_empty() { None } else { Accel::recorded_in(&status.private_dir) };
            status.phase = phase;
            status.failure = None;
            status.generation = generation;
            status.reason = reason.to_owned();
            status.workload_ip = address;
            status.pids = pids.iter().map(|(name, pid)| ((*name).to_owned(), *pid)).collect();
        });
    }
}

/// Returns the placement's fixed boot token, or else a random one.
fn boot_token(placement: &Placement) -> Result<[u8; 16], getrandom::Error> {
    if let Some(token) = placement.boot_token {
        return Ok(token.0);
    }

    let mut token = [0; 16];
    getrandom::fill(&mut token)?;
    Ok(token)
}
