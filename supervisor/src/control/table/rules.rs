//! Rules for in-place updates, and the corresponding rejections.

use nova_model::State;
use nova_proto::phase::{Phase, PhaseReason};

use super::entries::Entry;
use super::{Action, EntryState};
use crate::control::status_queue::Status;
use crate::control::update::{EndpointError, EndpointKey};
use crate::endpoint::EndpointSpec;

/// Rejects changes that require a new generation: identity, address or image at any time, and the guest once the
/// endpoint has been ready.
pub(super) fn check_in_place(entry: &Entry, spec: &EndpointSpec) -> Result<(), EndpointError> {
    let current = entry.spec();
    let new = spec;
    let changed = [
        ("workload_id", current.workload.id != new.workload.id),
        ("spiffe_id", current.workload.spiffe_id != new.workload.spiffe_id),
        ("workload_ip", current.ip != new.ip),
        ("additional_ips", current.other_ip != new.other_ip),
        ("image_digest", current.image_digest != new.image_digest),
        ("backend", current.guest.backend != new.guest.backend && current.state != State::Pending),
        ("boot_token", current.guest.boot_token != new.guest.boot_token && current.state != State::Pending),
    ];

    if let Some((field, _)) = changed.into_iter().find(|(_, changed)| *changed) {
        let message = format!("{field} cannot change within generation {}; send a newer generation", new.generation);
        return Err(EndpointError::new(spec, PhaseReason::ImmutableField, message));
    }

    if entry.state != EntryState::Live && spec.state != State::Draining {
        let message = format!("generation {} is already draining; send a newer generation", new.generation);
        return Err(EndpointError::new(spec, PhaseReason::DrainingAlready, message));
    }

    if spec.state < current.state {
        let message = format!("generation {} is already ready and cannot return to pending", new.generation);
        return Err(EndpointError::new(spec, PhaseReason::InvalidTransition, message));
    }

    Ok(())
}

/// Returns whether a spec from a later epoch reuses the generation number of `entry` for a different generation, as
/// shown by a change that is not allowed in place. Reverting to PENDING does not count, since the source may just have
/// lost its state.
pub(super) fn is_different_generation(entry: &Entry, spec: &EndpointSpec) -> bool {
    check_in_place(entry, spec).is_err_and(|rejection| rejection.reason != PhaseReason::InvalidTransition)
}

pub(super) fn older_generation(spec: &EndpointSpec, known: u64) -> EndpointError {
    let message = format!(
        "generation {} is older than the known generation {known}; raise it to {} or more (after restoring \
         from a backup, the node agent may instead send a snapshot with a newer epoch)",
        spec.generation,
        known.saturating_add(1),
    );
    EndpointError::new(spec, PhaseReason::OlderGeneration, message)
}

pub(super) fn drained(key: &EndpointKey) -> Action {
    Action::Report(Status {
        pod: key.pod.to_string(),
        generation: key.generation,
        phase: Phase::Drained,
        reason: PhaseReason::Requested,
        message: String::from("no resources are held"),
        open_connections: 0,
    })
}
