//! The part of the guest configuration that `nova-init` passes on to the relay.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{SyntheticRange, token_hex};
use crate::frame::Framing;
use crate::ids::BootToken;

/// Default of [`RelaySettings::socket_dir`].
pub const DEFAULT_SOCKET_DIR: &str = "/run/nova/sockets";
/// Default of [`RelaySettings::max_connections`]. It fits every VMM: the vsock muxers of Firecracker and Cloud
/// Hypervisor close connections beyond 1,023 (`MAX_CONNECTIONS` in their `vsock/unix/mod.rs`).
pub const DEFAULT_MAX_CONNECTIONS: usize = 900;

/// The relay's link to the host, and its listeners.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RelaySettings {
    /// Token that identifies this boot to the supervisor.
    #[serde(with = "token_hex")]
    #[cfg_attr(test, schemars(with = "String", pattern("^[0-9a-fA-F]{32}$")))]
    pub boot_token: BootToken,
    /// Transport to the host.
    pub link: HostLink,
    /// Ports of the supervisor instances, slot A first.
    pub host_ports: Vec<u32>,
    /// Port on which the relay accepts connections from the supervisor.
    pub guest_port: u32,
    /// Whether to frame outbound streams, so that they carry half-close and resets.
    pub framed: bool,
    /// Port of the HTTP proxy and SOCKS5 on 127.0.0.1.
    pub proxy_port: u16,
    /// Ports and sockets that the supervisor may connect to.
    #[serde(default)]
    pub ingress: Vec<IngressTarget>,
    /// Whether the supervisor may also connect to TCP ports that are not in `ingress`, except the relay's own.
    #[serde(default)]
    pub any_port: bool,
    /// The only ports on which the relay falls back from `workload_ip` to `127.0.0.1`. Defaults to all.
    #[serde(default)]
    pub loopback_ports: Option<Vec<u16>>,
    /// Directory of the ingress sockets.
    #[serde(default = "default_socket_dir")]
    pub socket_dir: PathBuf,
    /// Upstreams that get a dedicated local listener.
    #[serde(default)]
    pub dependencies: Vec<Dependency>,
    /// Maximum number of connections, ingress and egress combined.
    #[serde(default = "default_max_connections")]
    pub max_connections: usize,
    /// Whether the relay captures the app's TCP, UDP and DNS traffic. Requires TUN support in the guest kernel.
    #[serde(default)]
    pub capture: bool,
    /// Whether the names of a Kubernetes cluster resolve to their real addresses. Has no effect without `capture`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub real_addresses: bool,
    /// The range to which `capture` resolves host names, from /15 to /20. Defaults to 198.18.0.0/15.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub synthetic_range: Option<SyntheticRange>,
}

impl RelaySettings {
    /// Returns the encoding of the connections that the guest opens.
    pub fn framing(&self) -> Framing {
        match self.link {
            HostLink::Vsock { .. } if self.framed => Framing::Padded,
            _ => Framing::records_if(self.framed),
        }
    }
}

/// The transport between the guest and its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum HostLink {
    /// `AF_VSOCK`, for a microVM.
    Vsock {
        /// The only CID allowed to connect to the relay. The host's is 2.
        host_cid: u32,
    },
    /// Unix sockets `host_<port>` and `guest_<port>`, for a process guest.
    Unix {
        /// The directory that contains the sockets.
        dir: PathBuf,
    },
    /// Unix sockets `host/<port>` and `guest/<port>`, for a container.
    Direct {
        /// The directory that contains `host` and `guest`.
        dir: PathBuf,
    },
}

/// A target in the guest that the supervisor may connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum IngressTarget {
    /// A TCP port of the app on 127.0.0.1.
    Tcp(u16),
    /// A Unix socket of the app, given as a file name in the socket directory.
    Socket(String),
}

/// A destination that has a dedicated address inside the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Dependency {
    /// The host name that the app uses and the policy matches.
    pub host: String,
    /// The destination port, which the relay also listens on.
    pub port: u16,
    /// The relay's listen address for this dependency, in 127.0.0.0/8.
    pub guest_ip: Ipv4Addr,
    /// File name of its egress socket. Defaults to `<host>_<port>.sock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<String>,
}

impl Dependency {
    /// Maximum length of `host` in bytes, so that the target fits in a hello.
    pub const MAX_HOST_LEN: usize = 240;

    /// Returns the `host:port` target sent in the hello.
    pub fn target(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// Returns the address that the app connects to.
    pub fn listen_addr(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.guest_ip, self.port)
    }

    /// Returns the file name of its egress socket.
    pub fn socket_name(&self) -> String {
        self.socket.clone().unwrap_or_else(|| format!("{}_{}.sock", self.host, self.port))
    }
}

/// A Unix socket that the app may connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EgressSocket {
    /// The file name in the egress socket directory.
    pub name: String,
    /// The dependency's `host:port` target, or `None` for the general proxy socket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dependency: Option<String>,
}

fn default_socket_dir() -> PathBuf {
    DEFAULT_SOCKET_DIR.into()
}

fn default_max_connections() -> usize {
    DEFAULT_MAX_CONNECTIONS
}
