//! Converts a placement to the control protocol's `Endpoint` message. Zero and absent values select the supervisor's
//! default.

use nix::unistd::{getegid, geteuid};
use nova_model::{Backend, Dependency, HealthCheck, HealthPlan, Limits, Port, PortTarget, Protocol, TrustedProxy};
use nova_proto::control::endpoint::Backend as WireBackend;
use nova_proto::control::port::{Mode as WireMode, Proto};
use nova_proto::control::{self, DirectLink, HybridVsock, State, UdsCarrier};
use serde_json::Value;

use super::Node;
use crate::placement::Placement;
use crate::pods::SocketStatus;

/// Builds the endpoint message for one boot of `placement`. The app is reached through its host `socket` if it has one,
/// and through its guest otherwise.
pub(super) fn endpoint(
    placement: &Placement,
    generation: u64,
    token: &[u8; 16],
    state: State,
    node: &Node,
    socket: Option<&SocketStatus>,
) -> control::Endpoint {
    let endpoint = &placement.endpoint;
    let isolation = if placement.dedicated { "dedicated" } else { "shared" };

    let backend = node.backend(placement);
    let kind = node.guests.kind_of(placement);
    let capacity = kind.link_capacity(&backend);
    let limits = Limits { max_relay_connections: capacity.relay_connections(placement), ..endpoint.limits };

    let backend = match socket.and_then(SocketStatus::file) {
        Some(file) => WireBackend::Uds(UdsCarrier { file }),
        None => wire_backend(&backend),
    };

    // A container without a usable socket falls back to a relay. Omit its request, or supervisors would treat it as a
    // guest asking for an unsupported delivery.
    let delivery = match socket {
        Some(socket) if socket.path.is_some() || !placement.uses_host_sockets() => socket.requested.clone(),
        _ => String::new(),
    };

    control::Endpoint {
        workload_id: endpoint.workload.id.to_string(),
        spiffe_id: endpoint.workload.spiffe_id.to_string(),
        pod_uid: endpoint.pod_uid.to_string(),
        generation,
        workload_ip: endpoint.ip.to_string(),
        ports: endpoint.workload.ports.iter().map(|entry| port(entry, &endpoint.health)).collect(),
        probes: endpoint.probes.iter().map(ToString::to_string).collect(),
        isolation: isolation.to_owned(),
        state: state as i32,
        terminating: endpoint.is_terminating,
        limits: if limits == Limits::default() { None } else { Some(wire_limits(&limits)) },
        dependencies: endpoint.dependencies.iter().map(dependency).collect(),
        credentials: endpoint.credentials.iter().cloned().collect(),
        boot_token: token.to_vec(),
        image_digest: endpoint.image_digest.as_ref().map(ToString::to_string).unwrap_or_default(),
        drain_timeout_ms: Some(u32::try_from(endpoint.drain_timeout.as_millis()).unwrap_or(u32::MAX)),
        backend: Some(backend),
        delivery,
        ..control::Endpoint::default()
    }
}

/// Converts a backend. On hybrid vsock, supervisors see the muxer's UID as the peer of guest connections.
fn wire_backend(backend: &Backend) -> WireBackend {
    match backend {
        Backend::Vsock { cid } => WireBackend::VsockCid(*cid),
        Backend::Direct { relay_uid } => WireBackend::Direct(DirectLink { relay_uid: *relay_uid }),
        Backend::Uds { file } => WireBackend::Uds(UdsCarrier { file: file.as_str().to_owned() }),
        Backend::Hybrid { file, vmm_uid, half_close } => {
            let uid = geteuid().as_raw();
            let gid = getegid().as_raw();
            WireBackend::Hybrid(HybridVsock {
                file: file.clone(),
                vmm_uid: vmm_uid.unwrap_or(uid),
                vmm_gid: vmm_uid.filter(|user| *user != uid).unwrap_or(gid),
                half_close: *half_close,
            })
        }
    }
}

fn port(port: &Port, plan: &HealthPlan) -> control::Port {
    let (target_port, target_unix) = match &port.target {
        PortTarget::Tcp(number) => (u32::from(*number), String::new()),
        PortTarget::Socket(file) => (0, file.clone()),
    };

    let protocol = if port.protocol == Protocol::Tcp { "raw" } else { port.protocol.as_str() };
    let has_default_health = port.health == HealthCheck::Connect && *plan == HealthPlan::default();
    control::Port {
        name: port.name.to_string(),
        port: port.port.into(),
        listen: port.listen.map(|addr| addr.to_string()).unwrap_or_default(),
        target_port,
        target_unix,
        mode: WireMode::from_str_name(&port.mode.as_str().to_uppercase()).unwrap_or_default() as i32,
        protocol: Proto::from_str_name(&protocol.to_uppercase()).unwrap_or_default() as i32,
        tls12: port.tls.tls12,
        certificate: port.tls.certificate.clone().unwrap_or_default(),
        strip_token: port.tls.strip_token,
        proxy_protocol_v2: port.proxy_v2,
        trusted_proxies: port.trusted_proxies.iter().map(trusted_proxy).collect(),
        health: if has_default_health { None } else { Some(health(&port.health, plan)) },
    }
}

fn trusted_proxy(proxy: &TrustedProxy) -> control::TrustedProxy {
    control::TrustedProxy { from: proxy.from.to_string(), headers: proxy.headers.iter().cloned().collect() }
}

fn health(check: &HealthCheck, plan: &HealthPlan) -> control::HealthCheck {
    let plan_json = plan.overrides();
    let read_u32 = |key: &str| plan_json.get(key).and_then(Value::as_u64).and_then(|value| u32::try_from(value).ok());
    control::HealthCheck {
        http_path: if let HealthCheck::Http(path) = check { path.clone() } else { String::new() },
        grpc: *check == HealthCheck::Grpc,
        disabled: *check == HealthCheck::Disabled,
        interval_ms: read_u32("interval_ms").unwrap_or(0),
        timeout_ms: read_u32("timeout_ms").unwrap_or(0),
        unhealthy_after: read_u32("unhealthy_after").unwrap_or(0),
    }
}

fn dependency(dependency: &Dependency) -> control::Dependency {
    control::Dependency {
        host: dependency.host.to_string(),
        port: dependency.port.into(),
        guest_ip: dependency.guest_ip.map(|ip| ip.to_string()).unwrap_or_default(),
    }
}

/// Converts limits through JSON. Their keys match the message fields, which a test verifies.
fn wire_limits(limits: &Limits) -> control::Limits {
    serde_json::from_value(Value::Object(limits.overrides())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_vsock_backend_to_cid() {
        assert_eq!(wire_backend(&Backend::Vsock { cid: 42 }), WireBackend::VsockCid(42));
    }

    #[test]
    fn converts_every_limit() {
        let mut all = Limits::default();
        for key in Limits::KEYS {
            let is_set = [Value::from(2048), Value::from(true)].iter().any(|value| all.set(key, value).is_ok());
            assert!(is_set, "{key}");
        }
        assert_eq!(serde_json::to_value(wire_limits(&all)).unwrap(), Value::Object(all.overrides()));
        assert_eq!(all.overrides().len(), Limits::KEYS.len());
    }
}
