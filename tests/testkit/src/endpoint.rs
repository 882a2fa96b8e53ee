//! An endpoint as the data plane is told of it.

use std::time::Duration;

use nova_model::{Backend, Endpoint, Guest, HealthPlan, Limits, State, Workload};
use nova_proto::ids::{BootToken, PodUid, SpiffeId, TenantId, WorkloadId};

/// The first boot of a pod of this workload in tenant `t`, without ports, dependencies or credentials.
pub fn spec(workload: &str, trust_domain: &str) -> Endpoint {
    Endpoint {
        workload: Workload {
            id: WorkloadId::new(workload).expect("an id"),
            tenant: TenantId::new("t").expect("an id"),
            labels: Default::default(),
            spiffe_id: SpiffeId::new(format!("spiffe://{trust_domain}/t/t/w/{workload}")).expect("an id"),
            ports: Vec::new(),
        },
        pod_uid: PodUid::new(format!("pod-{workload}")).expect("an id"),
        generation: 1,
        ip: [10, 64, 3, 11].into(),
        other_ip: None,
        guest: Guest { backend: Backend::Vsock { cid: 5 }, boot_token: BootToken([1; 16]) },
        state: State::Ready,
        health: HealthPlan::default(),
        dependencies: Vec::new(),
        credentials: Default::default(),
        drain_timeout: Duration::ZERO,
        limits: Limits::default(),
        image: None,
        delivery: None,
    }
}
