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
    Backend, DRAIN_TIMEOUT, DRAIN_TIMEOUT_MS, Dependency, Endpoint, Guest, Limits, MAX_CREDENTIALS, MAX_DEPENDENCIES,
    State, Workload,
};
use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend as ProtoBackend;
use nova_proto::ids::{BootToken, ImageDigest, InvalidId, PodUid, SpiffeId, TenantId, WorkloadId};
use nova_proto::uds::{Request, SocketFile};
use serde_json::Value;

use super::mistakes::Mistakes;
use super::order::{Key, Rejection, Row, Update};
use super::stream::StreamError;
use super::why::Why;

/// A volume's name has at most 63 bytes, and a file's 255.
const MAX_DELIVERY: usize = 63 + 1 + 255;

/// Converts one update of a stream, for an instance that serves all that is shared, or `only` one workload.
///
/// # Errors
/// When the update holds nothing that this build knows.
pub fn update(message: proto::EndpointUpdate, only: Option<&WorkloadId>) -> Result<Update, StreamError> {
    use proto::endpoint_update::Op;
    // `live_slots` changes no endpoint: `client` reads it.
    let proto::EndpointUpdate { op, revision, epoch, live_slots: _ } = message;
    Ok(match op {
        None => return Err(StreamError::NoOperation(revision)),
        Some(Op::Snapshot(proto::Snapshot { endpoints })) => {
            Update::Snapshot { epoch, rows: endpoints.into_iter().map(|message| endpoint(message, only)).collect() }
        }
        Some(Op::Upsert(message)) => Update::Upsert(Box::new(endpoint(message, only))),
        Some(Op::Remove(proto::EndpointKey { pod_uid, generation })) => match PodUid::new(pod_uid.clone()) {
            Ok(pod) => Update::Remove(Key { pod, generation }),
            Err(error) => Update::Upsert(Box::new(Err(Rejection {
                pod: pod_uid,
                generation,
                why: Why::BadPodUid,
                message: error.to_string(),
            }))),
        },
    })
}

/// Converts one endpoint; all its mistakes are reported together.
///
/// # Errors
/// The first mistake as reason, all of them as message.
pub fn endpoint(message: proto::Endpoint, only: Option<&WorkloadId>) -> Row {
    let (pod, generation) = (message.pod_uid.clone(), message.generation);
    let mut mistakes = Mistakes::default();
    check_isolation(&message, only, &mut mistakes);
    let endpoint = convert(message, &mut mistakes);
    mistakes.verdict(endpoint, pod, generation)
}

