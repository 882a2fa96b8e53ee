//! What only one endpoint can own: its address, and its guest. A workload id belongs to one tenant.

use nova_model::Backend;

use crate::control::order::EndpointKey;
use crate::control::why::PhaseReason;
use crate::endpoint::EndpointSpec;

/// What `order` asks for although another pod's `owner` has it. Hybrid sockets cannot clash: paths hold the pod uid.
pub(super) fn conflict(spec: &EndpointSpec, owner: &EndpointSpec) -> Option<(PhaseReason, String)> {
    let held_by = || format!("by {} until that is drained and removed", EndpointKey::from_spec(owner));
    let shared_ip = spec.ips().find(|ip| owner.ips().any(|other| other == *ip));
    if let Some(ip) = shared_ip {
        return Some((PhaseReason::IpInUse, format!("{ip} is held {}", held_by())));
    }
    let (id, tenant) = (&spec.workload.id, &owner.workload.tenant);
    if *id == owner.workload.id && spec.workload.tenant != *tenant {
        // As in files. A dedicated instance would serve both.
        let held_by = held_by();
        let message =
            format!("workload {id} of tenant {tenant} is held {held_by}; rename one: policy is keyed by workload id");
        return Some((PhaseReason::WorkloadInUse, message));
    }
    match (&spec.guest.backend, &owner.guest.backend) {
        (Backend::Vsock { cid }, Backend::Vsock { cid: other }) if cid == other => {
            Some((PhaseReason::CidInUse, format!("CID {cid} is held {}", held_by())))
        }
        _ => None,
    }
}
