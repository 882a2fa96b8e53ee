//! The in-guest relay, which forwards connections between the app and the supervisor.

pub(crate) mod broker;
mod budget;
pub mod capture;
pub mod config;
mod copy;
pub(crate) mod flush;
pub mod handover;
mod inbound;
pub(crate) mod link;
mod outbound;
pub mod packet;
mod ping;
pub(crate) mod router;
pub(crate) mod slots;
pub(crate) mod stream;
mod tun;
mod unix_link;

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::OptionFuture;
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nova_proto::guest::{Dependency, EgressSocket, HostLink};
use nova_proto::hello::HelloKind;
use nova_proto::uds::EGRESS_SOCKET;
use tokio::task::JoinSet;

use self::broker::BrokerClient;
use self::budget::ConnectionBudget;
use self::capture::Capture;
use self::config::{CALLER_IP, RelayConfig};
use self::flush::{FlushListener, FlushRequest};
use self::handover::RelayFds;
use self::inbound::IngressTargets;
use self::link::LinkListener;
use self::outbound::{Listener, Purpose, listen_tcp};
use self::router::PacketRouter;
use self::slots::SupervisorSlots;
use self::tun::Tun;

/// Descriptors reserved for listeners, presence connections and the Tokio runtime.
const SPARE_DESCRIPTORS: usize = 64;

/// An error starting the relay.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    /// The process could not be made non-dumpable.
    #[error("failed to protect the relay's memory from the app: {0}")]
    Harden(#[source] nix::Error),
    #[error("cannot listen for the host on guest port {port}: {source}; is the guest's vsock driver loaded?")]
    Link { port: u32, source: io::Error },
    #[error("cannot listen for the host at {path}: {source}; its directory must exist, and belong to the relay's user")]
    LinkSocket { path: PathBuf, source: io::Error },
    #[error("cannot listen on {address} for {purpose}: {source}")]
    Bind { address: SocketAddrV4, purpose: String, source: io::Error },
    #[error(
        "workload_ip is set, but {address} is not local: {source}; start the relay with nova-init, or run `ip route add \
         local {address} dev lo`"
    )]
    NotLocal { address: Ipv4Addr, source: io::Error },
    #[error("cannot listen for flush requests: {0}; only one relay may run in a VM")]
    Flush(#[source] io::Error),
    #[error("failed to use {name} received from nova-init: {source}")]
    Handover { name: String, source: io::Error },
}

/// Blocks ptrace, `/proc/<pid>/mem` access and core dumps, so that the app cannot read the boot token.
///
/// The relay must not read its configuration unless this succeeds.
pub fn harden_process() -> Result<(), RelayError> {
    prctl::set_dumpable(false).map_err(RelayError::Harden)?;
    setrlimit(Resource::RLIMIT_CORE, 0, 0).map_err(RelayError::Harden)
}

/// A running relay with all of its listeners bound.
pub struct Relay {
    tasks: JoinSet<()>,
    router: Option<PacketRouter>,
    budget: ConnectionBudget,
    /// Set in a VM.
    flush_requests: Option<FlushListener>,
}

impl Relay {
    /// Binds all ports, adopts the descriptors from `nova-init` and starts serving. Must be called within a Tokio
    /// runtime.
    pub fn start(config: RelayConfig, handover: RelayFds) -> Result<Self, RelayError> {
        check_addresses(&config)?;

        let budget = ConnectionBudget::new(raise_nofile_limit(config.settings.max_connections));
        let slots = Arc::new(SupervisorSlots::new(
            config.settings.link.clone(),
            config.settings.boot_token,
            config.settings.framing(),
            &config.settings.host_ports,
        ));
        // Only a warning, since many apps listen on 127.0.0.1 alone.
        for Dependency { host, port, .. } in config.conflicting_dependencies() {
            tracing::warn!(
                "port {port} is used by both the app and dependency {host}: if the app fails with `address \
                 in use`, make it listen on 127.0.0.1 instead of all addresses, or on another port \
                 (target_port)"
            );
        }
        let mut listeners = bind_app_ports(&config)?;
        for (socket, spec) in handover.sockets.into_iter().zip(&config.egress_sockets) {
            listeners.push(adopt_egress_socket(socket, spec)?);
        }

        let mut broker = None;
        if let Some(volume) = handover.socket_volume {
            let spec = EgressSocket { name: EGRESS_SOCKET.to_owned(), dependency: None };
            listeners.push(adopt_egress_socket(volume.egress, &spec)?);
            broker = Some(BrokerClient::new(volume.broker));
        }

        let port = config.settings.guest_port;
        let link = &config.settings.link;
        let listener =
            LinkListener::bind(link, port).map_err(|source| match LinkListener::socket_path(link, port) {
                Some(path) => RelayError::LinkSocket { path, source },
                None => RelayError::Link { port, source },
            })?;

        let flush_requests = match config.settings.link {
            HostLink::Vsock { .. } => Some(FlushListener::bind().map_err(RelayError::Flush)?),
            HostLink::Unix { .. } | HostLink::Direct { .. } => None,
        };

        let mut tasks = JoinSet::new();
        tasks.spawn(inbound::serve(listener, IngressTargets::new(&config, broker), budget.clone()));
        for (listener, purpose) in listeners {
            tasks.spawn(outbound::serve(listener, purpose, Arc::clone(&slots), budget.clone()));
        }
        let start = |(tun, source)| start_router(&config, tun, source, &slots, budget.clone(), &mut tasks);
        let router = handover.tun.zip(config.tun_source).map(start).transpose()?;
        for index in 0..slots.count() {
            tasks.spawn(Arc::clone(&slots).maintain_presence(index));
        }
        Ok(Self { tasks, router, budget, flush_requests })
    }

