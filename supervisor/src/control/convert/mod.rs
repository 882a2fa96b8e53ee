//! Converts control protocol messages into validated endpoints.
//!
//! Messages are destructured exhaustively, so a new protocol field fails to compile until it is handled here. The
//! domain types validate their own values, and this module assigns a reason code to each error.

mod addresses;
mod port;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use nova_model::host::Host;
use nova_model::{
    Backend, DEFAULT_DRAIN_TIMEOUT, DRAIN_TIMEOUT_RANGE_MS, DedicatedWorkload, Dependency, Endpoint, Guest, Limits,
    MAX_CREDENTIALS, MAX_DEPENDENCIES, MAX_PROBES, Probe, State, Workload,
};
use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend as ProtoBackend;
use nova_proto::ids::{BootToken, ImageDigest, InvalidIdError, PodUid, SpiffeId, TenantId, WorkloadId, WorkloadKey};
use nova_proto::phase::PhaseReason;
use nova_proto::uds::{SocketFile, SocketRequest};
use serde_json::Value;

pub use self::addresses::address_error;
pub(super) use self::addresses::{address_changes, cluster_domains, node_addresses};
use super::diagnostics::Diagnostics;
use super::stream::StreamError;
use super::update::{EndpointError, EndpointKey, EndpointResult, Update};

/// A volume name (63 bytes), a separator and a file name (255 bytes).
const MAX_DELIVERY_LEN: usize = 63 + 1 + 255;

/// Converts a stream update, unless it changes no endpoint. `dedicated` is this instance's workload, or `None` for a
/// shared supervisor.
pub fn update(
    message: proto::EndpointUpdate,
    dedicated: Option<&DedicatedWorkload>,
) -> Result<Option<Update>, StreamError> {
    use proto::endpoint_update::Op;

    // `live_slots` does not affect endpoints and is handled by the client.
    let proto::EndpointUpdate { op, revision, epoch, live_slots: _ } = message;
    Ok(Some(match op {
        None => return Err(StreamError::NoOperation(revision)),
        Some(Op::Addresses(_) | Op::NodeAddresses(_) | Op::Reload(_)) => return Ok(None),
        Some(Op::Snapshot(proto::Snapshot { endpoints, node_addresses: _, sends_addresses: _, cluster: _ })) => {
            Update::Snapshot {
                epoch,
                rows: endpoints.into_iter().map(|message| endpoint(message, dedicated)).collect(),
            }
        }
        Some(Op::Upsert(message)) => Update::Upsert(Box::new(endpoint(message, dedicated))),
        Some(Op::Remove(proto::EndpointKey { pod_uid, generation })) => match PodUid::new(pod_uid.clone()) {
            Ok(pod) => Update::Remove(EndpointKey { pod, generation }),
            Err(error) => Update::Upsert(Box::new(Err(EndpointError {
                pod: pod_uid,
                generation,
                reason: PhaseReason::BadPodUid,
                message: error.to_string(),
            }))),
        },
    }))
}

/// Converts one endpoint. A rejection has the reason code of the first error and the messages of all of them.
pub fn endpoint(message: proto::Endpoint, dedicated: Option<&DedicatedWorkload>) -> EndpointResult {
    let pod = message.pod_uid.clone();
    let generation = message.generation;
    let mut diagnostics = Diagnostics::default();
    check_isolation(&message, dedicated, &mut diagnostics);
    let endpoint = convert(message, &mut diagnostics);
    diagnostics.finish(endpoint, pod, generation)
}

fn convert(message: proto::Endpoint, diagnostics: &mut Diagnostics) -> Option<Endpoint> {
    let proto::Endpoint {
        workload_id,
        spiffe_id,
        pod_uid,
        generation,
        workload_ip,
        backend,
        ports,
        isolation: _, // handled by `check_isolation`
        state,
        delivery,
        credentials,
        limits,
        dependencies,
        boot_token,
        additional_ips,
        drain_timeout_ms,
        policy_ref: _, // SERVING always waits until the bundle contains the workload
        image_digest,
        probes,
        terminating,
    } = message;

    let ids = identity(&workload_id, &spiffe_id, diagnostics);
    let pod_uid = diagnostics.check(PhaseReason::BadPodUid, PodUid::new(pod_uid));
    let ip = nova_model::parse_pod_ip(&workload_ip).map_err(|error| format!("workload_ip: {error}"));
    let ip = diagnostics.check(PhaseReason::BadIp, ip);
    let other_ip = diagnostics.check(PhaseReason::BadIp, self::other_ip(ip, &additional_ips));
    let state = self::state(state, diagnostics);
    let backend = self::backend(backend, diagnostics);
    let limits = self::limits(limits, diagnostics);

    let boot_token = match backend {
        // There is no guest to present a boot token.
        Some(Backend::Uds { .. }) => Some(BootToken::NONE),
        _ => diagnostics.check(PhaseReason::BadToken, nova_model::parse_boot_token(&boot_token)),
    };

    let (ports, health) = port::ports(ports, backend.as_ref(), diagnostics);
    let probes = diagnostics.check(PhaseReason::BadHealthCheck, self::probes(&probes));
    let dependencies = self::dependencies(dependencies, diagnostics);
    let credentials = self::credentials(&credentials, diagnostics);
    let drain_timeout = self::drain_timeout(drain_timeout_ms, diagnostics);

    let image_digest = diagnostics.check(PhaseReason::BadImage, parse_image_digest(image_digest));
    let (id, tenant, spiffe_id) = ids?;
    Some(Endpoint {
        workload: Workload { id, tenant, labels: BTreeMap::new(), spiffe_id, ports },
        pod_uid: pod_uid?,
        generation,
        ip: ip?,
        other_ip: other_ip?,
        guest: Guest { backend: backend?, boot_token: boot_token? },
        state: state?,
        is_terminating: terminating,
        health,
        probes: probes?,
        drain_timeout,
        dependencies,
        credentials,
        limits,
        image_digest: image_digest?,
        delivery: self::delivery(&delivery),
    })
}

