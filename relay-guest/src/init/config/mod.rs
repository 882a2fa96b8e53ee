//! The guest's configuration file, written by novalet for each boot.

mod check;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::geteuid;
use nova_proto::ids::BootToken;
use nova_proto::link::SYSCALL_PORT;
use serde::{Deserialize, Serialize};

use crate::config::{ConfigError, Dependency, EgressSocket, IngressTarget, HostLink, token_hex};
use crate::relay::config::{RelayConfig, default_max_connections, default_socket_dir};
pub(crate) use check::are_nested;

/// Longest file that is read, in bytes.
const MAX_CONFIG_SIZE: u64 = 1 << 20;
/// File name of the egress socket that is the proxy.
const PROXY_SOCKET: &str = "egress.sock";

/// What happens when the relay of a service has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExitAction {
    /// The machine is powered off: its containers have no way in or out any more.
    PowerOff,
    /// nova-init ends, and whoever started it knows what to do.
    Exit,
}

/// Everything a guest needs to know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GuestConfig {
    /// Name of the workload, also the guest's host name.
    pub workload: String,
    /// Address of the workload; /32 on lo.
    pub workload_ip: Ipv4Addr,
    /// Freshness of this boot.
    #[serde(with = "token_hex")]
    pub boot_token: BootToken,
    /// The way to the host.
    pub link: HostLink,
    /// Where the supervisor's instances listen, slot A first.
    pub host_ports: Vec<u32>,
    /// Where the relay listens for the supervisor.
    pub guest_port: u32,
    /// Whether the link loses half-close.
    pub framed: bool,
    /// Port of the HTTP proxy and SOCKS5 on 127.0.0.1.
    pub proxy_port: u16,
    /// What the supervisor may reach.
    #[serde(default)]
    pub ingress: Vec<IngressTarget>,
    /// Folder of the ingress sockets.
    #[serde(default = "default_socket_dir")]
    pub socket_dir: PathBuf,
    /// Group of the ingress sockets, which relay and app are in; none: the app's own.
    #[serde(default)]
    pub socket_gid: Option<u32>,
    /// Fixed dependencies.
    #[serde(default)]
    pub dependencies: Vec<Dependency>,
    /// Connections in all, both directions.
    #[serde(default = "default_max_connections")]
    pub max_connections: usize,
    /// Folder of the egress sockets; none without it.
    #[serde(default)]
    pub egress_dir: Option<PathBuf>,
    /// Whether the app may ping; the guest's kernel needs tun devices.
    #[serde(default)]
    pub icmp: bool,
    /// Written anew, if given.
    #[serde(default)]
    pub hosts_file: Option<PathBuf>,
    /// Kernel modules, loaded in this order.
    #[serde(default)]
    pub modules: Vec<PathBuf>,
    /// Whether this is the first process of a microVM: mounts, modules, power off at the end.
    #[serde(default)]
    pub is_guest_init: bool,
    /// The relay's user and group; none where no user can be changed to (rootless process guests).
    #[serde(default)]
    pub relay_uid: Option<u32>,
    /// The app's user and group.
    #[serde(default)]
    pub app_uid: Option<u32>,
    /// The app. None: nova-init is a service of a guest whose programs somebody else starts.
    #[serde(default)]
    pub command: Vec<String>,
    /// What a service does when its relay has ended; without it a machine is powered off, and a process guest exits.
    #[serde(default)]
    pub at_end: Option<ExitAction>,
    /// Added to the app's environment, also over our own variables.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Where the CA goes that the supervisor intercepts with; none: it is not asked for.
    #[serde(default)]
    pub trust_dir: Option<PathBuf>,
    /// The relay's binary.
    #[serde(default = "default_relay")]
    pub relay: PathBuf,
    /// How long relay and forwarder may take until they serve, in seconds.
    #[serde(default = "default_ready_timeout_s")]
    pub ready_timeout_s: u32,
    /// Whether the node decides the app's syscalls.
    #[serde(default)]
    pub syscalls: bool,
    /// Where the node's syscall supervisor listens.
    #[serde(default = "default_syscall_port")]
    pub syscall_port: u32,
    /// The binary that asks it.
    #[serde(default = "default_shim")]
    pub shim: PathBuf,
}

/// Why there is no configuration.
#[derive(Debug, thiserror::Error)]
pub enum GuestConfigError {
    /// The file cannot be read.
    #[error("cannot read {path}: {source}", path = .path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// Others can read the boot token.
    #[error(
        "{path} must belong to uid {expected_uid} and be closed to everybody else, but it belongs to uid {owner} with mode \
         {mode:04o}: chown {expected_uid} it and chmod 0600 it, it holds the boot token", path = .path.display()
    )]
    Exposed {
        /// The file.
        path: PathBuf,
        /// Who must own it.
        expected_uid: u32,
        /// Who owns it.
        owner: u32,
        /// Its permission bits.
        mode: u32,
    },
    /// Not JSON of this shape.
    #[error("{path} is not a guest configuration: {source}", path = .path.display())]
    Json {
        /// The file.
        path: PathBuf,
        /// What is wrong, with line and column.
        source: serde_json::Error,
    },
    /// Values that do not fit.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

