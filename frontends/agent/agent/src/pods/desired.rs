//! The desired state of a pod and its persistence across agent restarts.

use std::path::Path;

use nova_model::spec::PodSpec;
use nova_model::{RestartPolicy, State};
use serde::Deserialize;
use serde_json::json;

use super::Node;
use crate::children::{DesiredPlacement, PodRecord};
use crate::placement::Placement;

/// The desired state of a pod.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct DesiredState {
    pub(super) placement: Placement,
    pub(super) goal: Goal,
    /// Whether a stop or a removal skips the drain and the app's grace period.
    pub(super) is_forced: bool,
    pub(super) restarts: u64,
    /// Whether the boot of the latest requested restart waits for a client to attach.
    pub(super) wait_for_attach: bool,
    /// The sandbox created by the container runtime, for externally started guests.
    pub(super) sandbox: Option<SandboxAssignment>,
}

/// A request to run a pod in a sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SandboxAssignment {
    pub(super) sandbox: String,
    /// Distinguishes requests for the same sandbox. Each is valid for one boot.
    pub(super) sequence: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// Follow the placement.
    AsPlaced,
    /// Drained by the operator.
    Stopped,
    /// Drain and remove.
    Removed,
    /// Stop and remove immediately, because the agent is exiting.
    Killed,
}

impl DesiredState {
    pub(super) fn new(placement: Placement) -> Self {
        Self { placement, goal: Goal::AsPlaced, is_forced: false, restarts: 0, wait_for_attach: false, sandbox: None }
    }

    pub(super) fn is_up(&self) -> bool {
        self.goal == Goal::AsPlaced && self.placement.endpoint.state != State::Draining
    }

    pub(super) fn skips_grace_period(&self) -> bool {
        self.is_forced || self.goal == Goal::Killed
    }

    pub(super) fn set_placement(&mut self, next: Placement) {
        // A pod stopped by the operator stays stopped until its placement changes. For an image, only a change that
        // would reboot it counts, since others accompany changes to policy.
        let current = &self.placement;
        let is_changed = match next.guest.image {
            Some(_) => current.needs_restart(&next) || current.endpoint.generation < next.endpoint.generation,
            None => *current != next,
        };
        if is_changed || self.goal == Goal::Removed {
            self.goal = Goal::AsPlaced;
        }

        self.placement = next;
    }

    /// Logs a change, without the placement itself, which holds the app's environment and may hold its boot token.
    pub(super) fn log_change(&self, before: &Self) {
        tracing::debug!(
            pod = self.placement.pod_uid(),
            goal = ?self.goal,
            forced = self.is_forced,
            restart_requested = self.restarts != before.restarts,
            placement_changed = self.placement != before.placement,
            boot_settings_changed = before.placement.needs_restart(&self.placement),
            "desired state changed"
        );
    }

    /// Restores the state persisted by a previous agent process. Returns `None` if the pod was being removed or the
    /// record is invalid.
    pub(super) fn from_record(pod_uid: &str, placed: Option<&DesiredPlacement>) -> Option<Self> {
        let DesiredPlacement { placement, is_drained } = placed?;
        match Placement::deserialize(placement) {
            Ok(placement) if *is_drained && placement.guest.restart != RestartPolicy::Always => {
                Some(Self { goal: Goal::Stopped, ..Self::new(placement) })
            }
            Ok(placement) => Some(Self::new(placement)),
            Err(error) => {
                tracing::warn!(
                    pod = pod_uid,
                    %error,
                    "ignoring pod with an invalid stored placement until it is placed again"
                );
                None
            }
        }
    }

    fn to_record(&self) -> Option<DesiredPlacement> {
        let is_drained = match self.goal {
            Goal::AsPlaced => false,
            Goal::Stopped => true,
            Goal::Removed | Goal::Killed => return None,
        };
        Some(DesiredPlacement { placement: json!(self.placement), is_drained })
    }
}

impl Node {
    /// Persists a pod's desired state for the next agent process.
    pub(super) fn persist_desired(&self, desired: &DesiredState) {
        self.children.pods.update(desired.placement.pod_uid(), |pod| pod.placed = desired.to_record());
    }
}

/// Reads the spec with which a pod was last placed on the agent of `run_dir`, which need not be running.
pub fn stored_spec(run_dir: &Path, pod_uid: &str) -> Option<PodSpec> {
    let text = std::fs::read(run_dir.join(format!("state/pods/{pod_uid}.json"))).ok()?;
    let record: PodRecord = serde_json::from_slice(&text).ok()?;
    Some(Placement::deserialize(record.placed?.placement).ok()?.into_spec())
}
