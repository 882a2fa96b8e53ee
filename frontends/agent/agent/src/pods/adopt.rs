//! Recovers the placements and running guests of a previous agent process.
//!
//! An adopted guest keeps its generation, boot token, address and route, so supervisors observe no change. Later
//! removals and changes drain it as usual. A guest that cannot be adopted is stopped and the reason is logged.

use std::collections::BTreeMap;
use std::net::IpAddr;

use nova_daemon::error_chain::format_error_chain;
use nova_proto::control::State;
use nova_proto::ids::BootToken;
use serde::Deserialize;
use serde_json::{Value, json};

use super::endpoint::endpoint;
use super::{DesiredState, Goal, Node, PodDirs};
use crate::children::{PodRecord, ProcessRecord};
use crate::console::ContainerStatus;
use crate::control::table::SlotKey;
use crate::guest::{Guest, GuestError, VolumeClaim, relay_uid};
use crate::history::Step;
use crate::lock;
use crate::net::flows::DedicatedNetwork;
use crate::placement::Placement;
use crate::pods::FailureReason;

/// Key of the dedicated supervisor's network in a link record.
const NETWORK_KEY: &str = "network";

/// A running guest adopted from a previous agent process.
#[derive(Debug)]
pub(crate) struct AdoptedGuest {
    /// The placement last published to supervisors.
    pub(super) placement: Placement,
    pub(super) guest: Guest,
    pub(super) generation: u64,
    pub(super) token: BootToken,
    pub(super) published_state: State,
    pub(super) routed: bool,
    pub(super) volumes: Option<VolumeClaim>,
}

/// The validated record of a boot that can be adopted.
struct AdoptableBoot {
    placement: Placement,
    token: BootToken,
    published_state: State,
}

/// The reason that a recorded guest cannot be adopted.
#[derive(Debug, thiserror::Error)]
enum AdoptError {
    #[error(transparent)]
    Guest(GuestError),
    #[error("invalid stored placement")]
    InvalidPlacement(#[source] serde_json::Error),
    #[error("guest had not started or was about to stop")]
    NotRunning,
    #[error("previous agent ran without --keep")]
    NoToken,
    #[error("this agent runs without --keep")]
    NotKeeping,
    #[error("invalid stored boot token")]
    InvalidToken,
    #[error("invalid stored endpoint state")]
    InvalidState,
    #[error("guest may not have received its configuration")]
    Unconfigured,
    #[error("this agent uses different ports or a different guest backend")]
    LinkChanged,
    #[error("VMM user is outside --vmm-users")]
    UserOutOfRange,
    #[error("address is held by another pod")]
    AddressInUse,
}

/// Returns the addresses of guests that may be adopted.
pub(crate) fn adoptable_addresses(records: &BTreeMap<String, PodRecord>) -> impl Iterator<Item = IpAddr> {
    let boots = records.values().filter_map(|record| record.boot.as_ref());
    boots.filter_map(|boot| Placement::deserialize(&boot.placement).ok()).map(|placement| placement.endpoint.ip)
}

impl Node {
    /// Adopts the guests in `records` and returns the desired state of each pod.
    ///
    /// Must complete before the first supervisor connects, because a snapshot removes every endpoint that it does not
    /// list.
    pub(crate) async fn adopt_all(&self, records: BTreeMap<String, PodRecord>) -> Vec<DesiredState> {
        let pod_processes = records.values().flat_map(|record| record.processes.iter().cloned());
        let known: Vec<ProcessRecord> = pod_processes.chain(self.supervisors.orphan_processes()).collect();
        tracing::debug!(pods = records.len(), processes = known.len(), "read the previous agent's records");
        self.children.markers.stop_strays(&known).await;

        let mut pods = Vec::new();
        let mut adopted = Vec::new();
        let mut cleanups = Vec::new();
        for (pod_uid, record) in records {
            self.restore_generation(&pod_uid, record.generation);
            let desired = DesiredState::from_record(&pod_uid, record.placed.as_ref());

            let (guest, missing) = self.guests.adopt(&record).await;
            let adoptable = match missing {
                Some(error) => Err(AdoptError::Guest(error)),
                None => self.check_adoptable(&pod_uid, &record),
            };

            match adoptable {
                Ok(AdoptableBoot { placement, token, published_state }) => {
                    // An externally started VM reports its own CID.
                    if let Some(cid) = guest.cid().or_else(|| record.boot.as_ref()?.cid) {
                        self.children.cids.reserve(&pod_uid, cid);
                    }

                    adopted.push(placement.clone());
                    match desired {
                        Some(desired) => pods.push(desired),
                        None => pods.push(DesiredState { goal: Goal::Removed, ..DesiredState::new(placement.clone()) }),
                    }

                    let routed = record.boot.is_some_and(|boot| boot.routed.is_some());
                    let generation = record.generation;
                    let volumes = self.images.as_ref().and_then(|images| images.claim_volumes(&placement).ok());
                    self.adopt(AdoptedGuest { placement, guest, generation, token, published_state, routed, volumes });
                }
                Err(reason) => {
                    if let Some(desired) = desired {
                        pods.push(desired);
                    }
                    cleanups.push(self.abandon(pod_uid, record, guest, format_error_chain(&reason)));
                }
            }
        }

        if let Some(syscalls) = &self.syscalls {
            syscalls.publish();
        }

        futures_util::future::join_all(cleanups).await;
        for placement in adopted {
            if let Err(error) = self.ensure_supervisor(&placement).await {
                self.history.record(placement.pod_uid(), 0, Step::Failed, format_error_chain(&error));
            }
        }

        pods
    }

