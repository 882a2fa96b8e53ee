//! Checks the replica addresses in an update. An agent that sends none conforms.

use nova_proto::control::endpoint_update::Op;
use nova_proto::ids::WorkloadKey;

/// Returns whether the simulated supervisor in `slot` accepts replica addresses. Slot 1 acts as an older release.
pub(super) fn accepts_replicas(slot: u32) -> bool {
    slot == 0
}

/// Describes the first error in the replica addresses that `op` sends to `slot`, if any.
pub(super) fn violation(slot: u32, op: &Op) -> Option<String> {
    let (entries, removed) = match op {
        Op::Replicas(_) if !accepts_replicas(slot) => {
            return Some(format!("slot {slot} received a ReplicaUpdate, but did not set accepts_replicas"));
        }
        Op::Replicas(update) => (&update.upsert, &update.remove[..]),
        Op::Snapshot(snapshot) => (&snapshot.replicas, &[][..]),
        Op::Services(_) | Op::NodeAddresses(_) => {
            return Some(format!("slot {slot} received Services or node addresses, but did not set accepts_services"));
        }
        Op::Upsert(_) | Op::Remove(_) => return None,
    };

    let mut names = entries.iter().map(|entry| &entry.workload).chain(removed);
    let mut addresses = entries.iter().flat_map(|entry| &entry.addresses);
    let invalid_name = names.find_map(|name| Some(name.parse::<WorkloadKey>().err()?.to_string()));
    invalid_name.or_else(|| addresses.find_map(|text| Some(nova_model::parse_pod_ip(text).err()?.to_string())))
}
