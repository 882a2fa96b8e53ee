//! The names and addresses of the local node, and the pod that it runs for a workload.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use nova_local_api::{ExposedPort, Forward, POD_UID_BYTES, TENANT, Workload, WorkloadSpec};
use nova_model::spec::{HealthSpec, PodSpec, PortSpec, SpecError, validate_container};
use nova_model::{ImageLaunch, MaxConnectionsError};

use crate::{compat, grant, names};

/// The node's name in bundles and audit records.
pub const NODE_ID: &str = "local";
/// ID of the key that signs bundles and profiles.
pub const KEY_ID: &str = "local";
/// The SPIFFE trust domain of all local workloads.
pub const TRUST_DOMAIN: &str = "nova.local";
/// The workloads' nominal addresses. They are never routed, but hide a real network with the same ones.
pub const SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 77, 0, 0), 20);

/// A workload's spec is invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidSpecError {
    #[error("invalid name {name:?}: {cause}")]
    Name { name: String, cause: &'static str },
    #[error("invalid pod UID: use {POD_UID_BYTES} random bytes in lower-case hexadecimal")]
    PodUid,
    #[error("--rm conflicts with --restart: remove one of them")]
    RemoveAndRestart,
    #[error("invalid max_connections: {0}")]
    MaxConnections(MaxConnectionsError),
    #[error("invalid name of a credential")]
    CredentialName,
    #[error(transparent)]
    Setting(#[from] compat::CheckError),
    #[error(transparent)]
    Grant(#[from] grant::GrantError),
    #[error(transparent)]
    Container(#[from] SpecError),
}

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
    let exposed = workload.offered_ports().map(|exposed| exposed_port(&exposed));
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
        credentials: credentials(workload),
        isolation: workload.is_dedicated.then(|| "dedicated".to_owned()),
        image_digest: workload.guest.image.clone().filter(|_| workload.is_supervised),
        guest: Some(workload.guest.clone()),
        ..PodSpec::default()
    }
}

/// Makes the checks of a spec that depend neither on its image nor on the node, and returns its container. The node
/// calls this for each new workload, and a client does to fail before a pull.
pub fn check(workload: &WorkloadSpec) -> Result<ImageLaunch, InvalidSpecError> {
    check_names(workload)?;
    if workload.auto_remove && workload.guest.restart.is_some() {
        return Err(InvalidSpecError::RemoveAndRestart);
    }
    if let Some(limit) = workload.max_connections {
        nova_model::check_max_connections(limit).map_err(InvalidSpecError::MaxConnections)?;
    }

    compat::check(workload)?;
    for grant in &workload.grants {
        grant::validate(grant)?;
    }

    let ports = if workload.is_offline { Vec::new() } else { workload.exposed.iter().map(exposed_port).collect() };
    Ok(validate_container(&workload.guest, &ports, &credentials(workload))?)
}

/// Checks the names that become paths.
fn check_names(workload: &WorkloadSpec) -> Result<(), InvalidSpecError> {
    names::parse(&workload.name).map_err(|cause| InvalidSpecError::Name { name: workload.name.clone(), cause })?;

    let id = hex::decode(&workload.pod_uid).unwrap_or_default();
    if id.len() != POD_UID_BYTES || hex::encode(id) != workload.pod_uid {
        return Err(InvalidSpecError::PodUid);
    }

    if !workload.secrets.iter().all(|secret| nova_model::is_plain_name(&secret.credential)) {
        return Err(InvalidSpecError::CredentialName);
    }
    Ok(())
}

fn credentials(workload: &WorkloadSpec) -> Vec<String> {
    workload.secrets.iter().map(|secret| secret.credential.clone()).collect()
}

fn exposed_port(exposed: &ExposedPort) -> PortSpec {
    port(exposed.name(), exposed.port, "mtls", &exposed.protocol)
}

fn port(name: String, number: u16, mode: &str, protocol: &str) -> PortSpec {
    PortSpec {
        name,
        port: number.into(),
        mode: mode.to_owned(),
        protocol: Some(protocol.to_owned()),
        // As under Docker, a port forwards whether or not the app listens on it.
        health: Some(HealthSpec { disabled: true, ..HealthSpec::default() }),
        ..PortSpec::default()
    }
}
