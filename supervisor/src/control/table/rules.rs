//! What an update may change, and the words in which it is refused.

use nova_model::State;

use super::entries::Entry;
use super::{Action, Fate, Verdict};
use crate::control::order::{Key, Rejection};
use crate::control::why::{Phase, Why};
use crate::endpoint::EndpointSpec;

/// Refuses changes that need a new generation: of identity or address, and of the guest once the endpoint was ready.
pub(super) fn check_in_place(entry: &Entry, order: &EndpointSpec) -> Result<(), Rejection> {
    let (now, new) = (entry.order(), order);
    let changed = [
        ("workload_id", now.workload.id != new.workload.id),
        ("spiffe_id", now.workload.spiffe_id != new.workload.spiffe_id),
        ("workload_ip", now.ip != new.ip),
        ("additional_ips", now.other_ip != new.other_ip),
        ("image_digest", now.image != new.image),
        ("backend", now.guest.backend != new.guest.backend && now.state != State::Pending),
        ("boot_token", now.guest.boot_token != new.guest.boot_token && now.state != State::Pending),
    ];
    if let Some((field, _)) = changed.into_iter().find(|(_, changed)| *changed) {
        let message = format!("{field} cannot change within generation {}; send a newer generation", new.generation);
        return Err(reject(order, Why::ChangedInPlace, message));
    }
    if entry.fate != Fate::Live && order.state != State::Draining {
        let message = format!("generation {} drains already; send a newer generation", new.generation);
        return Err(reject(order, Why::DrainingAlready, message));
    }
    if order.state < now.state {
        let message = format!("generation {} was ready already and cannot become pending", new.generation);
        return Err(reject(order, Why::StateGoesBack, message));
    }
    Ok(())
}

/// Whether an order of a later epoch means another generation than that of `entry`, although it has the same number: what cannot change in
/// place is not the same. One that only goes back to PENDING is, and its source has forgotten how far it was.
pub(super) fn is_another(entry: &Entry, order: &EndpointSpec) -> bool {
    check_in_place(entry, order).is_err_and(|refused| refused.why != Why::StateGoesBack)
}

pub(super) fn older_generation(order: &EndpointSpec, known: u64) -> Rejection {
    let message = format!(
        "generation {} is older than {known}, which is known; raise it to {} or more (novalet may also send a snapshot with \
         a newer epoch, after a restore from a backup)",
        order.generation,
        known.saturating_add(1),
    );
    reject(order, Why::OlderGeneration, message)
}

pub(super) fn reject(order: &EndpointSpec, why: Why, message: String) -> Rejection {
    Rejection { pod: order.pod_uid.to_string(), generation: order.generation, why, message }
}

pub(super) fn drained(key: &Key) -> Action {
    Action::Report(Verdict {
        pod: key.pod.to_string(),
        generation: key.generation,
        phase: Phase::Drained,
        why: Why::Ordered,
        message: String::from("nothing is held"),
    })
}