    /// Runs until a task exits, which none normally does. Dropping the relay closes all connections.
    pub async fn serve(&mut self) {
        loop {
            let request = tokio::select! {
                _ = self.tasks.join_next() => return,
                Some(()) = OptionFuture::from(self.router.as_mut().map(PacketRouter::run)) => return,
                Some(request) = OptionFuture::from(self.flush_requests.as_ref().map(FlushListener::accept)) => request,
            };
            self.flush(request).await;
        }
    }

    /// Closes all connections. With capture, first delivers the data that the app sent before it exited.
    pub async fn shut_down(mut self) {
        if let Some(router) = &mut self.router {
            router.drain(&self.budget).await;
        }
    }

    async fn flush(&mut self, request: FlushRequest) {
        if let Some(router) = &mut self.router {
            router.close_udp();
        }

        tokio::select! {
            () = request.complete(&self.budget) => {}
            Some(()) = OptionFuture::from(self.router.as_mut().map(PacketRouter::run)) => {}
        }
    }
}

/// Checks the addresses of connections to the app, which would otherwise seem to refuse them all.
///
/// The relay has no privilege to add them, and must not connect from loopback instead, because apps trust that address.
fn check_addresses(config: &RelayConfig) -> Result<(), RelayError> {
    let Some(workload_ip) = config.workload_ip else { return Ok(()) };
    for address in [CALLER_IP, workload_ip] {
        inbound::bind_source(address).map_err(|source| RelayError::NotLocal { address, source })?;
    }

    Ok(())
}

/// Adopts the TUN device, and starts relaying pings in `tasks`.
fn start_router(
    config: &RelayConfig,
    tun: OwnedFd,
    workload_ip: Ipv4Addr,
    slots: &Arc<SupervisorSlots>,
    budget: ConnectionBudget,
    tasks: &mut JoinSet<()>,
) -> Result<PacketRouter, RelayError> {
    let tun =
        Arc::new(Tun::new(tun).map_err(|source| RelayError::Handover { name: "the TUN device".to_owned(), source })?);
    let address = config.capture_addr();
    let capture = config.settings.capture.then(|| Capture::start(config, Arc::clone(&tun), Arc::clone(slots), budget));
    let bind_error = |source| RelayError::Bind { address, purpose: "captured connections".into(), source };
    let capture = capture.transpose().map_err(bind_error)?;
    let (pings, ping_relay) = ping::relay(Arc::clone(&tun), workload_ip, Arc::clone(slots));
    tasks.spawn(ping_relay);
    Ok(PacketRouter::new(tun, workload_ip, pings, capture))
}

fn bind_app_ports(config: &RelayConfig) -> Result<Vec<(Listener, Purpose)>, RelayError> {
    let proxy = (SocketAddrV4::new(Ipv4Addr::LOCALHOST, config.settings.proxy_port), HelloKind::Proxy, String::new());
    let dependency = |dependency: &Dependency| (dependency.listen_addr(), HelloKind::Dependency, dependency.target());
    let bind = |(address, kind, target): (SocketAddrV4, HelloKind, String)| {
        let purpose = if target.is_empty() { "the app's proxy".into() } else { format!("dependency {target}") };
        let listener = listen_tcp(address).map_err(|source| RelayError::Bind { address, purpose, source })?;
        Ok((Listener::Tcp(listener), Purpose { kind, target }))
    };
    std::iter::once(proxy).chain(config.settings.dependencies.iter().map(dependency)).map(bind).collect()
}

fn adopt_egress_socket(socket: UnixListener, spec: &EgressSocket) -> Result<(Listener, Purpose), RelayError> {
    let listener = Listener::unix(socket).map_err(|source| RelayError::Handover { name: spec.name.clone(), source })?;
    let purpose = match &spec.dependency {
        None => Purpose { kind: HelloKind::Unix, target: spec.name.clone() },
        Some(dependency) => Purpose { kind: HelloKind::Dependency, target: dependency.clone() },
    };
    Ok((listener, purpose))
}

/// Raises `RLIMIT_NOFILE` to two descriptors per connection and returns the number of connections that the resulting
/// limit allows.
fn raise_nofile_limit(max_connections: usize) -> usize {
    let needed = (max_connections * 2 + SPARE_DESCRIPTORS) as u64;
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return max_connections };
    let limit = needed.min(hard).max(soft);
    let granted = if setrlimit(Resource::RLIMIT_NOFILE, limit, hard).is_ok() { limit } else { soft };

    let spare = SPARE_DESCRIPTORS as u64;
    let affordable = usize::try_from(granted.saturating_sub(spare) / 2).unwrap_or(max_connections).max(1);
    if affordable < max_connections {
        tracing::warn!(affordable, max_connections, "RLIMIT_NOFILE is too low, reducing the connection limit");
    }

    affordable.min(max_connections)
}
