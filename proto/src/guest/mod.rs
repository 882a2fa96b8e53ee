//! `guest.json`, the configuration that the node agent writes for each boot and that `nova-init` validates and applies.
//!
//! It contains the boot token, so only the guest's root user may read it.

mod relay;
#[cfg(test)]
mod schema_tests;
mod synthetic;
pub mod token_hex;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::relay::{
    DEFAULT_MAX_CONNECTIONS, DEFAULT_SOCKET_DIR, Dependency, EgressSocket, HostLink, IngressTarget, RelaySettings,
};
pub use self::synthetic::{SyntheticRange, SyntheticRangeError};
use crate::container::ContainerConfig;
use crate::link::SYSCALL_PORT;

/// File name of the egress proxy socket.
const PROXY_SOCKET: &str = "egress.sock";

/// The action taken in service mode when the relay exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ExitAction {
    /// Power off the machine, since its containers have lost all connectivity.
    PowerOff,
    /// Exit and leave recovery to the parent process.
    Exit,
}

/// Configuration for one boot of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct GuestConfig {
    /// Workload name, also used as the guest's hostname.
    pub workload: String,
    /// Workload address, assigned to `lo` as a /32.
    pub workload_ip: Ipv4Addr,
    /// The settings that are passed on to the relay.
    #[serde(flatten)]
    pub relay: RelaySettings,
    /// Group shared by the relay and the app for the ingress sockets. Defaults to the app's group.
    pub socket_gid: Option<u32>,
    /// Directory of a pod's socket volume, which replaces `socket_dir` and gets an egress socket. The supervisor may
    /// connect to any other socket in it. In a VM, `nova-init` mounts a tmpfs there.
    pub socket_volume: Option<PathBuf>,
    /// Directory of the egress sockets. If unset, none are created.
    pub egress_dir: Option<PathBuf>,
    /// Whether the app may send pings. Requires TUN support in the guest kernel.
    #[serde(default)]
    pub icmp: bool,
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
    /// Path of the `nova-relay` binary. If empty, `nova-init` looks beside itself.
    #[serde(default, rename = "relay", skip_serializing_if = "is_empty")]
    pub relay_program: PathBuf,
    /// Startup timeout for the relay and the forwarder, in seconds.
    #[serde(default = "default_ready_timeout_s")]
    pub ready_timeout_s: u32,
    /// Whether the node supervises the app's syscalls.
    #[serde(default)]
    pub syscalls: bool,
    /// Port of the node's syscall supervisor.
    #[serde(default = "default_syscall_port")]
    pub syscall_port: u32,
    /// Path of the `nova-shim` binary. If empty, `nova-init` looks beside itself.
    #[serde(default, rename = "shim", skip_serializing_if = "is_empty")]
    pub shim_program: PathBuf,
}

impl GuestConfig {
    /// Returns the names of the app's own address. There is at least one, and the first is the app's host name.
    pub fn hostnames(&self) -> &[String] {
        match &self.container {
            Some(container) if !container.options.hostnames.is_empty() => &container.options.hostnames,
            _ => std::slice::from_ref(&self.workload),
        }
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

    /// Returns whether the guest has its own kernel.
    pub fn is_vm(&self) -> bool {
        matches!(self.relay.link, HostLink::Vsock { .. })
    }

    /// Returns whether the app listens on any Unix socket.
    pub fn has_sockets(&self) -> bool {
        self.relay.ingress.iter().any(|ingress| matches!(ingress, IngressTarget::Socket(_)))
    }

    /// Returns the group that gives the relay access to the app's sockets, if there are any.
    pub fn socket_group(&self) -> Option<u32> {
        if !self.has_sockets() {
            return None;
        }

        let container_group = if self.container.is_some() { self.relay_uid } else { None };
        self.socket_gid.or(self.app_uid).or(container_group)
    }

    /// Returns the startup timeout of the relay and the forwarder.
    pub fn ready_timeout(&self) -> Duration {
        Duration::from_secs(self.ready_timeout_s.into())
    }

    /// Returns the sockets to create in `egress_dir`: the proxy socket, then one per dependency.
    pub fn egress_sockets(&self) -> Vec<EgressSocket> {
        if self.egress_dir.is_none() {
            return Vec::new();
        }

        let proxy = EgressSocket { name: PROXY_SOCKET.to_owned(), dependency: None };
        let dependencies = self
            .relay
            .dependencies
            .iter()
            .map(|dependency| EgressSocket { name: dependency.socket_name(), dependency: Some(dependency.target()) });
        std::iter::once(proxy).chain(dependencies).collect()
    }

    /// Returns the path of the egress proxy socket, if there is one.
    pub fn proxy_socket(&self) -> Option<PathBuf> {
        self.egress_dir.as_ref().map(|dir| dir.join(PROXY_SOCKET))
    }
}

fn default_ready_timeout_s() -> u32 {
    10
}

fn default_syscall_port() -> u32 {
    SYSCALL_PORT
}

fn is_empty(path: &Path) -> bool {
    path.as_os_str().is_empty()
}
