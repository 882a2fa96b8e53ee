//! Detects conflicts over exclusive resources. An address or CID belongs to one endpoint, and a workload ID to one
//! tenant.

use nova_model::Backend;

use crate::control::phase::PhaseReason;
use crate::control::update::EndpointKey;
use crate::endpoint::EndpointSpec;

/// Returns the conflict, if any, between `spec` and `owner`, another pod's spec. Hybrid sockets cannot conflict, since
/// their paths contain the pod UID.
pub(super) fn conflict(spec: &EndpointSpec, owner: &EndpointSpec) -> Option<(PhaseReason, String)> {
    let held_by = || format!("by {} until it is drained and removed", EndpointKey::from_spec(owner));
    let shared_ip = spec.ips().find(|ip| owner.ips().any(|other| other == *ip));
    if let Some(ip) = shared_ip {
        return Some((PhaseReason::IpInUse, format!("{ip} is held {}", held_by())));
    }
    let (id, tenant) = (&spec.workload.id, &owner.workload.tenant);
    if *id == owner.workload.id && spec.workload.tenant != *tenant {
        // Endpoint files have the same rule. Without it, a dedicated instance would serve both tenants.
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