    /// Describes the link between a pod's guest and its supervisor, including the supervisor's network. The format must
    /// stay readable by other agent versions.
    pub(super) fn link_record(&self, placement: &Placement) -> Value {
        let ports = self.link_ports(placement);
        let kind = self.guests.kind_of(placement);
        let guests = self.guests.recorded_name(kind);
        let mut link = json!({"host": ports.host, "guest": ports.guest, "syscalls": ports.syscalls, "guests": guests});
        if kind.has_direct_link() {
            link["relay_uid"] = json!(relay_uid());
        }

        let workload = placement.dedicated_workload();
        if let Some(network) = workload.and_then(|workload| self.supervisors.network_of(&workload)) {
            link[NETWORK_KEY] = json!(network);
        }

        link
    }

    /// Checks that a recorded boot can be adopted, or returns the reason why not.
    fn check_adoptable(&self, pod_uid: &str, record: &PodRecord) -> Result<AdoptableBoot, AdoptError> {
        let boot = match &record.boot {
            Some(boot) if record.ended.is_none() => boot,
            _ => return Err(AdoptError::NotRunning),
        };
        let token = boot.token.as_deref().ok_or(AdoptError::NoToken)?;

        if !self.children.outlive_agent {
            return Err(AdoptError::NotKeeping);
        }

        let placement = Placement::deserialize(&boot.placement).map_err(AdoptError::InvalidPlacement)?;
        let token = hex::decode(token).ok().and_then(|token| token.try_into().ok()).map(BootToken);
        let token = token.ok_or(AdoptError::InvalidToken)?;

        let published_state = match State::try_from(boot.published_state) {
            Ok(State::Unspecified) | Err(_) => return Err(AdoptError::InvalidState),
            Ok(state) => state,
        };

        let kind = self.guests.kind_of(&placement);
        if published_state == State::Pending && !kind.is_adoptable_while_pending() {
            return Err(AdoptError::Unconfigured);
        }

        if boot.link != self.link_record(&placement) {
            return Err(AdoptError::LinkChanged);
        }
        if kind.takes_vmm_user() && !self.children.users.reserve(pod_uid, boot.vmm_user) {
            return Err(AdoptError::UserOutOfRange);
        }

        // Lease the address last, so that no failure path has to release it.
        self.ipam.try_acquire(placement.endpoint.ip, pod_uid).map_err(|_| AdoptError::AddressInUse)?;
        Ok(AdoptableBoot { placement, token, published_state })
    }