/// Checks that the endpoint belongs to this instance. Runs first, so that its error becomes the reason code.
fn check_isolation(message: &proto::Endpoint, dedicated: Option<&DedicatedWorkload>, diagnostics: &mut Diagnostics) {
    let ids = identity(&message.workload_id, &message.spiffe_id, &mut Diagnostics::default());
    let workload = ids.map(|(name, tenant, _)| WorkloadKey { tenant, name });
    match message.isolation.as_str() {
        "shared" => diagnostics.check_instance(dedicated, workload, false),
        "dedicated" => diagnostics.check_instance(dedicated, workload, true),
        other => diagnostics.add(
            PhaseReason::UnknownIsolation,
            format!("unknown isolation {other:?}; use \"shared\" or \"dedicated\""),
        ),
    }
}

/// Parses the workload's identity. The SPIFFE ID must name this workload, because it selects the SVID that the
/// supervisor presents.
fn identity(
    workload: &str,
    spiffe_id: &str,
    diagnostics: &mut Diagnostics,
) -> Option<(WorkloadId, TenantId, SpiffeId)> {
    let workload = diagnostics.check(PhaseReason::BadWorkload, nova_model::parse_workload_id(workload));
    let spiffe_id = diagnostics.check(PhaseReason::BadSpiffeId, SpiffeId::new(spiffe_id));
    let workload = workload?;
    let spiffe_id = spiffe_id?;
    let describe = || format!("SPIFFE ID {spiffe_id} is not spiffe://<trust domain>/t/<tenant>/w/{workload}");
    let tenant = diagnostics
        .check(PhaseReason::BadSpiffeId, nova_model::tenant_of(&spiffe_id, &workload).ok_or_else(describe))?;
    Some((workload, tenant, spiffe_id))
}

fn probes(texts: &[String]) -> Result<Vec<Probe>, String> {
    if texts.len() > MAX_PROBES {
        return Err(format!("more than {MAX_PROBES} probes"));
    }

    texts.iter().map(|text| Probe::parse(text).map_err(|error| format!("probes: {error}"))).collect()
}

fn other_ip(first: Option<IpAddr>, addresses: &[String]) -> Result<Option<IpAddr>, String> {
    match addresses {
        [] => Ok(None),
        [address] => {
            nova_model::parse_other_pod_ip(first, address).map(Some).map_err(|error| format!("additional_ips: {error}"))
        }
        _ => Err("additional_ips has more than one address; only one, of the other IP family, is allowed".into()),
    }
}

fn state(state: i32, diagnostics: &mut Diagnostics) -> Option<State> {
    match proto::State::try_from(state) {
        Ok(proto::State::Pending) => Some(State::Pending),
        Ok(proto::State::Ready) => Some(State::Ready),
        Ok(proto::State::Draining) => Some(State::Draining),
        Ok(proto::State::Unspecified) | Err(_) => {
            diagnostics.add(PhaseReason::BadState, format!("state {state} is not PENDING, READY or DRAINING"));
            None
        }
    }
}

fn backend(backend: Option<ProtoBackend>, diagnostics: &mut Diagnostics) -> Option<Backend> {
    match backend {
        None => {
            let message = "endpoint has no backend yet; send the guest's CID or socket with the next upsert";
            diagnostics.add(PhaseReason::WaitingForBackend, message);
            None
        }
        Some(ProtoBackend::VsockCid(cid)) => diagnostics.check(PhaseReason::BadCid, Backend::vsock(cid)),
        // The GID matters only when the directory is created. The supervisor checks the UID.
        Some(ProtoBackend::Hybrid(proto::HybridVsock { file, vmm_uid, vmm_gid: _, half_close })) => {
            let describe = |error| format!("socket file {file:?}: {error}");
            let file =
                diagnostics.check(PhaseReason::BadSocket, nova_model::parse_socket_file(&file).map_err(describe))?;
            Some(Backend::Hybrid { file, vmm_uid: Some(vmm_uid), half_close })
        }
        Some(ProtoBackend::Direct(proto::DirectLink { relay_uid })) => Some(Backend::Direct { relay_uid }),
        Some(ProtoBackend::Uds(proto::UdsCarrier { file })) => {
            let describe = |_| format!("socket file {file:?} must be a file name, not a path");
            let file = diagnostics.check(PhaseReason::BadSocket, SocketFile::new(&file).map_err(describe))?;
            Some(Backend::Uds { file })
        }
    }
}

