//! What an update may change, and the words in which it is refused.

use nova_model::State;

use super::entries::Entry;
use super::{Action, EntryState, PodStatus};
use crate::control::order::{EndpointKey, Rejection};
use crate::control::why::{Phase, PhaseReason};
use crate::endpoint::EndpointSpec;

/// Refuses changes that need a new generation: of identity or address, and of the guest once the endpoint was ready.
pub(super) fn check_in_place(entry: &Entry, spec: &EndpointSpec) -> Result<(), Rejection> {
    let (current, new) = (entry.spec(), spec);
    let changed = [
        ("workload_id", current.workload.id != new.workload.id),
        ("spiffe_id", current.workload.spiffe_id != new.workload.spiffe_id),
        ("workload_ip", current.ip != new.ip),
        ("additional_ips", current.other_ip != new.other_ip),
        ("image_digest", current.image != new.image),
        ("backend", current.guest.backend != new.guest.backend && current.state != State::Pending),
        ("boot_token", current.guest.boot_token != new.guest.boot_token && current.state != State::Pending),
    ];
    if let Some((field, _)) = changed.into_iter().find(|(_, changed)| *changed) {
        let message = format!("{field} cannot change within generation {}; send a newer generation", new.generation);
        return Err(reject(spec, PhaseReason::ImmutableField, message));
    }
    if entry.state != EntryState::Live && spec.state != State::Draining {
        let message = format!("generation {} drains already; send a newer generation", new.generation);
        return Err(reject(spec, PhaseReason::DrainingAlready, message));
    }
    if spec.state < current.state {
        let message = format!("generation {} was ready already and cannot become pending", new.generation);
        return Err(reject(spec, PhaseReason::InvalidTransition, message));
    }
    Ok(())
}

/// Whether an order of a later epoch means another generation than that of `entry`, although it has the same number: what cannot change in
/// place is not the same. One that only goes back to PENDING is, and its source has forgotten how far it was.
pub(super) fn is_different_generation(entry: &Entry, spec: &EndpointSpec) -> bool {
    check_in_place(entry, spec).is_err_and(|rejection| rejection.reason != PhaseReason::InvalidTransition)
}

pub(super) fn older_generation(spec: &EndpointSpec, known: u64) -> Rejection {
    let message = format!(
        "generation {} is older than {known}, which is known; raise it to {} or more (novalet may also send a snapshot with \
         a newer epoch, after a restore from a backup)",
        spec.generation,
        known.saturating_add(1),
    );
    reject(spec, PhaseReason::OlderGeneration, message)
}

pub(super) fn reject(spec: &EndpointSpec, reason: PhaseReason, message: String) -> Rejection {
    Rejection { pod: spec.pod_uid.to_string(), generation: spec.generation, reason, message }
}

pub(super) fn drained(key: &EndpointKey) -> Action {
    Action::Report(PodStatus {
        pod: key.pod.to_string(),
        generation: key.generation,
        phase: Phase::Drained,
        reason: PhaseReason::Requested,
        message: String::from("nothing is held"),
    })
}
