//! The guest configuration, which the node agent writes for each boot.

mod validate;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::geteuid;
use nova_proto::container::ContainerConfig;
use nova_proto::ids::BootToken;
use nova_proto::link::SYSCALL_PORT;
use serde::{Deserialize, Serialize};

use crate::config::{ConfigError, Dependency, EgressSocket, HostLink, IngressTarget, token_hex};
use crate::relay::config::{RelayConfig, default_max_connections, default_socket_dir};
pub(crate) use validate::are_nested;

/// Maximum size of the configuration, in bytes. A container's arguments and environment can take several MiB.
const MAX_CONFIG_SIZE: u64 = 16 << 20;
/// File name of the egress proxy socket.
const PROXY_SOCKET: &str = "egress.sock";

/// The action taken in service mode when the relay exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExitAction {
    /// Power off the machine, since its containers have lost all connectivity.
    PowerOff,
    /// Exit and leave recovery to the parent process.
    Exit,
}

/// Configuration for one boot of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GuestConfig {
    /// Workload name, also used as the guest's hostname.
    pub workload: String,
    /// Workload address, assigned to `lo` as a /32.
    pub workload_ip: Ipv4Addr,
    /// Token that identifies this boot to the supervisor.
    #[serde(with = "token_hex")]
    pub boot_token: BootToken,
    /// Transport to the host.
    pub link: HostLink,
    /// Ports of the supervisor instances, slot A first.
    pub host_ports: Vec<u32>,
    /// Port on which the relay accepts connections from the supervisor.
    pub guest_port: u32,
    /// Whether to frame streams because the link does not propagate half-close.
    pub framed: bool,
    /// Port of the HTTP proxy and SOCKS5 on 127.0.0.1.
    pub proxy_port: u16,
    /// Ports and sockets that the supervisor may connect to.
    #[serde(default)]
    pub ingress: Vec<IngressTarget>,
    /// Whether the supervisor may also connect to TCP ports that are not in `ingress`, except the relay's own.
    #[serde(default)]
    pub any_port: bool,
    /// The only ports on which the relay falls back from `workload_ip` to `127.0.0.1`. `None` means all.
    #[serde(default)]
    pub loopback_ports: Option<Vec<u16>>,
    /// Directory of the ingress sockets.
    #[serde(default = "default_socket_dir")]
    pub socket_dir: PathBuf,
    /// Group shared by the relay and the app for the ingress sockets. Defaults to the app's group.
    pub socket_gid: Option<u32>,
    /// Directory of a pod's socket volume, which replaces `socket_dir` and gets an egress socket. The supervisor may
    /// connect to any other socket in it. In a VM, `nova-init` mounts a tmpfs there.
    pub socket_volume: Option<PathBuf>,
    /// Upstreams that get a dedicated local listener.
    #[serde(default)]
    pub dependencies: Vec<Dependency>,
    /// Maximum number of connections, ingress and egress combined.
    #[serde(default = "default_max_connections")]
    pub max_connections: usize,
    /// Directory of the egress sockets. If unset, none are created.
    pub egress_dir: Option<PathBuf>,
    /// Whether the app may send pings. Requires TUN support in the guest kernel.
    #[serde(default)]
    pub icmp: bool,
    /// Whether the relay captures the app's TCP, UDP and DNS traffic. Requires TUN support in the guest kernel.
    #[serde(default)]
    pub capture: bool,
    /// Hosts file to overwrite, if any.
    pub hosts_file: Option<PathBuf>,
    /// Kernel modules, loaded in this order.
    #[serde(default)]
    pub modules: Vec<PathBuf>,
    /// Whether `nova-init` is PID 1 of a microVM. If so, it mounts filesystems, loads modules and powers off on exit.
    #[serde(default)]
    pub is_guest_init: bool,
    /// UID and GID of the relay. Unset in rootless process guests, which cannot switch users.
    pub relay_uid: Option<u32>,
    /// UID and GID of the app.
    pub app_uid: Option<u32>,
    /// The app's command line. Without it or a `container`, `nova-init` runs in service mode and another program starts
    /// the containers.
    #[serde(default)]
    pub command: Vec<String>,
    /// The container to run instead of a `command`.
    pub container: Option<ContainerConfig>,
    /// Action when the relay exits in service mode. By default a VM powers off and a process guest exits.
    pub on_exit: Option<ExitAction>,
    /// Extra environment variables for the app. These override the built-in ones.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Directory for the supervisor's TLS interception CA. If unset, the CA is not requested.
    pub trust_dir: Option<PathBuf>,
    /// Path of the `nova-relay` binary.
    #[serde(default = "default_relay")]
    pub relay: PathBuf,
    /// Startup timeout for the relay and the forwarder, in seconds.
    #[serde(default = "default_ready_timeout_s")]
    pub ready_timeout_s: u32,
    /// Whether the node supervises the app's syscalls.
    #[serde(default)]
    pub syscalls: bool,
    /// Port of the node's syscall supervisor.
    #[serde(default = "default_syscall_port")]
    pub syscall_port: u32,
    /// Path of the `nova-shim` binary.
    #[serde(default = "default_shim")]
    pub shim: PathBuf,
}

