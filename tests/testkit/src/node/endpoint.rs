//! Endpoint fixture for data-plane tests.

use std::time::Duration;

use nova_model::{Backend, Endpoint, Guest, HealthPlan, Limits, State, Workload};
use nova_proto::ids::{BootToken, PodUid, SpiffeId, TenantId, WorkloadId};

/// Returns a first-generation endpoint of `workload` in tenant `t`, without ports, dependencies or credentials.
pub fn spec(workload: &str, trust_domain: &str) -> Endpoint {
    Endpoint {
        workload: Workload {
            id: WorkloadId::new(workload).unwrap(),
            tenant: TenantId::new("t").unwrap(),
            labels: Default::default(),
            spiffe_id: SpiffeId::new(format!("spiffe://{trust_domain}/t/t/w/{workload}")).unwrap(),
            ports: Vec::new(),
        },
        pod_uid: PodUid::new(format!("pod-{workload}")).unwrap(),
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
        image_digest: None,
        delivery: None,
        is_terminating: false,
        probes: Vec::new(),
    }
}
