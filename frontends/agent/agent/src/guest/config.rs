//! Builds the configuration of `nova-init` from a placement.

use std::net::IpAddr;
use std::path::PathBuf;

use nova_images::{APP_UID, RELAY_UID};
use nova_model::PortTarget;
use nova_proto::container::ContainerConfig;
use nova_proto::guest::{
    DEFAULT_MAX_CONNECTIONS, DEFAULT_SOCKET_DIR, Dependency, GuestConfig, HostLink, IngressTarget, RelaySettings,
};
use nova_proto::ids::BootToken;
use nova_proto::link::SYSCALL_PORT;

use super::capacity::LinkCapacity;
use super::{BootSpec, GuestError};
use crate::placement::Placement;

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

/// Settings that depend on the guest runtime.
#[derive(Debug, Clone)]
pub(crate) struct GuestEnvironment {
    pub link: HostLink,
    pub capacity: LinkCapacity,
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
    /// Whether the host uses `AF_VSOCK`, to which a placement's `half_close` does not apply.
    pub is_kernel_vsock: bool,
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

/// Builds the configuration for one boot of a pod.
pub(super) fn build(boot: &BootSpec<'_>, env: &GuestEnvironment) -> Result<GuestConfig, GuestError> {
    let placement = boot.placement;
    let IpAddr::V4(workload_ip) = placement.endpoint.ip else {
        return Err(GuestError::Placement("guests do not support IPv6: use an IPv4 workload_ip".to_owned()));
    };

    let mut config = GuestConfig {
        workload: placement.endpoint.workload.id.to_string(),
        workload_ip,
        relay: relay_settings(boot, env)?,
        socket_gid: None,
        socket_volume: None,
        egress_dir: Some(EGRESS_DIR.into()),
        icmp: env.has_tun,
        hosts_file: Some("/etc/hosts".into()),
        modules: env.modules.iter().map(PathBuf::from).collect(),
        is_guest_init: env.is_guest_init,
        relay_uid: env.separate_users.then_some(RELAY_UID),
        app_uid: env.separate_users.then_some(APP_UID),
        command: placement.guest.command.iter().map(|arg| env.translate(arg)).collect(),
        container: None,
        on_exit: None,
        env: placement.guest.env.clone(),
        trust_dir: Some(TRUST_DIR.into()),
        relay_program: env.translate("/nova/nova-relay").into(),
        ready_timeout_s: env.ready_timeout_s,
        // Profiles are looked up by image digest, so an app without one cannot be supervised.
        syscalls: boot.ports.syscalls.is_some() && placement.is_supervised(),
        syscall_port: boot.ports.syscalls.unwrap_or(SYSCALL_PORT),
        shim_program: env.translate("/nova/nova-shim").into(),
    };

    if let Some(container) = boot.container {
        set_container(&mut config, container.config.clone());
    }
    check_synthetic_range(&config)?;
    Ok(config)
}

/// Rejects a range with which the guest would fail to start.
fn check_synthetic_range(config: &GuestConfig) -> Result<(), GuestError> {
    let Some(range) = config.relay.synthetic_range else { return Ok(()) };
    if !config.relay.capture {
        return Err(GuestError::Placement("synthetic_range has no effect without an image: remove it".to_owned()));
    }

    let address = config.workload_ip;
    if range.contains(address) {
        let message =
            format!("the synthetic range {range} contains the workload's address {address}: use another range");
        return Err(GuestError::Placement(message));
    }

    Ok(())
}

/// Replaces the bare app with a container.
fn set_container(config: &mut GuestConfig, container: ContainerConfig) {
    config.command.clear();
    config.env.clear();
    config.app_uid = None;

    config.container = Some(container);
    config.relay.capture = true;
    config.relay.proxy_port = CONTAINER_PROXY_PORT;
}

fn relay_settings(boot: &BootSpec<'_>, env: &GuestEnvironment) -> Result<RelaySettings, GuestError> {
    let placement = boot.placement;
    let ingress: Vec<_> = placement.ingress_targets().into_iter().map(ingress_target).collect();

    // A Kubernetes pod's apps are given no proxy variables.
    let is_pod = boot.kind.is_kubernetes_pod();
    let proxy_port = if is_pod {
        (CONTAINER_PROXY_PORT..u16::MAX)
            .find(|port| !ingress.contains(&IngressTarget::Tcp(*port)))
            .unwrap_or(PROXY_PORT)
    } else {
        PROXY_PORT
    };

    Ok(RelaySettings {
        boot_token: BootToken(boot.token),
        link: env.link.clone(),
        host_ports: boot.ports.host.clone(),
        guest_port: boot.ports.guest,
        framed: env.is_kernel_vsock || !placement.half_close,
        proxy_port,
        ingress,
        any_port: placement.accepts_any_port(),
        // Software for Kubernetes relies on loopback listeners being private to the pod.
        loopback_ports: is_pod.then(|| placement.loopback_ports.clone()),
        socket_dir: DEFAULT_SOCKET_DIR.into(),
        dependencies: dependencies(placement)?,
        max_connections: env.capacity.relay_connections(placement).unwrap_or(DEFAULT_MAX_CONNECTIONS),
        capture: is_pod,
        real_addresses: is_pod,
        synthetic_range: placement.guest.synthetic_range,
    })
}

fn ingress_target(target: PortTarget) -> IngressTarget {
    match target {
        PortTarget::Tcp(port) => IngressTarget::Tcp(port),
        PortTarget::Socket(file) => IngressTarget::Socket(file),
    }
}

fn dependencies(placement: &Placement) -> Result<Vec<Dependency>, GuestError> {
    let mut dependencies = Vec::new();
    for dependency in &placement.endpoint.dependencies {
        let host = dependency.host.to_string();
        let Some(IpAddr::V4(guest_ip)) = dependency.guest_ip else {
            return Err(GuestError::Placement(format!("dependency {host} has no address in the guest: set guest_ip")));
        };
        dependencies.push(Dependency { host, port: dependency.port, guest_ip, socket: None });
    }

    Ok(dependencies)
}
