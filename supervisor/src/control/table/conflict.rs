//! What only one endpoint can own: its address, and its guest. A workload id belongs to one tenant.

use nova_model::Backend;

use crate::control::order::Key;
use crate::control::why::Why;
use crate::endpoint::EndpointSpec;

/// What `order` asks for although another pod's `owner` has it. Hybrid sockets cannot clash: paths hold the pod uid.
pub(super) fn conflict(order: &EndpointSpec, owner: &EndpointSpec) -> Option<(Why, String)> {
    let held_by = || format!("by {} until that is drained and removed", Key::of(owner));
    let taken = order.ips().find(|ip| owner.ips().any(|other| other == *ip));
    if let Some(ip) = taken {
        return Some((Why::IpInUse, format!("{ip} is held {}", held_by())));
    }
    let (id, tenant) = (&order.workload.id, &owner.workload.tenant);
    if *id == owner.workload.id && order.workload.tenant != *tenant {
        // As in files. A dedicated instance would serve both.
        let held_by = held_by();
        let message =
            format!("workload {id} of tenant {tenant} is held {held_by}; rename one: policy is keyed by workload id");
        return Some((Why::WorkloadInUse, message));
    }
    match (&order.guest.backend, &owner.guest.backend) {
        (Backend::Vsock { cid }, Backend::Vsock { cid: other }) if cid == other => {
            Some((Why::CidInUse, format!("CID {cid} is held {}", held_by())))
        }
        _ => None,
    }
}
