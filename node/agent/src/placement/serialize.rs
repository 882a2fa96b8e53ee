//! Serializes a placement in the placements file format, so that stored state is read back by the
//! same parser as user input.

use nova_model::{
    Dependency, Endpoint, HealthCheck, HealthPlan, Launch, Port, PortTarget, PortTls, SocketSelection, Workload,
};
use nova_proto::uds::Volume;
use serde_json::{Value, json};

use super::Placement;

impl Placement {
    /// Returns a placements file containing only this placement, including its boot token if set.
    /// The result is JSON, which is valid YAML.
    ///
    /// Structs are destructured exhaustively so that a new field fails to compile until it is
    /// handled here.
    pub fn to_json(&self) -> Value {
        let Self { endpoint, dedicated, boot_token, socket_file, half_close, guest, socket } = self;
        let SocketSelection { requested: asked, volumes, policy } = socket;
        let Endpoint {
            workload: Workload { id, tenant, labels, spiffe_id, ports },
            pod_uid,
            generation,
            ip,
            other_ip,
            guest: (),
            state,
            health,
            drain_timeout,
            dependencies,
            credentials,
            limits,
            image,
            delivery: _, // derived from `socket`
        } = endpoint;
        let mut row = json!({
            "workload_id": id.as_str(), "tenant": tenant.as_str(), "labels": labels, "pod_uid": pod_uid.as_str(),
            "generation": generation, "workload_ip": ip.to_string(),
            "additional_ips": other_ip.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "ports": ports.iter().map(|entry| port(entry, health)).collect::<Vec<_>>(), "state": state,
            "drain_timeout_ms": u64::try_from(drain_timeout.as_millis()).unwrap_or(u64::MAX),
            "dependencies": dependencies.iter().map(dependency).collect::<Vec<_>>(), "credentials": credentials,
            "limits": limits.written(), "isolation": if *dedicated { "dedicated" } else { "shared" },
            "backend": {"hybrid": {"file": socket_file, "half_close": half_close}},
        });
        if let Some(image) = image {
            row["image"] = image.as_str().into();
        }
        if let Some(token) = boot_token {
            row["boot_token"] = hex::encode(token.0).into();
        }
        if *guest != Launch::default() {
            row["guest"] = launch_to_json(guest);
        }
        if let Some(request) = asked {
            row["uds_socket"] = request.as_str().into();
        }
        if !volumes.is_empty() {
            row["volumes"] = volumes
                .iter()
                .map(|Volume { name, is_csi: is_carrier }| json!({"name": name, "csi": is_carrier}))
                .collect();
        }
        let mut table = json!({"trust_domain": spiffe_id.trust_domain(), "endpoints": [row]});
        if let Some((name, request)) = policy {
            table["socket_policies"] = json!([{"name": name, "workload_id": id.as_str(), "uds_socket": request}]);
        }
        table
    }
}

/// Serializes a port. `plan` is the strictest across all ports, so it is valid for each of them.
fn port(port: &Port, plan: &HealthPlan) -> Value {
    let Port { name, port, target, mode, protocol, tls, health, proxy_v2, trusted_proxies } = port;
    let PortTls { tls12, certificate, strip_token } = tls;
    let proxies = trusted_proxies.iter().map(|proxy| json!({"from": proxy.from.to_string(), "headers": proxy.headers}));
    let mut row = json!({
        "name": name.as_str(), "port": port, "mode": mode.as_str(), "protocol": protocol.as_str(), "tls12": tls12,
        "strip_token": strip_token, "proxy_protocol_v2": proxy_v2, "trusted_proxies": proxies.collect::<Vec<_>>(),
    });
    match target {
        PortTarget::Tcp(number) => row["target_port"] = (*number).into(),
        PortTarget::Socket(file) => row["target_unix"] = file.as_str().into(),
    }
    if let Some(certificate) = certificate {
        row["certificate"] = certificate.as_str().into();
    }
    let mut health_json = plan.written();
    match health {
        HealthCheck::Connect => {}
        HealthCheck::Http(path) => drop(health_json.insert("http_path".to_owned(), path.as_str().into())),
        HealthCheck::Grpc => drop(health_json.insert("grpc".to_owned(), true.into())),
    }
    if !health_json.is_empty() {
        row["health"] = health_json.into();
    }
    row
}

fn dependency(dependency: &Dependency) -> Value {
    let Dependency { host, port, guest_ip } = dependency;
    json!({"host": host.to_string(), "port": port, "guest_ip": guest_ip.map(|ip| ip.to_string())})
}

fn launch_to_json(guest: &Launch) -> Value {
    let Launch { image, command, memory_mib, env, is_container } = guest;
    let mut row = json!({"command": command, "memory_mib": memory_mib, "env": env});
    if *is_container {
        row["runtime_class"] = "container".into();
    }
    if let Some(image) = image {
        row["image"] = image.as_str().into();
    }
    row
}