fn default_relay() -> PathBuf {
    PathBuf::from("/nova/nova-relay")
}

fn default_ready_timeout_s() -> u32 {
    10
}

fn default_syscall_port() -> u32 {
    SYSCALL_PORT
}

fn default_shim() -> PathBuf {
    PathBuf::from("/nova/nova-shim")
}

impl GuestConfig {
    /// Reads `path`, or standard input if it is `-`, and validates.
    ///
    /// # Errors
    /// When the file is exposed, unreadable or not valid.
    pub fn load(path: &Path) -> Result<Self, GuestConfigError> {
        let text = if path == Path::new("-") { read_to_end(io::stdin().lock()) } else { read_private(path)? };
        let text = text.map_err(|source| GuestConfigError::Io { path: path.to_owned(), source })?;
        Self::parse(&text, path)
    }

    /// Reads and validates the text of a configuration. `from` is what messages call it.
    ///
    /// # Errors
    /// When it is not valid.
    pub fn parse(text: &[u8], origin: &Path) -> Result<Self, GuestConfigError> {
        let config: Self =
            serde_json::from_slice(text).map_err(|source| GuestConfigError::Json { path: origin.to_owned(), source })?;
        config.validate()?;
        Ok(config)
    }

    /// Whether nova-init runs no app, but serves the programs that somebody else starts.
    #[must_use]
    pub fn is_service(&self) -> bool {
        self.command.is_empty()
    }

    /// Whether the end of the relay is the end of the machine that nova-init is a service of.
    #[must_use]
    pub fn powers_off(&self) -> bool {
        let default_action = if matches!(self.link, HostLink::Vsock { .. }) { ExitAction::PowerOff } else { ExitAction::Exit };
        self.is_service() && self.at_end.unwrap_or(default_action) == ExitAction::PowerOff
    }

    /// Whether the app serves on Unix sockets.
    #[must_use]
    pub fn has_sockets(&self) -> bool {
        self.ingress.iter().any(|ingress| matches!(ingress, IngressTarget::Socket(_)))
    }

    /// The group through which the relay reaches the app's sockets, if there are any.
    #[must_use]
    pub fn socket_group(&self) -> Option<u32> {
        self.socket_gid.or(self.app_uid).filter(|_| self.has_sockets())
    }

    /// How long relay and forwarder may take until they serve.
    #[must_use]
    pub fn ready_timeout(&self) -> Duration {
        Duration::from_secs(self.ready_timeout_s.into())
    }

    /// The sockets in `egress_dir`: the proxy's, then one for each fixed dependency.
    #[must_use]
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

    /// The socket in `egress_dir` that is the proxy.
    #[must_use]
    pub fn proxy_socket(&self) -> Option<PathBuf> {
        self.egress_dir.as_ref().map(|dir| dir.join(PROXY_SOCKET))
    }

    /// The relay's part.
    #[must_use]
    pub fn for_relay(&self) -> RelayConfig {
        RelayConfig {
            boot_token: self.boot_token,
            link: self.link.clone(),
            host_ports: self.host_ports.clone(),
            guest_port: self.guest_port,
            framed: self.framed,
            proxy_port: self.proxy_port,
            ingress: self.ingress.clone(),
            socket_dir: self.socket_dir.clone(),
            dependencies: self.dependencies.clone(),
            max_connections: self.max_connections,
            egress_sockets: self.egress_sockets(),
            ping_from: self.icmp.then_some(self.workload_ip),
            workload_ip: Some(self.workload_ip),
        }
    }
}

/// Opens once and looks at what was opened, so that nothing can be swapped in between.
fn read_private(path: &Path) -> Result<io::Result<Vec<u8>>, GuestConfigError> {
    let io_error = |source| GuestConfigError::Io { path: path.to_owned(), source };
    let file = File::open(path).map_err(io_error)?;
    let metadata = file.metadata().map_err(io_error)?;
    let (expected_uid, owner, mode) = (geteuid().as_raw(), metadata.uid(), metadata.mode() & 0o7777);
    if owner != expected_uid || mode & 0o077 != 0 {
        return Err(GuestConfigError::Exposed { path: path.to_owned(), expected_uid, owner, mode });
    }
    Ok(read_to_end(file))
}

fn read_to_end(source: impl Read) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    source.take(MAX_CONFIG_SIZE).read_to_end(&mut text)?;
    Ok(text)
}

#[cfg(test)]
pub(crate) mod tests;
