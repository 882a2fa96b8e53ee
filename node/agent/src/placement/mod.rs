//! What one line of work looks like to the node agent: an endpoint for the supervisor, and a guest to run behind it.

use nova_model::{Endpoint, Launch, PortTarget, SocketSelection};
use nova_proto::ids::{BootToken, WorkloadId};
use nova_proto::uds::{self, Origin};
use serde_json::{Value, json};

mod written;

/// One placed pod, validated.
#[derive(Debug, Clone, PartialEq)]
pub struct Placement {
    /// What the supervisor shall serve. Its generation is the lowest that the file asks for; the agent goes above it with every
    /// restart.
    pub endpoint: Endpoint<()>,
    /// Whether it has a supervisor of its own.
    pub dedicated: bool,
    /// Token from the file; without one the agent makes a fresh one per boot.
    pub boot_token: Option<BootToken>,
    /// File name of the hybrid socket in the pod's folder.
    pub socket_file: String,
    /// Whether the muxer carries half-close.
    pub half_close: bool,
    /// The guest to start. `/nova/...` in its command names the project's own guest programs.
    pub guest: Launch,
    /// What is said of its socket on the node, if it is a container.
    pub socket: SocketSelection,
}

impl Placement {
    /// Key of the pod; also its folder under the guest root.
    #[must_use]
    pub fn pod_uid(&self) -> &str {
        self.endpoint.pod_uid.as_str()
    }

    /// The workload whose supervisor serves it; none: the shared one does.
    #[must_use]
    pub fn dedicated_workload(&self) -> Option<&WorkloadId> {
        self.dedicated.then_some(&self.endpoint.workload.id)
    }

    /// Whether it is a container of the node's own kernel, which somebody else runs.
    #[must_use]
    pub fn is_container(&self) -> bool {
        self.guest.is_container
    }

    /// Which socket on the node its app is to serve on, if anybody says so, and the name of the policy that does; empty: the pod itself.
    #[must_use]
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

    /// A guest has the sockets that its ports name in its own kernel. A container has the one in its volume for them, so that a pod moves
    /// from one to the other as it is.
    fn socket_from_ports(&self) -> Option<String> {
        let file = self.endpoint.workload.ports.iter().find_map(|port| match &port.target {
            PortTarget::Socket(file) if self.is_container() => Some(file),
            _ => None,
        })?;
        let volumes = &self.socket.volumes;
        let volume = volumes.iter().find(|volume| volume.is_csi).or(volumes.first());
        Some(format!("{}/{file}", volume.map_or("uds", |volume| volume.name.as_str())))
    }

    /// The targets that the relay is told at boot, each once.
    #[must_use]
    pub fn ingress_targets(&self) -> Vec<PortTarget> {
        let mut targets = Vec::new();
        for port in &self.endpoint.workload.ports {
            if !targets.contains(&port.target) {
                targets.push(port.target.clone());
            }
        }
        targets
    }

    /// Whether going from `self` to `next` needs a new boot of the guest.
    #[must_use]
    pub fn needs_restart(&self, next: &Self) -> bool {
        self.boot_settings() != next.boot_settings()
            || (next.boot_token.is_some() && self.boot_token != next.boot_token)
    }

    /// What cannot change as long as the guest runs: everything that it learns only at boot, and its supervisor, since a former one knows
    /// the boot token.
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
        // Connections to the former socket end with the generation. A guest has no socket there, whatever a policy says.
        let socket = is_container.then(|| {
            let volumes = self.socket.volumes.iter().map(|volume| json!([volume.name, volume.is_csi]));
            json!({"asked": self.requested_socket().map(|(_, request)| request), "volumes": volumes.collect::<Vec<_>>()})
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