    fn adopt(&self, adopted: AdoptedGuest) {
        let AdoptedGuest { placement, guest, generation, token, published_state, .. } = &adopted;
        let pod_uid = placement.pod_uid().to_owned();
        let generation = *generation;
        let backend = self.backend(placement);

        if let Some(syscalls) = &self.syscalls {
            syscalls.register_adopted(placement, generation, &token.0, &backend);
        }

        // Its supervisors are still serving it but have not reconnected yet.
        let slots = if placement.dedicated { 1 } else { self.ports.host.len() };
        let dedicated = placement.dedicated_workload().map(|workload| workload.to_string()).unwrap_or_default();
        for slot in (0..2).take(slots) {
            self.table.register_disconnected(SlotKey { dedicated: dedicated.clone(), slot });
        }

        let socket = self.delivery.resolve(placement);
        self.table.upsert(endpoint(placement, generation, &token.0, *published_state, self, socket.as_ref()));
        self.history.record(&pod_uid, generation, Step::Adopted, guest.describe_pids());
        lock(&self.adopted).insert(pod_uid, adopted);
    }

    /// Stops a guest that cannot be adopted and releases its node resources. Its address is already in cooldown.
    async fn abandon(&self, pod_uid: String, record: PodRecord, mut guest: Guest, reason: String) {
        tracing::debug!(pod = pod_uid, generation = record.generation, reason, "not adopting guest");

        let placement = record.boot.as_ref().and_then(|boot| Placement::deserialize(&boot.placement).ok());
        let was_known = record.boot.is_some() || record.ended.is_some();

        if let Some(flows) = &self.flows
            && let Some(placement) = placement
            && let Err(error) = flows.remove(placement.endpoint.ip).await
        {
            self.history.record(&pod_uid, record.generation, Step::Failed, error.to_string());
        }

        if record.boot.is_some() || !record.processes.is_empty() {
            guest.stop().await;
            self.record_abandoned(&record);
            self.history.record(&pod_uid, record.generation, Step::GuestStopped, format!("not adopted: {reason}"));
            self.children.on_guest_exit(&pod_uid);

            let shared = self.guest_root.join(&pod_uid);
            PodDirs { shared, private: self.run_dir.join("pods").join(&pod_uid), gid: None, alias: None }.remove(true);
        }

        self.children.users.release(&pod_uid).await;
        if let Some(boot) = record.boot
            && let Some(address) = boot.routed
        {
            let network = DedicatedNetwork::deserialize(&boot.link[NETWORK_KEY]).ok();
            if let Err(error) = self.routes.remove(address, network).await {
                self.history.record(&pod_uid, record.generation, Step::Failed, error.to_string());
            }
        }

        // A record without a placement can also be one that was unreadable, and then the container must survive.
        if record.placed.is_none()
            && was_known
            && let Some(images) = &self.images
        {
            images.remove_container(&pod_uid).await;
        }

        self.children.on_pod_removed(&pod_uid);
    }

    /// Records the outcome of a boot that ended while no agent ran, or has just been stopped. A container that never
    /// started simply boots again.
    fn record_abandoned(&self, record: &PodRecord) {
        let booted = record.boot.as_ref().map(|boot| &boot.placement);
        let placement = booted.or(record.placed.as_ref().map(|placed| &placed.placement));
        let Some(placement) = placement.and_then(|placement| Placement::deserialize(placement).ok()) else { return };

        let has_run = match self.container_status(&placement) {
            Some(status) => status != ContainerStatus::default(),
            None => booted.is_some(),
        };
        if record.ended.is_none() && has_run {
            let outcome = self.outcome(&placement, "stopped when the host or the node went down");
            let was_drained = record.placed.as_ref().is_some_and(|placed| placed.is_drained);
            // A bare app that the previous agent was stopping has not ended by itself.
            let was_stopping = record.boot.as_ref().is_some_and(|boot| boot.published_state == State::Draining as i32);
            if placement.guest.image.is_some() || !was_stopping {
                self.persist_end(&placement, &outcome, FailureReason::GuestEnded, was_drained);
            }
        }
    }
}