/// An error loading the guest configuration.
#[derive(Debug, thiserror::Error)]
pub enum GuestConfigError {
    #[error("cannot read {path}: {source}", path = .path.display())]
    Io { path: PathBuf, source: io::Error },
    /// Other users could read the boot token.
    #[error(
        "{path} holds the boot token and must be accessible only to uid {expected_uid}, but has owner \
         {owner} and mode {mode:04o}: run chown {expected_uid} and chmod 0600 on it", path = .path.display()
    )]
    Exposed { path: PathBuf, expected_uid: u32, owner: u32, mode: u32 },
    #[error("{path} is not a guest configuration: {source}", path = .path.display())]
    Json { path: PathBuf, source: serde_json::Error },
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

fn default_relay() -> PathBuf {
    find_program("nova-relay")
}

fn default_ready_timeout_s() -> u32 {
    10
}

fn default_syscall_port() -> u32 {
    SYSCALL_PORT
}

fn default_shim() -> PathBuf {
    find_program("nova-shim")
}

/// Looks beside `nova-init`, and then in `/nova`, where an initramfs has its programs.
fn find_program(name: &str) -> PathBuf {
    match std::env::current_exe().map(|init| init.with_file_name(name)) {
        Ok(sibling) if sibling.exists() => sibling,
        _ => Path::new("/nova").join(name),
    }
}

impl GuestConfig {
    /// Returns the names of the app's own address. There is at least one, and the first is the app's host name.
    pub(crate) fn hostnames(&self) -> &[String] {
        match &self.container {
            Some(container) if !container.hostnames.is_empty() => &container.hostnames,
            _ => std::slice::from_ref(&self.workload),
        }
    }

