//! Test endpoints. There are two, and only x has the CID that loopback connections come from.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use nova_model::{Backend, Guest, HealthPlan, Limits, State, Workload};
use nova_proto::ids::{BootToken, PodUid, SpiffeId, TenantId, WorkloadId};
use nova_supervisor::endpoint::table::EndpointTable;
use nova_supervisor::endpoint::{Endpoint, EndpointSpec};
use nova_supervisor::net::guest::AppConnector;

/// The supervisor's vsock port.
pub(super) const HOST_PORT: u32 = 15001;
/// The relay's vsock port.
pub(super) const GUEST_PORT: u32 = 15080;
/// A vsock port with no listener.
pub(super) const UNUSED_PORT: u32 = 15999;
/// `VMADDR_CID_LOCAL`, the peer CID of loopback connections. Assigned to guest x.
pub(super) const CID_X: u32 = 1;
/// CID of the guest that x tries to impersonate.
pub(super) const CID_SERVICE_A: u32 = 42;
/// A CID that no guest has.
pub(super) const CID_UNKNOWN: u32 = 4242;

pub(super) struct Fixture {
    /// Endpoint of the guest that this VM acts as.
    pub(super) x: EndpointSpec,
    /// Endpoint of the impersonated guest.
    pub(super) service_a: EndpointSpec,
}

impl Fixture {
    /// Builds the endpoints. x uses the boot token that nova-init passed to the relay.
    pub(super) fn from_environment() -> anyhow::Result<Self> {
        let hex = std::env::var("NOVA_CHECK_TOKEN").context("NOVA_CHECK_TOKEN")?;
        let mut token = [0; 16];
        hex::decode_to_slice(hex, &mut token).context("NOVA_CHECK_TOKEN")?;
        Ok(Self {
            x: spec("x", CID_X, "10.64.3.11", BootToken(token))?,
            service_a: spec("service-a", CID_SERVICE_A, "10.64.3.21", BootToken([0x5a; 16]))?,
        })
    }

    /// Returns an endpoint table with both endpoints.
    pub(super) fn table(&self) -> Arc<EndpointTable> {
        let table = EndpointTable::default();
        for spec in [&self.x, &self.service_a] {
            table.insert(&Endpoint::new(spec.clone()));
        }
        Arc::new(table)
    }

    /// Returns x's spec with a different CID.
    pub(super) fn x_with_cid(&self, cid: u32) -> EndpointSpec {
        self.x.clone().with_guest(Guest { backend: Backend::Vsock { cid }, ..self.x.guest.clone() })
    }
}

/// Returns a connector for relays on `guest_port`. Its hybrid vsock directory does not exist.
pub(super) fn connector_for(guest_port: u32) -> AppConnector {
    AppConnector { root: PathBuf::from("/nonexistent"), guest_port, sockets: Arc::default() }
}

fn spec(name: &str, cid: u32, ip: &str, boot_token: BootToken) -> anyhow::Result<EndpointSpec> {
    Ok(EndpointSpec {
        workload: Workload {
            id: WorkloadId::new(name)?,
            tenant: TenantId::new("t")?,
            labels: Default::default(),
            spiffe_id: SpiffeId::new(format!("spiffe://dev.invalid/t/t/w/{name}"))?,
            ports: Vec::new(),
        },
        pod_uid: PodUid::new(format!("pod-{name}"))?,
        generation: 1,
        ip: ip.parse()?,
        other_ip: None,
        guest: Guest { backend: Backend::Vsock { cid }, boot_token },
        state: State::Ready,
        health: HealthPlan::default(),
        dependencies: Vec::new(),
        credentials: Default::default(),
        drain_timeout: Duration::from_secs(10),
        limits: Limits::default(),
        image_digest: None,
        delivery: None,
        is_terminating: false,
        probes: Vec::new(),
    })
}
