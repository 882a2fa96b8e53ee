//! A pod as assigned to the node agent: an endpoint for the supervisor and the guest that backs it.

pub(crate) mod load;
mod sandbox;

use nova_daemon::report::InvalidFieldError;
use nova_model::spec::{PodSpec, SocketPolicySpec, SpecError, Validator};
use nova_model::{Backend, Endpoint, Launch, PortTarget, RestartPolicy, SocketSelection};
use nova_proto::ids::{BootToken, WorkloadKey};
use nova_proto::spec::Runtime;
use nova_proto::uds::{self, Origin};
use serde::{Deserialize, Serialize};

pub use self::sandbox::{Sandbox, SandboxKind};

/// Default file name of the hybrid vsock socket.
const DEFAULT_SOCKET_FILE: &str = "v.sock";

/// A validated pod assignment.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "StoredPlacement", into = "StoredPlacement")]
pub struct Placement {
    /// The endpoint to serve. Its generation is a lower bound, and the agent increments it on every restart.
    pub endpoint: Endpoint<()>,
    /// Whether the pod has a dedicated supervisor.
    pub dedicated: bool,
    /// Whether its containers have syscall profiles. A change applies from the next boot, and does not cause one.
    pub container_profiles: bool,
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
    /// The sandbox of a Kubernetes pod. It is not part of the spec, since only the node knows it.
    pub sandbox: Option<Sandbox>,
    /// The ports on which a Kubernetes pod exposes a listener on `127.0.0.1`. A change applies from the next boot.
    pub loopback_ports: Vec<u16>,
    source: SourceSpec,
}

/// The spec that a placement was validated from.
#[derive(Debug, Clone)]
struct SourceSpec(PodSpec);

/// The persisted form of a placement, which is validated again when it is read. It includes the boot token if the spec
/// sets one.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredPlacement {
    trust_domain: String,
    socket_policy: Option<SocketPolicySpec>,
    pod: PodSpec,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sandbox: Option<Sandbox>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    loopback_ports: Vec<u16>,
}

impl Placement {
    /// Validates `spec`, and checks that this agent can run it.
    ///
    /// # Errors
    /// Returns the errors in `spec`, each with its field and remedy.
    pub fn new(validator: &mut Validator, spec: PodSpec) -> Result<Self, SpecError> {
        let row = validator.validate(spec)?;
        Ok(row.try_into()?)
    }

    /// Returns the spec that this was validated from.
    pub(crate) fn into_spec(self) -> PodSpec {
        self.source.0
    }

    /// Borrows the spec that the placement was validated from.
    pub fn spec(&self) -> &PodSpec {
        &self.source.0
    }

    /// Returns the pod UID, which is also the name of its directory under the guest root.
    pub fn pod_uid(&self) -> &str {
        self.endpoint.pod_uid.as_str()
    }

    /// Returns the workload whose dedicated supervisor serves this pod, or `None` for the shared supervisor.
    pub fn dedicated_workload(&self) -> Option<WorkloadKey> {
        self.dedicated.then(|| self.endpoint.workload.key())
    }

    /// Returns whether the pod's guest needs the syscall forwarder.
    pub(crate) fn is_supervised(&self) -> bool {
        self.endpoint.image_digest.is_some() || self.container_profiles
    }

    /// Returns whether the app binds its Unix sockets on the host, where supervisors can reach them without a relay.
    pub(crate) fn uses_host_sockets(&self) -> bool {
        self.guest.runtime == Runtime::External
    }

    /// Returns whether the app is an OCI image or the containers of a Kubernetes pod, rather than a bare program.
    pub(crate) fn runs_containers(&self) -> bool {
        self.sandbox.is_some() || self.guest.image.is_some()
    }

    /// Returns the requested host socket, if any, as `(policy name, request)`. The policy name is empty if the request
    /// comes from the pod itself.
    pub(crate) fn requested_socket(&self) -> Option<(String, String)> {
        let from_pod = self.socket.requested.clone().or_else(|| self.socket_from_ports());
        let policy = self.socket.policy.iter().map(|(name, request)| (name.as_str(), request.as_str()));
        let (origin, request) = uds::select_request(from_pod.as_deref(), policy)?;
        let policy = match origin {
            Origin::Annotation => "",
            Origin::Policy(name) => name,
        };
        Some((policy.to_owned(), request.to_owned()))
    }

    /// Derives a socket request from the ports of a container. A guest binds port sockets in its own kernel and a
    /// container binds them in its socket volume, so the same spec works for both.
    fn socket_from_ports(&self) -> Option<String> {
        let file = self.endpoint.workload.ports.iter().find_map(|port| match &port.target {
            PortTarget::Socket(file) if self.uses_host_sockets() => Some(file),
            _ => None,
        })?;

        let volumes = &self.socket.volumes;
        let volume = volumes.iter().find(|volume| volume.is_csi).or(volumes.first());
        Some(format!("{}/{file}", volume.map_or("uds", |volume| volume.name.as_str())))
    }

    /// Returns the distinct port targets that are passed to the relay at boot.
    pub(crate) fn ingress_targets(&self) -> Vec<PortTarget> {
        let mut targets = Vec::new();
        for port in &self.endpoint.workload.ports {
            if !targets.contains(&port.target) {
                targets.push(port.target.clone());
            }
        }
        targets
    }

    /// Returns whether the relay connects to any TCP port that the supervisor names, so that ports can be added while
    /// the guest runs: by a Kubernetes Service, or by `nova port-forward`.
    pub(crate) fn accepts_any_port(&self) -> bool {
        self.runs_containers()
    }

