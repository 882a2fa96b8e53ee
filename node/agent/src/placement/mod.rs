//! A pod as assigned to the node agent: an endpoint for the supervisor and the guest that backs it.

use nova_model::{Endpoint, Launch, PortTarget, SocketSelection};
use nova_proto::ids::{BootToken, WorkloadId};
use nova_proto::uds::{self, Origin};
use serde_json::{Value, json};

mod serialize;

/// A validated pod assignment.
#[derive(Debug, Clone, PartialEq)]
pub struct Placement {
    /// The endpoint to serve. Its generation is a lower bound, and the agent increments it on every
    /// restart.
    pub endpoint: Endpoint<()>,
    /// Whether the pod has a dedicated supervisor.
    pub dedicated: bool,
    /// A fixed boot token. If `None`, the agent generates one per boot.
    pub boot_token: Option<BootToken>,
    /// File name of the hybrid socket in the pod's directory.
    pub socket_file: String,
    /// Whether the muxer propagates half-close.
    pub half_close: bool,
    /// The guest to start. `/nova/...` in its command refers to the bundled guest programs.
    pub guest: Launch,
    /// Host Unix socket settings, used if the pod is a container.
    pub socket: SocketSelection,
}

impl Placement {
    /// Returns the pod UID, which is also the name of its directory under the guest root.
    pub fn pod_uid(&self) -> &str {
        self.endpoint.pod_uid.as_str()
    }

    /// Returns the workload whose dedicated supervisor serves this pod, or `None` for the shared
    /// supervisor.
    pub fn dedicated_workload(&self) -> Option<&WorkloadId> {
        self.dedicated.then_some(&self.endpoint.workload.id)
    }

    /// Returns whether the pod is an externally managed container on the host kernel.
    pub fn is_container(&self) -> bool {
        self.guest.is_container
    }

    /// Returns the requested host socket, if any, as `(policy name, request)`. The policy name is
    /// empty if the request comes from the pod itself.
    pub fn requested_socket(&self) -> Option<(String, String)> {
        let from_pod = self.socket.requested.clone().or_else(|| self.socket_from_ports());
        let policy = self.socket.policy.iter().map(|(name, request)| (name.as_str(), request.as_str()));
        let (origin, request) = uds::select_request(from_pod.as_deref(), policy)?;
        let policy = match origin {
            Origin::Annotation => "",
            Origin::Policy(name) => name,
        };
        Some((policy.to_owned(), request.to_owned()))
    }

    /// Derives a socket request from the ports of a container. A guest binds port sockets in its
    /// own kernel and a container binds them in its socket volume, so the same spec works for both.
    fn socket_from_ports(&self) -> Option<String> {
        let file = self.endpoint.workload.ports.iter().find_map(|port| match &port.target {
            PortTarget::Socket(file) if self.is_container() => Some(file),
            _ => None,
        })?;
        let volumes = &self.socket.volumes;
        let volume = volumes.iter().find(|volume| volume.is_csi).or(volumes.first());
        Some(format!("{}/{file}", volume.map_or("uds", |volume| volume.name.as_str())))
    }

    /// Returns the distinct port targets that are passed to the relay at boot.
    pub fn ingress_targets(&self) -> Vec<PortTarget> {
        let mut targets = Vec::new();
        for port in &self.endpoint.workload.ports {
            if !targets.contains(&port.target) {
                targets.push(port.target.clone());
            }
        }
        targets
    }

    /// Returns whether changing from `self` to `next` requires rebooting the guest.
    pub fn needs_restart(&self, next: &Self) -> bool {
        self.boot_settings() != next.boot_settings()
            || (next.boot_token.is_some() && self.boot_token != next.boot_token)
    }

    /// Returns the settings that are fixed while the guest runs: its boot-time configuration, and
    /// its supervisor, because a previous supervisor would still know the boot token.
    fn boot_settings(&self) -> Value {
        let Launch { image, command, memory_mib, env, is_container } = &self.guest;
        let endpoint = &self.endpoint;
        let dependencies = endpoint.dependencies.iter().map(|dependency| {
            let guest_ip = dependency.guest_ip.map(|ip| ip.to_string());
            json!({"host": dependency.host.to_string(), "port": dependency.port, "guest_ip": guest_ip})
        });
        let ingress_targets = self.ingress_targets().into_iter().map(|target| match target {
            PortTarget::Tcp(port) => json!(port),
            PortTarget::Socket(file) => json!(file),
        });
        // A new generation closes connections to the old socket. Only containers have a host
        // socket, regardless of policy.
        let socket = is_container.then(|| {
            let volumes = self.socket.volumes.iter().map(|volume| json!([volume.name, volume.is_csi]));
            json!({"request": self.requested_socket().map(|(_, request)| request), "volumes": volumes.collect::<Vec<_>>()})
        });
        json!({
            "guest": {"image": image, "command": command, "memory_mib": memory_mib, "env": env},
            "container": socket,
            "own_supervisor": self.dedicated_workload().map(WorkloadId::as_str),
            "workload": endpoint.workload.id.as_str(),
            "tenant": endpoint.workload.tenant.as_str(),
            "ip": endpoint.ip.to_string(),
            "image": endpoint.image.as_ref().map(ToString::to_string),
            "ingress": ingress_targets.collect::<Vec<_>>(),
            "dependencies": dependencies.collect::<Vec<_>>(),
            "socket_file": self.socket_file,
            "half_close": self.half_close,
        })
    }
}