fn convert(message: proto::Endpoint, mistakes: &mut Mistakes) -> Option<Endpoint> {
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
    let who = identity(&workload_id, &spiffe_id, mistakes);
    let pod_uid = mistakes.keep(Why::BadPodUid, PodUid::new(pod_uid));
    let ip = nova_model::pod_ip(&workload_ip).map_err(|error| format!("workload_ip: {error}"));
    let ip = mistakes.keep(Why::BadIp, ip);
    let other_ip = mistakes.keep(Why::BadIp, self::other_ip(ip, &additional_ips));
    let state = self::state(state, mistakes);
    let backend = self::backend(backend, mistakes);
    let limits = self::limits(limits, mistakes);
    let boot_token = match backend {
        // There is no guest that could show one.
        Some(Backend::Uds { .. }) => Some(BootToken::NONE),
        _ => mistakes.keep(Why::BadToken, nova_model::boot_token(&boot_token)),
    };
    let (ports, health) = port::ports(ports, backend.as_ref(), mistakes);
    let dependencies = self::dependencies(dependencies, mistakes);
    let credentials = self::credentials(&credentials, mistakes);
    let drain_timeout = self::drain_timeout(drain_timeout_ms, mistakes);
    let image = mistakes.keep(Why::BadImage, image(image_digest));
    let (id, tenant, spiffe_id) = who?;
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
fn check_isolation(message: &proto::Endpoint, only: Option<&WorkloadId>, mistakes: &mut Mistakes) {
    match message.isolation.as_str() {
        "shared" => mistakes.check_instance(only, &message.workload_id, false),
        "dedicated" => mistakes.check_instance(only, &message.workload_id, true),
        other => mistakes
            .add(Why::UnknownIsolation, format!("isolation {other:?} is unknown; write \"shared\" or \"dedicated\"")),
    }
}

/// The SPIFFE ID must be this workload's: it decides in whose name the supervisor speaks.
fn identity(workload: &str, spiffe_id: &str, mistakes: &mut Mistakes) -> Option<(WorkloadId, TenantId, SpiffeId)> {
    let workload = mistakes.keep(Why::BadWorkload, nova_model::workload_id(workload));
    let spiffe_id = mistakes.keep(Why::BadSpiffeId, SpiffeId::new(spiffe_id));
    let (workload, spiffe_id) = (workload?, spiffe_id?);
    let wrong = || format!("SPIFFE ID {spiffe_id} is not spiffe://<trust domain>/t/<tenant>/w/{workload}");
    let tenant = mistakes.keep(Why::BadSpiffeId, nova_model::tenant_of(&spiffe_id, &workload).ok_or_else(wrong))?;
    Some((workload, tenant, spiffe_id))
}

fn other_ip(first: Option<IpAddr>, texts: &[String]) -> Result<Option<IpAddr>, String> {
    match texts {
        [] => Ok(None),
        [text] => nova_model::other_pod_ip(first, text).map(Some).map_err(|error| format!("additional_ips: {error}")),
        _ => Err(String::from("additional_ips has more than one address; one of the other family is all there can be")),
    }
}

fn state(state: i32, mistakes: &mut Mistakes) -> Option<State> {
    match proto::State::try_from(state) {
        Ok(proto::State::Pending) => Some(State::Pending),
        Ok(proto::State::Ready) => Some(State::Ready),
        Ok(proto::State::Draining) => Some(State::Draining),
        Ok(proto::State::Unspecified) | Err(_) => {
            mistakes.add(Why::BadState, format!("state {state} is not PENDING, READY or DRAINING"));
            None
        }
    }
}

fn backend(backend: Option<ProtoBackend>, mistakes: &mut Mistakes) -> Option<Backend> {
    match backend {
        None => {
            mistakes
                .add(Why::WaitingForBackend, "the guest is not there yet: send its CID or socket with the next upsert");
            None
        }
        Some(ProtoBackend::VsockCid(cid)) => mistakes.keep(Why::BadCid, Backend::vsock(cid)),
        // The group is for whoever makes the directory; we check the user.
        Some(ProtoBackend::Hybrid(proto::HybridVsock { file, vmm_uid, vmm_gid: _, half_close })) => {
            let wrong = |error| format!("socket file {file:?}: {error}");
            let file = mistakes.keep(Why::BadSocket, nova_model::socket_file(&file).map_err(wrong))?;
            Some(Backend::Hybrid { file, vmm_uid: Some(vmm_uid), half_close })
        }
        Some(ProtoBackend::Uds(proto::UdsCarrier { file })) => {
            let wrong = |_| format!("socket file {file:?} is not a name without a path");
            let file = mistakes.keep(Why::BadSocket, SocketFile::new(&file).map_err(wrong))?;
            Some(Backend::Uds { file })
        }
    }
}

/// The fields are the keys of [`Limits`]. Zero, which protobuf cannot tell from absent, is the default everywhere.
fn limits(message: Option<proto::Limits>, mistakes: &mut Mistakes) -> Limits {
    let mut limits = Limits::default();
    let Ok(Value::Object(fields)) = serde_json::to_value(message.unwrap_or_default()) else { return limits };
    for (key, value) in fields.iter().filter(|(_, value)| *value != &Value::from(0) && *value != &Value::from(false)) {
        if let Err(mistake) = limits.set(key, value) {
            mistakes.note(Why::BadLimit, "", &mistake);
        }
    }
    if let Some(mistake) = limits.mistake() {
        mistakes.note(Why::BadLimit, "", &mistake);
    }
    limits
}

fn drain_timeout(millis: Option<u32>, mistakes: &mut Mistakes) -> Duration {
    let Some(millis) = millis.map(u64::from) else { return DRAIN_TIMEOUT };
    if !DRAIN_TIMEOUT_MS.contains(&millis) {
        mistakes.add(Why::BadLimit, format!("drain_timeout_ms {millis} is more than {}", DRAIN_TIMEOUT_MS.end()));
    }
    Duration::from_millis(millis)
}

fn dependencies(messages: Vec<proto::Dependency>, mistakes: &mut Mistakes) -> Vec<Dependency> {
    let mut dependencies: Vec<Dependency> = Vec::new();
    if messages.len() > MAX_DEPENDENCIES {
        mistakes.add(Why::BadDependency, format!("more than {MAX_DEPENDENCIES} dependencies"));
    }
    for message in messages.into_iter().take(MAX_DEPENDENCIES) {
        let place = format!("dependency {:?} port {}: ", message.host, message.port);
        let read = dependency(&message).map_err(|error| format!("{place}{error}"));
        let Some(dependency) = mistakes.keep(Why::BadDependency, read) else { continue };
        if let Some(mistake) = dependency.clash(&dependencies) {
            mistakes.note(Why::BadDependency, &place, &mistake);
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
    let guest_ip = (!guest_ip.is_empty()).then(|| nova_model::dependency_ip(guest_ip)).transpose()?;
    Ok(Dependency { host: name, port, guest_ip })
}

/// Names only: the node has the values, and the policy says which calls carry a credential.
fn credentials(names: &[String], mistakes: &mut Mistakes) -> BTreeSet<String> {
    if names.len() > MAX_CREDENTIALS {
        let (count, most) = (names.len(), MAX_CREDENTIALS);
        mistakes.add(Why::BadCredential, format!("{count} credentials are more than the {most} that a pod may have"));
    }
    let names = names.iter().take(MAX_CREDENTIALS).map(|name| nova_model::credential_name(name));
    names.filter_map(|name| mistakes.keep(Why::BadCredential, name)).collect()
}

/// What the pod asked for, for people. Its author wrote it: what is no request, or is longer than one can be, tells nobody anything.
fn delivery(asked: &str) -> Option<Request> {
    Some(asked).filter(|asked| asked.len() <= MAX_DELIVERY)?.parse().ok()
}

fn image(digest: String) -> Result<Option<ImageDigest>, InvalidId> {
    if digest.is_empty() { Ok(None) } else { ImageDigest::new(digest).map(Some) }
}

fn port_number(port: u32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| *port != 0)
}