    /// Returns whether this is a Kubernetes pod with a volume of the socket driver. Its relay connects to any socket in
    /// that volume, so ports can change their target while the guest runs.
    pub(crate) fn has_socket_volume(&self) -> bool {
        self.sandbox.is_some() && self.socket.volumes.iter().any(|volume| volume.is_csi)
    }

    /// Returns whether the spec has a connection limit of its own, even one that equals the default.
    pub(crate) fn sets_connection_limit(&self) -> bool {
        self.source.0.limits.contains_key("max_connections") || self.endpoint.limits.max_relay_connections.is_some()
    }

    /// Returns whether changing from `self` to `next` requires rebooting the guest.
    pub(crate) fn needs_restart(&self, next: &Self) -> bool {
        self.boot_settings() != next.boot_settings()
            || (next.boot_token.is_some() && self.boot_token != next.boot_token)
            || self.needs_larger_relay(next)
    }

    /// Returns whether `next` needs more connections than the relay and the muxer were started for.
    fn needs_larger_relay(&self, next: &Self) -> bool {
        self.guest.runtime != Runtime::External
            && next.endpoint.limits.wanted_relay_connections() > self.endpoint.limits.wanted_relay_connections()
    }

    /// Returns the settings that are fixed while the guest runs: its boot-time configuration, and its supervisor,
    /// because a previous supervisor would still know the boot token.
    fn boot_settings(&self) -> impl PartialEq {
        let Endpoint { workload, ip, image_digest, dependencies, .. } = &self.endpoint;

        // A new generation closes connections to the old socket. Only containers have a host socket, regardless of
        // policy.
        let request = self.requested_socket().map(|(_, request)| request);
        let socket = if self.uses_host_sockets() { Some((request, &self.socket.volumes)) } else { None };

        let mut targets = self.ingress_targets();
        targets.retain(|target| match target {
            PortTarget::Tcp(_) => !self.accepts_any_port(),
            PortTarget::Socket(_) => !self.has_socket_volume(),
        });
        let link = (self.dedicated, &self.socket_file, self.half_close, socket, targets, &self.sandbox);

        let mut guest = Launch { restart: RestartPolicy::No, ..self.guest.clone() };
        if let Some(image) = &mut guest.image {
            image.attach = false;
        }

        (&workload.id, &workload.tenant, ip, image_digest, dependencies, guest, link)
    }
}

impl TryFrom<nova_model::Placement> for Placement {
    type Error = InvalidFieldError;

    /// Rejects the valid settings that this agent does not support.
    fn try_from(row: nova_model::Placement) -> Result<Self, InvalidFieldError> {
        let nova_model::Placement { endpoint, backend, boot_token, dedicated, launch, socket, spec, .. } = row;
        if endpoint.other_ip.is_some() {
            let message = "nova-agent supports only one address per guest";
            return Err(InvalidFieldError::new("additional_ips", message, "remove additional_ips"));
        }

        let guest = launch.unwrap_or_default();
        if guest.runtime == Runtime::External && endpoint.image_digest.is_some() {
            let message = "image_digest requires a syscall profile, which is not enforced for external pods";
            let remedy = "remove image_digest, or set runtime_class: nova-runtime under guest";
            return Err(InvalidFieldError::new("image_digest", message, remedy));
        }

        if guest.runtime == Runtime::Container && backend.is_some() {
            return Err(InvalidFieldError::new("backend", "a container always has a direct link", "remove backend"));
        }

        let (socket_file, half_close) = match backend {
            None => (DEFAULT_SOCKET_FILE.to_owned(), false),
            Some(Backend::Hybrid { file, half_close, .. }) => (file, half_close),
            Some(_) => {
                let message = "nova-agent supports only the hybrid vsock backend";
                let remedy = "remove backend, or set hybrid: {file: v.sock}";
                return Err(InvalidFieldError::new("backend", message, remedy));
            }
        };

        let source = SourceSpec(spec);
        Ok(Self {
            container_profiles: source.0.container_profiles,
            endpoint,
            dedicated,
            boot_token,
            socket_file,
            half_close,
            guest,
            socket,
            sandbox: None,
            loopback_ports: Vec::new(),
            source,
        })
    }
}

impl TryFrom<StoredPlacement> for Placement {
    type Error = SpecError;

    fn try_from(stored: StoredPlacement) -> Result<Self, SpecError> {
        let mut validator = Validator::new(&stored.trust_domain);
        if let Some(policy) = stored.socket_policy {
            validator.add_policy(policy)?;
        }

        let placement = Self::new(&mut validator, stored.pod)?;
        Ok(Self { sandbox: stored.sandbox, loopback_ports: stored.loopback_ports, ..placement })
    }
}

impl From<Placement> for StoredPlacement {
    fn from(Placement { endpoint, socket, sandbox, loopback_ports, source: SourceSpec(pod), .. }: Placement) -> Self {
        let policy = |(name, uds_socket)| SocketPolicySpec { name, workload_id: pod.workload_id.clone(), uds_socket };
        let trust_domain = endpoint.workload.spiffe_id.trust_domain().to_owned();
        Self { trust_domain, socket_policy: socket.policy.map(policy), pod, sandbox, loopback_ports }
    }
}

/// Ignores the spec when placements are compared, so that spelling out a default is not a change.
impl PartialEq for SourceSpec {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
