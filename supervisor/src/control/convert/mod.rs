//! From the control protocol's messages to endpoints. Every message is taken apart field by field, so that a field
//! that is added to the protocol does not compile until somebody decides what it means here. The types check their
//! values; this module gives each mistake its reason.

mod port;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use nova_model::host::Host;
use nova_model::{
    Backend, DEFAULT_DRAIN_TIMEOUT, DRAIN_TIMEOUT_RANGE_MS, Dependency, Endpoint, Guest, Limits, MAX_CREDENTIALS, MAX_DEPENDENCIES,
    State, Workload,
};
use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend as ProtoBackend;
use nova_proto::ids::{BootToken, ImageDigest, InvalidIdError, PodUid, SpiffeId, TenantId, WorkloadId};
use nova_proto::uds::{SocketRequest, SocketFile};
use serde_json::Value;

use super::mistakes::Diagnostics;
use super::order::{EndpointKey, Rejection, EndpointResult, Update};
use super::stream::StreamError;
use super::why::PhaseReason;

/// A volume's name has at most 63 bytes, and a file's 255.
const MAX_DELIVERY_LEN: usize = 63 + 1 + 255;

/// Converts one update of a stream, for an instance that serves all that is shared, or `only` one workload.
///
/// # Errors
/// When the update holds nothing that this build knows.
pub fn update(message: proto::EndpointUpdate, dedicated: Option<&WorkloadId>) -> Result<Update, StreamError> {
    use proto::endpoint_update::Op;
    // `live_slots` changes no endpoint: `client` reads it.
    let proto::EndpointUpdate { op, revision, epoch, live_slots: _ } = message;
    Ok(match op {
        None => return Err(StreamError::NoOperation(revision)),
        Some(Op::Snapshot(proto::Snapshot { endpoints })) => {
            Update::Snapshot { epoch, rows: endpoints.into_iter().map(|message| endpoint(message, dedicated)).collect() }
        }
        Some(Op::Upsert(message)) => Update::Upsert(Box::new(endpoint(message, dedicated))),
        Some(Op::Remove(proto::EndpointKey { pod_uid, generation })) => match PodUid::new(pod_uid.clone()) {
            Ok(pod) => Update::Remove(EndpointKey { pod, generation }),
            Err(error) => Update::Upsert(Box::new(Err(Rejection {
                pod: pod_uid,
                generation,
                reason: PhaseReason::BadPodUid,
                message: error.to_string(),
            }))),
        },
    })
}

/// Converts one endpoint; all its mistakes are reported together.
///
/// # Errors
/// The first mistake as reason, all of them as message.
pub fn endpoint(message: proto::Endpoint, dedicated: Option<&WorkloadId>) -> EndpointResult {
    let (pod, generation) = (message.pod_uid.clone(), message.generation);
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
        isolation: _, // `check_isolation` has looked at it
        state,
        delivery,
        credentials,
        limits,
        dependencies,
        boot_token,
        additional_ips,
        drain_timeout_ms,
        policy_ref: _, // SERVING always waits until the bundle knows the workload
        image_digest,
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
        // There is no guest that could show one.
        Some(Backend::Uds { .. }) => Some(BootToken::NONE),
        _ => diagnostics.check(PhaseReason::BadToken, nova_model::parse_boot_token(&boot_token)),
    };
    let (ports, health) = port::ports(ports, backend.as_ref(), diagnostics);
    let dependencies = self::dependencies(dependencies, diagnostics);
    let credentials = self::credentials(&credentials, diagnostics);
    let drain_timeout = self::drain_timeout(drain_timeout_ms, diagnostics);
    let image = diagnostics.check(PhaseReason::BadImage, image(image_digest));
    let (id, tenant, spiffe_id) = ids?;
    Some(Endpoint {
        workload: Workload { id, tenant, labels: BTreeMap::new(), spiffe_id, ports },
        pod_uid: pod_uid?,
        generation,
        ip: ip?,
        other_ip: other_ip?,
        guest: Guest { backend: backend?, boot_token: boot_token? },
        state: state?,
        health,
        drain_timeout,
        dependencies,
        credentials,
        limits,
        image: image?,
        delivery: self::delivery(&delivery),
    })
}

/// Comes first: whose an endpoint is matters more than what else is wrong with it.
fn check_isolation(message: &proto::Endpoint, dedicated: Option<&WorkloadId>, diagnostics: &mut Diagnostics) {
    match message.isolation.as_str() {
        "shared" => diagnostics.check_instance(dedicated, &message.workload_id, false),
        "dedicated" => diagnostics.check_instance(dedicated, &message.workload_id, true),
        other => diagnostics
            .add(PhaseReason::UnknownIsolation, format!("isolation {other:?} is unknown; write \"shared\" or \"dedicated\"")),
    }
}

