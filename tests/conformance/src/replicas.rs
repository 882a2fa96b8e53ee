//! Checks the replica addresses in an update. An agent that sends none conforms.

use nova_proto::control::endpoint_update::Op;
use nova_proto::ids::WorkloadKey;

/// Returns whether the simulated supervisor in `slot` accepts replica addresses. Slot 1 acts as an older release.
pub(crate) fn accepts_replicas(slot: u32) -> bool {
    slot == 0
}

/// Describes the first error in the replica addresses that `op` sends to `slot`, if any.
pub(crate) fn violation(slot: u32, op: &Op) -> Option<String> {
    let (ready, assigned, removed) = match op {
        Op::Replicas(_) if !accepts_replicas(slot) => {
            return Some(format!("slot {slot} received a ReplicaUpdate, but did not set accepts_replicas"));
        }
        Op::Replicas(update) => (&update.upsert, &update.assigned, &update.remove[..]),
        Op::Snapshot(snapshot) => (&snapshot.replicas, &snapshot.assigned, &[][..]),
        Op::Services(_) | Op::NodeAddresses(_) => {
            return Some(format!("slot {slot} received Services or node addresses, but did not set accepts_services"));
        }
        Op::Reload(_) => return Some(format!("slot {slot} received a Reload, but did not set accepts_reload")),
        Op::Upsert(_) | Op::Remove(_) => return None,
    };

    let entries = ready.iter().chain(assigned);
    for name in entries.clone().map(|entry| &entry.workload).chain(removed) {
        if let Err(error) = name.parse::<WorkloadKey>() {
            return Some(error.to_string());
        }
    }

    for address in entries.flat_map(|entry| &entry.addresses) {
        if let Err(error) = nova_model::parse_pod_ip(address) {
            return Some(error.to_string());
        }
    }

    None
}
