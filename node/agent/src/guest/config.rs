//! `guest.json`, the boot configuration of `nova-init`. It contains the boot token, so only the guest's root user may
//! read it.

use std::collections::BTreeMap;

use nova_images::{APP_UID, RELAY_UID};
use nova_model::PortTarget;
use nova_proto::container::ContainerConfig;
use serde::Serialize;

use crate::placement::Placement;

/// Guest directory of the app's sockets.
const SOCKET_DIR: &str = "/run/nova/sockets";
/// Guest directory of the trusted CA certificates.
const TRUST_DIR: &str = "/run/nova/trust";
/// Guest directory of the egress sockets.
const EGRESS_DIR: &str = "/run/nova/egress";
/// Relay startup timeout, in seconds. A Kata guest loads the programs over virtiofs, within its pod's CPU limit and
/// possibly while all other VMs of the node boot.
pub(super) const READY_TIMEOUT_S: u32 = 60;
/// Port of the relay's HTTP proxy on the guest's loopback.
const PROXY_PORT: u16 = 3128;
/// The same for containers, where 3128 may be the app's own port.
const CONTAINER_PROXY_PORT: u16 = 15003;

/// The contents of `guest.json`.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct GuestConfig {
    /// DNS name of the workload, or its id.
    pub workload: String,
    /// Address assigned to the guest's `lo`.
    pub workload_ip: String,
    /// The boot token as 32 hex digits.
    pub boot_token: String,
    pub link: Link,
    /// Host ports of the supervisor slots.
    pub host_ports: Vec<u32>,
    /// Port on which the relay accepts connections from the supervisor.
    pub guest_port: u32,
    /// Whether to frame streams because the muxer does not propagate half-close.
    pub framed: bool,
    pub proxy_port: u16,
    /// Ports and sockets that the supervisor may connect to.
    pub ingress: Vec<Ingress>,
    /// Whether the supervisor may also connect to other TCP ports.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub any_port: bool,
    /// The only ports on which the relay falls back from `workload_ip` to `127.0.0.1`. `None` means all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loopback_ports: Option<Vec<u16>>,
    pub socket_dir: String,
    /// Upstreams that get a dedicated local listener.
    pub dependencies: Vec<Dependency>,
    pub egress_dir: String,
    /// Whether the app may send pings.
    pub icmp: bool,
    /// Hosts file that `nova-init` writes.
    pub hosts_file: String,
    /// Modules to load, in order.
    pub modules: Vec<String>,
    /// Whether `nova-init` is PID 1 of a VM.
    pub is_guest_init: bool,
    /// UID of the relay, or `None` if only UID 0 is mapped.
    pub relay_uid: Option<u32>,
    /// UID of the app, or `None` if only UID 0 is mapped.
    pub app_uid: Option<u32>,
    pub command: Vec<String>,
    /// Extra environment variables for the app.
    pub env: BTreeMap<String, String>,
    pub trust_dir: String,
    pub relay: String,
    /// Relay startup timeout, in seconds.
    pub ready_timeout_s: u32,
    /// Whether the node supervises the app's syscalls.
    pub syscalls: bool,
    /// Port of the node's syscall supervisor. If unset, the guest uses the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syscall_port: Option<u32>,
    pub shim: String,
    /// Whether the relay captures the app's TCP, UDP and DNS traffic.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub capture: bool,
    /// The container to run instead of `command`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerConfig>,
}

/// The transport between guest and host.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Link {
    /// `AF_VSOCK`, in a VM.
    Vsock { host_cid: u32 },
    /// Unix sockets named `host_<port>` and `guest_<port>`.
    Unix {
        /// Directory of the sockets, as seen in the guest.
        dir: String,
    },
}

/// An address on which the app listens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Ingress {
    /// A TCP port in the guest.
    Tcp(u16),
    /// The file name of a Unix socket.
    Socket(String),
}

impl From<PortTarget> for Ingress {
    fn from(target: PortTarget) -> Self {
        match target {
            PortTarget::Tcp(port) => Self::Tcp(port),
            PortTarget::Socket(file) => Self::Socket(file),
        }
    }
}

/// An upstream that the app reaches through a dedicated local listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Dependency {
    /// Host name, added to the hosts file.
    pub host: String,
    /// Port of the upstream and of its listener.
    pub port: u16,
    /// Loopback address that the relay listens on.
    pub guest_ip: String,
}