/// The SPIFFE ID must be this workload's: it decides in whose name the supervisor speaks.
fn identity(workload: &str, spiffe_id: &str, diagnostics: &mut Diagnostics) -> Option<(WorkloadId, TenantId, SpiffeId)> {
    let workload = diagnostics.check(PhaseReason::BadWorkload, nova_model::parse_workload_id(workload));
    let spiffe_id = diagnostics.check(PhaseReason::BadSpiffeId, SpiffeId::new(spiffe_id));
    let (workload, spiffe_id) = (workload?, spiffe_id?);
    let describe = || format!("SPIFFE ID {spiffe_id} is not spiffe://<trust domain>/t/<tenant>/w/{workload}");
    let tenant = diagnostics.check(PhaseReason::BadSpiffeId, nova_model::tenant_of(&spiffe_id, &workload).ok_or_else(describe))?;
    Some((workload, tenant, spiffe_id))
}

fn other_ip(first: Option<IpAddr>, addresses: &[String]) -> Result<Option<IpAddr>, String> {
    match addresses {
        [] => Ok(None),
        [address] => nova_model::parse_other_pod_ip(first, address).map(Some).map_err(|error| format!("additional_ips: {error}")),
        _ => Err(String::from("additional_ips has more than one address; one of the other family is all there can be")),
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
            diagnostics
                .add(PhaseReason::WaitingForBackend, "the guest is not there yet: send its CID or socket with the next upsert");
            None
        }
        Some(ProtoBackend::VsockCid(cid)) => diagnostics.check(PhaseReason::BadCid, Backend::vsock(cid)),
        // The group is for whoever makes the directory; we check the user.
        Some(ProtoBackend::Hybrid(proto::HybridVsock { file, vmm_uid, vmm_gid: _, half_close })) => {
            let describe = |error| format!("socket file {file:?}: {error}");
            let file = diagnostics.check(PhaseReason::BadSocket, nova_model::parse_socket_file(&file).map_err(describe))?;
            Some(Backend::Hybrid { file, vmm_uid: Some(vmm_uid), half_close })
        }
        Some(ProtoBackend::Uds(proto::UdsCarrier { file })) => {
            let describe = |_| format!("socket file {file:?} is not a name without a path");
            let file = diagnostics.check(PhaseReason::BadSocket, SocketFile::new(&file).map_err(describe))?;
            Some(Backend::Uds { file })
        }
    }
}

/// The fields are the keys of [`Limits`]. Zero, which protobuf cannot tell from absent, is the default everywhere.
fn limits(message: Option<proto::Limits>, diagnostics: &mut Diagnostics) -> Limits {
    let mut limits = Limits::default();
    let Ok(Value::Object(fields)) = serde_json::to_value(message.unwrap_or_default()) else { return limits };
    for (key, value) in fields.iter().filter(|(_, value)| *value != &Value::from(0) && *value != &Value::from(false)) {
        if let Err(diagnostic) = limits.set(key, value) {
            diagnostics.add_diagnostic(PhaseReason::BadLimit, "", &diagnostic);
        }
    }
    if let Some(diagnostic) = limits.validate() {
        diagnostics.add_diagnostic(PhaseReason::BadLimit, "", &diagnostic);
    }
    limits
}

fn drain_timeout(millis: Option<u32>, diagnostics: &mut Diagnostics) -> Duration {
    let Some(millis) = millis.map(u64::from) else { return DEFAULT_DRAIN_TIMEOUT };
    if !DRAIN_TIMEOUT_RANGE_MS.contains(&millis) {
        diagnostics.add(PhaseReason::BadLimit, format!("drain_timeout_ms {millis} is more than {}", DRAIN_TIMEOUT_RANGE_MS.end()));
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
            diagnostics.add_diagnostic(PhaseReason::BadDependency, &prefix, &diagnostic);
        }
        dependencies.push(dependency);
    }
    dependencies
}

fn dependency(proto::Dependency { host, port, guest_ip }: &proto::Dependency) -> Result<Dependency, String> {
    let name = Host::parse(host).map_err(|error| error.to_string())?;
    // The relay will ask for the host as it is written here, byte for byte.
    if name.as_str() != host {
        return Err(format!("the host is written {name}"));
    }
    let port = port_number(*port).ok_or("the port is not 1 to 65535")?;
    let guest_ip = (!guest_ip.is_empty()).then(|| nova_model::parse_dependency_ip(guest_ip)).transpose()?;
    Ok(Dependency { host: name, port, guest_ip })
}

/// Names only: the node has the values, and the policy says which calls carry a credential.
fn credentials(names: &[String], diagnostics: &mut Diagnostics) -> BTreeSet<String> {
    if names.len() > MAX_CREDENTIALS {
        let (count, max) = (names.len(), MAX_CREDENTIALS);
        diagnostics.add(PhaseReason::BadCredential, format!("{count} credentials are more than the {max} that a pod may have"));
    }
    let names = names.iter().take(MAX_CREDENTIALS).map(|name| nova_model::parse_credential_name(name));
    names.filter_map(|name| diagnostics.check(PhaseReason::BadCredential, name)).collect()
}

/// What the pod asked for, for people. Its author wrote it: what is no request, or is longer than one can be, tells nobody anything.
fn delivery(requested: &str) -> Option<SocketRequest> {
    Some(requested).filter(|requested| requested.len() <= MAX_DELIVERY_LEN)?.parse().ok()
}

fn image(digest: String) -> Result<Option<ImageDigest>, InvalidIdError> {
    if digest.is_empty() { Ok(None) } else { ImageDigest::new(digest).map(Some) }
}

fn port_number(port: u32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| *port != 0)
}