    /// Reads and validates the configuration at `path`, or on stdin if `path` is `-`.
    ///
    /// # Errors
    /// Fails if the file is unreadable, invalid or accessible to other users.
    pub fn load(path: &Path) -> Result<Self, GuestConfigError> {
        let io_error = |source| GuestConfigError::Io { path: path.to_owned(), source };
        let source: Box<dyn Read> =
            if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(open_private(path)?) };
        let mut text = Vec::new();
        source.take(MAX_CONFIG_SIZE).read_to_end(&mut text).map_err(io_error)?;
        Self::parse(&text, path)
    }

    /// Parses and validates a configuration. `origin` is used in error messages.
    pub fn parse(text: &[u8], origin: &Path) -> Result<Self, GuestConfigError> {
        let config: Self = serde_json::from_slice(text)
            .map_err(|source| GuestConfigError::Json { path: origin.to_owned(), source })?;
        config.validate()?;
        Ok(config)
    }

    /// Returns whether `nova-init` runs in service mode, without an app of its own.
    pub fn is_service(&self) -> bool {
        self.command.is_empty() && self.container.is_none()
    }

    /// Returns whether `nova-init` is in service mode and powers off the machine when the relay exits.
    pub fn powers_off(&self) -> bool {
        let default_action = if self.is_vm() { ExitAction::PowerOff } else { ExitAction::Exit };
        self.is_service() && self.on_exit.unwrap_or(default_action) == ExitAction::PowerOff
    }

    pub(super) fn is_vm(&self) -> bool {
        matches!(self.link, HostLink::Vsock { .. })
    }

    /// Returns whether the app listens on any Unix socket.
    pub(crate) fn has_sockets(&self) -> bool {
        self.ingress.iter().any(|ingress| matches!(ingress, IngressTarget::Socket(_)))
    }

    /// Returns the group that gives the relay access to the app's sockets, if there are any.
    pub(crate) fn socket_group(&self) -> Option<u32> {
        if !self.has_sockets() {
            return None;
        }

        let container_group = if self.container.is_some() { self.relay_uid } else { None };
        self.socket_gid.or(self.app_uid).or(container_group)
    }

    pub(crate) fn ready_timeout(&self) -> Duration {
        Duration::from_secs(self.ready_timeout_s.into())
    }

    /// Returns the UID that the syscall forwarder runs as.
    pub(crate) fn forwarder_uid(&self) -> u32 {
        self.relay_uid.unwrap_or_else(|| geteuid().as_raw())
    }

    /// Returns the sockets to create in `egress_dir`: the proxy socket, then one per dependency.
    pub fn egress_sockets(&self) -> Vec<EgressSocket> {
        if self.egress_dir.is_none() {
            return Vec::new();
        }

        let proxy = EgressSocket { name: PROXY_SOCKET.to_owned(), dependency: None };
        let dependencies = self
            .dependencies
            .iter()
            .map(|dependency| EgressSocket { name: dependency.socket_name(), dependency: Some(dependency.target()) });
        std::iter::once(proxy).chain(dependencies).collect()
    }

    pub(crate) fn proxy_socket(&self) -> Option<PathBuf> {
        self.egress_dir.as_ref().map(|dir| dir.join(PROXY_SOCKET))
    }

    /// Derives the relay's configuration.
    pub fn for_relay(&self) -> RelayConfig {
        RelayConfig {
            boot_token: self.boot_token,
            link: self.link.clone(),
            host_ports: self.host_ports.clone(),
            guest_port: self.guest_port,
            framed: self.framed,
            proxy_port: self.proxy_port,
            ingress: self.ingress.clone(),
            any_port: self.any_port,
            loopback_ports: self.loopback_ports.clone(),
            socket_dir: self.socket_dir.clone(),
            has_socket_volume: self.socket_volume.is_some(),
            dependencies: self.dependencies.clone(),
            max_connections: self.max_connections,
            egress_sockets: self.egress_sockets(),
            tun_source: (self.icmp || self.capture).then_some(self.workload_ip),
            capture: self.capture,
            workload_ip: Some(self.workload_ip),
        }
    }
}

/// Opens a file that only its owner can access. Checks the open descriptor to avoid a TOCTOU race.
fn open_private(path: &Path) -> Result<File, GuestConfigError> {
    let io_error = |source| GuestConfigError::Io { path: path.to_owned(), source };
    let file = File::open(path).map_err(io_error)?;
    let metadata = file.metadata().map_err(io_error)?;
    let expected_uid = geteuid().as_raw();

    let owner = metadata.uid();
    let mode = metadata.mode() & 0o7777;
    if owner != expected_uid || mode & 0o077 != 0 {
        return Err(GuestConfigError::Exposed { path: path.to_owned(), expected_uid, owner, mode });
    }

    Ok(file)
}

#[cfg(test)]
pub(crate) mod tests;