/// Ports of the guest link.
#[derive(Debug, Clone)]
pub struct LinkPorts {
    /// Host ports of the supervisor slots.
    pub host: Vec<u32>,
    /// Guest port of the relay.
    pub guest: u32,
    /// Port of the node's syscall supervisor, if there is one.
    pub syscalls: Option<u32>,
}

impl GuestConfig {
    /// Builds the configuration for one boot of a pod.
    pub(crate) fn new(placement: &Placement, token: &[u8; 16], ports: &LinkPorts, guest_env: GuestEnvironment) -> Self {
        let dependencies = placement.endpoint.dependencies.iter().map(|dependency| Dependency {
            host: dependency.host.to_string(),
            port: dependency.port,
            guest_ip: dependency.guest_ip.map(|ip| ip.to_string()).unwrap_or_default(),
        });

        let command = placement.guest.command.iter().map(|arg| guest_env.translate(arg)).collect();

        // A Kubernetes pod's apps are given no proxy variables.
        let is_pod = placement.sandbox.is_some();
        let ingress: Vec<Ingress> = placement.ingress_targets().into_iter().map(Ingress::from).collect();
        let proxy_port = if is_pod {
            (CONTAINER_PROXY_PORT..u16::MAX).find(|port| !ingress.contains(&Ingress::Tcp(*port))).unwrap_or(PROXY_PORT)
        } else {
            PROXY_PORT
        };

        Self {
            workload: placement.endpoint.workload.id.to_string(),
            workload_ip: placement.endpoint.ip.to_string(),
            boot_token: hex::encode(token),
            link: guest_env.link,
            host_ports: ports.host.clone(),
            guest_port: ports.guest,
            framed: !placement.half_close && !guest_env.supports_half_close,
            proxy_port,
            ingress,
            any_port: placement.accepts_any_port(),
            // Software for Kubernetes relies on loopback listeners being private to the pod.
            loopback_ports: is_pod.then(|| placement.loopback_ports.clone()),
            socket_dir: SOCKET_DIR.to_owned(),
            dependencies: dependencies.collect(),
            egress_dir: EGRESS_DIR.to_owned(),
            icmp: guest_env.has_tun,
            hosts_file: "/etc/hosts".into(),
            modules: guest_env.modules,
            is_guest_init: guest_env.is_guest_init,
            relay_uid: guest_env.separate_users.then_some(RELAY_UID),
            app_uid: guest_env.separate_users.then_some(APP_UID),
            command,
            env: placement.guest.env.clone(),
            trust_dir: TRUST_DIR.to_owned(),
            relay: format!("{}/nova-relay", guest_env.bin_dir),
            ready_timeout_s: guest_env.ready_timeout_s,
            // Profiles are looked up by image digest, so an app without one cannot be supervised.
            syscalls: ports.syscalls.is_some() && placement.is_supervised(),
            syscall_port: ports.syscalls,
            shim: format!("{}/nova-shim", guest_env.bin_dir),
            capture: is_pod,
            container: None,
        }
    }

    /// Replaces the bare app with a container.
    pub(crate) fn with_container(self, container: ContainerConfig) -> Self {
        Self {
            command: Vec::new(),
            env: BTreeMap::new(),
            container: Some(container),
            app_uid: None,
            capture: true,
            proxy_port: CONTAINER_PROXY_PORT,
            ..self
        }
    }
}

/// Settings that depend on the guest runtime.
#[derive(Debug, Clone)]
pub(crate) struct GuestEnvironment {
    pub link: Link,
    pub modules: Vec<String>,
    /// Whether `nova-init` is PID 1 of a VM.
    pub is_guest_init: bool,
    /// Whether the relay and the app can run as separate users.
    pub separate_users: bool,
    /// Whether the guest kernel supports TUN devices, which ping requires.
    pub has_tun: bool,
    /// Directory of the nova programs, as seen in the guest.
    pub bin_dir: String,
    /// Relay startup timeout, in seconds.
    pub ready_timeout_s: u32,
    /// Whether the link is known to propagate half-close. If not, the placement decides.
    pub supports_half_close: bool,
}

impl GuestEnvironment {
    /// Rewrites a `/nova/...` argument to this guest's program directory.
    fn translate(&self, arg: &str) -> String {
        match arg.strip_prefix("/nova/") {
            Some(rest) => format!("{}/{rest}", self.bin_dir),
            None => arg.to_owned(),
        }
    }
}
