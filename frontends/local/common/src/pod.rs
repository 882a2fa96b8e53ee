//! The names and addresses of the local node, and the pod that it runs for a workload.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use nova_local_api::{Forward, TENANT, Workload};
use nova_model::spec::{HealthSpec, PodSpec, PortSpec};

pub const NODE_ID: &str = "local";
/// ID of the key that signs bundles and profiles.
pub const KEY_ID: &str = "local";
pub const TRUST_DOMAIN: &str = "nova.local";
/// The workloads' nominal addresses. They are never routed, but hide a real network with the same ones.
pub const SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 77, 0, 0), 20);

/// Returns the DNS name in a workload's SVID.
pub fn host_name(workload: &str) -> String {
    format!("{workload}.{TENANT}.nova")
}

/// Returns the nominal address that has this host number.
pub fn address(host_number: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(SUBNET.addr().to_bits() | u32::from(host_number))
}

/// Returns the pod that the agent runs for a workload.
pub fn spec(workload: &Workload) -> PodSpec {
    let port = |name, port: u16, mode: &str, protocol: &str| PortSpec {
        name,
        port: port.into(),
        mode: mode.to_owned(),
        protocol: Some(protocol.to_owned()),
        // As under Docker, a port forwards whether or not the app listens on it.
        health: Some(HealthSpec { disabled: true, ..HealthSpec::default() }),
        ..PortSpec::default()
    };
    let exposed = workload.offered_ports().map(|exposed| port(exposed.name(), exposed.port, "mtls", &exposed.protocol));
    // A published port listens on its host address, so its number only has to be unique.
    let numbers = (1..=u16::MAX).rev().filter(|number| !workload.offers(*number));
    let published = workload.named_published().zip(numbers).map(|((name, published), number)| PortSpec {
        target_port: Some(published.target.into()),
        listen: Some(published.listen.to_string()),
        ..port(name, number, "tcp", "tcp")
    });
    let forwarded = workload.forwards.iter().flat_map(Forward::named_ports).map(|(name, forwarded)| PortSpec {
        target_port: Some(forwarded.target.into()),
        ..port(name, forwarded.number, "mtls", "tcp")
    });
    PodSpec {
        workload_id: workload.name.clone(),
        tenant: TENANT.to_owned(),
        pod_uid: workload.pod_uid.clone(),
        workload_ip: address(workload.host_number).to_string(),
        ports: exposed.chain(published).chain(forwarded).collect(),
        limits: workload.max_connections.iter().map(|&limit| ("max_connections".to_owned(), limit.into())).collect(),
        // Docker signals the app without waiting for its connections.
        drain_timeout_ms: Some(0),
        credentials: workload.secrets.iter().map(|secret| secret.credential.clone()).collect(),
        isolation: workload.is_dedicated.then(|| "dedicated".to_owned()),
        image_digest: workload.guest.image.clone().filter(|_| workload.is_supervised),
        guest: Some(workload.guest.clone()),
        ..PodSpec::default()
    }
}

/// Like [`spec`], for validating a workload that may not have its address, ports or image yet.
pub fn trial_pod(workload: &Workload) -> PodSpec {
    let mut trial = Workload { host_number: 1, published: Vec::new(), ..workload.clone() };
    trial.guest.image = Some(format!("sha256:{:064}", 0));
    spec(&trial)
}