/// Converts limits, whose field names match the keys of [`Limits`]. Zero selects the default, because protobuf cannot
/// distinguish it from an absent field.
fn limits(message: Option<proto::Limits>, diagnostics: &mut Diagnostics) -> Limits {
    let mut limits = Limits::default();
    let Ok(Value::Object(fields)) = serde_json::to_value(message.unwrap_or_default()) else { return limits };
    for (key, value) in fields.iter().filter(|(_, value)| *value != &Value::from(0) && *value != &Value::from(false)) {
        if let Err(diagnostic) = limits.set(key, value) {
            diagnostics.add(PhaseReason::BadLimit, diagnostic.to_string());
        }
    }

    if let Some(diagnostic) = limits.validate() {
        diagnostics.add(PhaseReason::BadLimit, diagnostic.to_string());
    }

    limits
}

fn drain_timeout(millis: Option<u32>, diagnostics: &mut Diagnostics) -> Duration {
    let Some(millis) = millis.map(u64::from) else { return DEFAULT_DRAIN_TIMEOUT };
    if !DRAIN_TIMEOUT_RANGE_MS.contains(&millis) {
        let max = DRAIN_TIMEOUT_RANGE_MS.end();
        diagnostics.add(PhaseReason::BadLimit, format!("drain_timeout_ms {millis} exceeds the maximum of {max}"));
    }
    Duration::from_millis(millis)
}

fn dependencies(messages: Vec<proto::Dependency>, diagnostics: &mut Diagnostics) -> Vec<Dependency> {
    let mut dependencies: Vec<Dependency> = Vec::new();
    if messages.len() > MAX_DEPENDENCIES {
        diagnostics.add(PhaseReason::BadDependency, format!("more than {MAX_DEPENDENCIES} dependencies"));
    }

    for message in messages.into_iter().take(MAX_DEPENDENCIES) {
        let prefix = format!("dependency {:?} port {}: ", message.host, message.port);
        let parsed = dependency(&message).map_err(|error| format!("{prefix}{error}"));
        let Some(dependency) = diagnostics.check(PhaseReason::BadDependency, parsed) else { continue };
        if let Some(diagnostic) = dependency.check_conflict(&dependencies) {
            diagnostics.add(PhaseReason::BadDependency, format!("{prefix}{diagnostic}"));
        }
        dependencies.push(dependency);
    }

    dependencies
}

fn dependency(proto::Dependency { host, port, guest_ip }: &proto::Dependency) -> Result<Dependency, String> {
    let name = Host::parse(host).map_err(|error| error.to_string())?;
    // The relay requests the host exactly as spelled here, so it must already be canonical.
    if name.as_str() != host {
        return Err(format!("host must be written as {name}"));
    }

    let port = port_number(*port).ok_or("port must be between 1 and 65535")?;
    let guest_ip = if guest_ip.is_empty() {
        None
    } else {
        Some(nova_model::parse_dependency_ip(guest_ip).map_err(|error| error.to_string())?)
    };
    Ok(Dependency { host: name, port, guest_ip })
}

/// Validates credential names. The node holds the values, and the policy selects the requests that receive them.
fn credentials(names: &[String], diagnostics: &mut Diagnostics) -> BTreeSet<String> {
    if names.len() > MAX_CREDENTIALS {
        let count = names.len();
        let max = MAX_CREDENTIALS;
        diagnostics.add(PhaseReason::BadCredential, format!("{count} credentials exceed the limit of {max} per pod"));
    }
    let names = names.iter().take(MAX_CREDENTIALS).map(|name| nova_model::parse_credential_name(name));
    names.filter_map(|name| diagnostics.check(PhaseReason::BadCredential, name)).collect()
}

/// Parses the pod's requested delivery, which is for display only. The pod's author controls the value, so it is
/// ignored if invalid or too long.
fn delivery(requested: &str) -> Option<SocketRequest> {
    Some(requested).filter(|requested| requested.len() <= MAX_DELIVERY_LEN)?.parse().ok()
}

fn parse_image_digest(digest: String) -> Result<Option<ImageDigest>, InvalidIdError> {
    if digest.is_empty() { Ok(None) } else { ImageDigest::new(digest).map(Some) }
}

fn port_number(port: u32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| *port != 0)
}
