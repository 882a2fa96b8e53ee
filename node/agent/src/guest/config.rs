//! `guest.json`: what nova-init is told at boot. The file holds the boot token, so only root of the guest may read it.

use std::collections::BTreeMap;

use nova_images::{APP_UID, RELAY_UID};
use nova_model::PortTarget;
use serde::Serialize;

use crate::placement::Placement;

/// Folder of the app's sockets in every kind of guest.
const SOCKET_DIR: &str = "/run/nova/sockets";
/// Folder of the certificates that the app shall trust, in every kind of guest.
const TRUST_DIR: &str = "/run/nova/trust";
/// Folder of the egress sockets in every kind of guest.
const EGRESS_DIR: &str = "/run/nova/egress";
/// Seconds that a relay has until it serves.
pub(super) const READY_TIMEOUT_S: u32 = 10;
/// The same under an emulator, which may run under another one.
const EMULATED_READY_TIMEOUT_S: u32 = 300;
/// Port of the relay's HTTP proxy on the guest's loopback.
const PROXY_PORT: u16 = 3128;

/// The whole file.
#[derive(Debug, Clone, Serialize)]
pub struct GuestConfig {
    /// DNS name of the workload, or its id.
    pub workload: String,
    /// Address that goes on the guest's `lo`.
    pub workload_ip: String,
    /// 32 hexadecimal digits.
    pub boot_token: String,
    /// How the guest reaches its host.
    pub link: Link,
    /// Ports of the supervisor's slots.
    pub host_ports: Vec<u32>,
    /// Port that the relay listens on.
    pub guest_port: u32,
    /// Records instead of raw bytes, because the muxer loses half-close.
    pub framed: bool,
    /// Port of the HTTP proxy in the guest.
    pub proxy_port: u16,
    /// Targets that the host may ask for.
    pub ingress: Vec<Ingress>,
    /// Folder of the app's sockets.
    pub socket_dir: String,
    /// Fixed dependencies.
    pub dependencies: Vec<Dependency>,
    /// Folder of the egress sockets.
    pub egress_dir: String,
    /// Whether the app may ping.
    pub icmp: bool,
    /// Hosts file that nova-init writes.
    pub hosts_file: String,
    /// Modules to load, in order.
    pub modules: Vec<String>,
    /// Whether nova-init is the first process of a machine of its own.
    pub is_guest_init: bool,
    /// User of the relay; none where only uid 0 exists.
    pub relay_uid: Option<u32>,
    /// User of the app; none where only uid 0 exists.
    pub app_uid: Option<u32>,
    /// The app.
    pub command: Vec<String>,
    /// Further environment of the app.
    pub env: BTreeMap<String, String>,
    /// Folder of the certificates that the app shall trust.
    pub trust_dir: String,
    /// The relay's program.
    pub relay: String,
    /// Seconds that the relay has until it serves.
    pub ready_timeout_s: u32,
    /// Whether the node decides the app's syscalls.
    pub syscalls: bool,
    /// Port of the node's syscall supervisor; without it the usual one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syscall_port: Option<u32>,
    /// The program that asks it.
    pub shim: String,
}

/// How the guest reaches its host.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Link {
    /// AF_VSOCK.
    Vsock {
        /// CID of the host.
        host_cid: u32,
    },
    /// A folder with `host_<port>` and `guest_<port>`.
    Unix {
        /// The folder, as seen in the guest.
        dir: String,
    },
}

/// Where the app listens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Ingress {
    /// A port on the guest's loopback.
    Tcp(u16),
    /// A socket file of the app.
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

/// A fixed dependency of the app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Dependency {
    /// Name in the hosts file.
    pub host: String,
    /// Port on that name.
    pub port: u16,
    /// Loopback address that the relay listens on.
    pub guest_ip: String,
}

/// Ports of the guest channel.
#[derive(Debug, Clone)]
pub struct LinkPorts {
    /// Ports of the supervisor's slots.
    pub host: Vec<u32>,
    /// Port of the relay.
    pub guest: u32,
    /// Port of the node's syscall supervisor, if it has one.
    pub syscalls: Option<u32>,
}

impl GuestConfig {
    /// The file for one boot of a placed pod.
    #[must_use]
    pub fn new(placement: &Placement, token: &[u8; 16], ports: &LinkPorts, guest_env: GuestEnvironment) -> Self {
        let dependencies = placement.endpoint.dependencies.iter().map(|dependency| Dependency {
            host: dependency.host.to_string(),
            port: dependency.port,
            guest_ip: dependency.guest_ip.map(|ip| ip.to_string()).unwrap_or_default(),
        });
        let command = placement.guest.command.iter().map(|arg| guest_env.translate(arg)).collect();
        Self {
            workload: placement.endpoint.workload.id.to_string(),
            workload_ip: placement.endpoint.ip.to_string(),
            boot_token: hex::encode(token),
            link: guest_env.link,
            host_ports: ports.host.clone(),
            guest_port: ports.guest,
            framed: !placement.half_close && !guest_env.supports_half_close,
            proxy_port: PROXY_PORT,
            ingress: placement.ingress_targets().into_iter().map(Ingress::from).collect(),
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
            ready_timeout_s: if guest_env.is_emulated { EMULATED_READY_TIMEOUT_S } else { READY_TIMEOUT_S },
            // Without an image there is no profile that its app could run under.
            syscalls: ports.syscalls.is_some() && placement.endpoint.image.is_some(),
            syscall_port: ports.syscalls,
            shim: format!("{}/nova-shim", guest_env.bin_dir),
        }
    }
}

/// What differs between kinds of guests.
#[derive(Debug, Clone)]
pub struct GuestEnvironment {
    /// How the guest reaches its host.
    pub link: Link,
    /// Modules to load.
    pub modules: Vec<String>,
    /// Whether the guest is a machine of its own.
    pub is_guest_init: bool,
    /// Whether relay and app can have users of their own.
    pub separate_users: bool,
    /// Whether the guest's kernel has tun devices, which pings need.
    pub has_tun: bool,
    /// Folder of the project's guest programs, as seen in the guest.
    pub bin_dir: String,
    /// Whether its processor is an emulated one.
    pub is_emulated: bool,
    /// Whether the link is known to carry half-close; else the placement says so.
    pub supports_half_close: bool,
}

impl GuestEnvironment {
    /// `/nova/...` in a command names a guest program, wherever those are in this kind of guest.
    fn translate(&self, arg: &str) -> String {
        match arg.strip_prefix("/nova/") {
            Some(rest) => format!("{}/{rest}", self.bin_dir),
            None => arg.to_owned(),
        }
    }
}
