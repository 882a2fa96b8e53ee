//! Implements the control service's interface to the data plane: listeners, worker threads and guest acceptors.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_daemon::guest::{PodListener, UnknownGuests, VsockListener};
use nova_model::{Backend, Port};
use nova_supervisor_config::{Config, CredentialConfig};
use socket2::Socket;
use tokio::sync::watch;

use super::guests::{self, EgressAcceptor, UnixGuest, VsockGuest, VsockRegistry};
use super::task::ScopedTask;
use super::worker::SharedState;
use super::{credential_failover, egress_sockets};
use crate::audit::AuditSink;
use crate::control::DataPlane;
use crate::credentials::Credentials;
use crate::dial;
use crate::endpoint::Endpoint;
use crate::endpoint::port::{OpenPort, PortStage, is_incompatible_replacement};
use crate::net::addressing::Addressing;
use crate::net::guest::{AppConnector, HealthError};
use crate::net::listen;
use crate::net::pair::InstancePair;
use crate::policy::active::PolicyCell;
use crate::proxy::accept::Workers;
use crate::sync::lock;
use crate::tls::Certificates;

type PortKey = (usize, u16);

/// The [`DataPlane`] implementation that the control service drives.
pub(super) struct NodeDataPlane {
    workers: Workers,
    audit: Arc<AuditSink>,
    policy: Arc<PolicyCell>,
    /// Set if credentials come from a remote store, which can become unavailable.
    remote_credentials: Option<Arc<Credentials>>,
    links: AppConnector,
    certificates: Arc<Certificates>,
    addressing: Addressing,
    host_port: u32,
    pair: InstancePair,
    runtime: tokio::runtime::Handle,
    vsock_registry: Arc<VsockRegistry>,
    open_ports: Mutex<HashMap<PortKey, ListeningPort>>,
    /// Keyed by `endpoint_key`.
    draining_ports: Arc<Mutex<HashMap<usize, Vec<DrainingPort>>>>,
}

impl NodeDataPlane {
    /// Must be called on the runtime that accepts guests.
    pub(super) fn new(workers: Workers, shared: &SharedState, config: &Config, pair: InstancePair) -> Self {
        Self {
            workers,
            audit: Arc::clone(&shared.audit),
            policy: Arc::clone(&shared.policy),
            remote_credentials: matches!(config.credentials, Some(CredentialConfig::Vault(_)))
                .then(|| Arc::clone(&shared.inputs.credentials)),
            links: shared.links.clone(),
            certificates: Arc::clone(&shared.inputs.certificates),
            addressing: shared.addressing,
            host_port: config.guests.host_port,
            pair,
            runtime: tokio::runtime::Handle::current(),
            vsock_registry: Arc::default(),
            open_ports: Mutex::default(),
            draining_ports: Arc::default(),
        }
    }

    /// Accepts the endpoint's outbound connections on the current runtime, until the returned guard is dropped.
    fn start_acceptor(&self, endpoint: &Arc<Endpoint>) -> io::Result<Box<dyn Send>> {
        let spec = endpoint.spec();
        let acceptor = EgressAcceptor {
            workers: self.workers.clone(),
            endpoint: Arc::clone(endpoint),
            audit: Arc::clone(&self.audit),
            policy: Arc::clone(&self.policy),
        };

        match &spec.guest.backend {
            Backend::Vsock { cid } => Ok(Box::new(VsockGuest::register(&self.vsock_registry, *cid, acceptor))),
            Backend::Hybrid { file, vmm_uid, .. } => {
                // Without novalet, the VMM most likely runs as the supervisor's own user.
                let vmm_uid = vmm_uid.unwrap_or_else(|| nix::unistd::getuid().as_raw());
                let path = self.links.root.join(spec.pod_uid.as_str()).join(file);
                let listener = PodListener::bind_hybrid(&path, self.host_port, vmm_uid)?;
                Ok(Box::new(UnixGuest::listen(listener, acceptor)))
            }
            Backend::Direct { relay_uid } => {
                let dir = self.links.root.join(spec.pod_uid.as_str());
                let listener = PodListener::bind_direct(&dir, self.host_port, *relay_uid)?;
                Ok(Box::new(UnixGuest::listen(listener, acceptor)))
            }
            // Only the broker can share a socket between both instances. Without one, the app has no egress socket.
            Backend::Uds { .. } => {
                let serve =
                    |broker: &Path| egress_sockets::serve(broker.to_owned(), Arc::new(acceptor), self.pair.clone());
                Ok(Box::new(self.links.sockets.broker().map(serve).map(ScopedTask::spawn)))
            }
        }
    }

    /// Returns the tracker of `AF_VSOCK` connections from CIDs that have no endpoint.
    pub(super) fn unknown_cids(&self) -> Arc<UnknownGuests> {
        Arc::clone(&self.vsock_registry.unknown_cids)
    }

    /// Starts the `AF_VSOCK` listener that all vsock guests share.
    pub(super) fn listen_vsock(&self) -> io::Result<()> {
        let _context = self.runtime.enter();
        let listener = VsockListener::bind(self.host_port)?;
        let backoff = self.workers.pressure().accept_loop();
        self.runtime.spawn(guests::accept_vsock(listener, Arc::clone(&self.vsock_registry), backoff));
        Ok(())
    }

    fn missing_certificate<'a>(&self, port: &'a Port) -> Option<&'a str> {
        port.tls.certificate.as_deref().filter(|name| self.certificates.get(name).is_none())
    }

    /// Lets a port's connections finish, and aborts any that remain after the drain timeout.
    fn drain_port(&self, endpoint: &Arc<Endpoint>, port: &Port, stage_tx: watch::Sender<PortStage>) {
        stage_tx.send_replace(PortStage::Draining);
        let stage_tx = Arc::new(stage_tx);
        let key = endpoint_key(endpoint);
        let draining = DrainingPort { spec: port.clone(), stage_tx: Arc::clone(&stage_tx) };
        lock(&self.draining_ports).entry(key).or_default().push(draining);
        let timeout = endpoint.spec().drain_timeout;
        let draining_ports = Arc::clone(&self.draining_ports);

        // The weak reference keeps the allocation alive, so that no other endpoint can get the same key.
        let key_guard = Arc::downgrade(endpoint);
        self.runtime.spawn(async move {
            // Wait for the port's last connection to close, or for the drain timeout.
            let _ = tokio::time::timeout(timeout, stage_tx.closed()).await;
            stage_tx.send_replace(PortStage::Closed);

            let mut draining_ports = lock(&draining_ports);
            if let Some(ports) = draining_ports.get_mut(&key) {
                ports.retain(|port| !Arc::ptr_eq(&port.stage_tx, &stage_tx));
                if ports.is_empty() {
                    draining_ports.remove(&key);
                }
            }

            drop(key_guard);
        });
    }
}

impl DataPlane for NodeDataPlane {
    fn bind(&self, endpoint: &Arc<Endpoint>, port: &Port) -> io::Result<Vec<OwnedFd>> {
        if let Some(name) = self.missing_certificate(port) {
            return Err(io::Error::other(format!("supervisor.toml has no [[certificates]] entry named {name:?}")));
        }

        let spec = endpoint.spec();
        if let Some(addr) = port.listen.or_else(|| self.addressing.to_loopback(SocketAddr::new(spec.ip, port.port))) {
            // The threads share one socket. With `SO_REUSEPORT`, any process of this user could join it unnoticed.
            let with_addr = |error: io::Error| io::Error::new(error.kind(), format!("{addr}: {error}"));
            let socket = listen::bind_exclusive(addr).map_err(with_addr)?;
            return (0..self.workers.count()).map(|_| Ok(socket.try_clone()?.into())).collect();
        }

        let bind_per_thread = |ip| (0..self.workers.count()).map(move |_| Ok(listen::bind(ip, port.port)?.into()));
        spec.ips().flat_map(bind_per_thread).collect()
    }

    fn listen(&self, endpoint: &Arc<Endpoint>, port: &Port, sockets: Vec<OwnedFd>) -> io::Result<()> {
        let sockets: Vec<_> =
            sockets.into_iter().map(|socket| listen::listen(Socket::from(socket))).collect::<io::Result<_>>()?;
        let (stage_tx, stage) = watch::channel(PortStage::Open);
        let (current_tx, current) = watch::channel(OpenPort::new(Arc::new(port.clone()), stage));
        let key = port_key(endpoint, port);
        let mut open = lock(&self.open_ports);
        let mut stages = open.remove(&key).map(|previous| previous.stages).unwrap_or_default();
        stages.retain(|stage_tx| !stage_tx.is_closed());
        stages.push(stage_tx);
        open.insert(key, ListeningPort { current_tx, stages });
        drop(open);
        self.workers.listen(endpoint, sockets, &current);
        Ok(())
    }

    fn hand_over_port(&self, endpoint: &Arc<Endpoint>, port: &Port) {
        for stage_tx in lock(&self.open_ports).get(&port_key(endpoint, port)).iter().flat_map(|open| &open.stages) {
            stage_tx.send_replace(PortStage::HandedOver);
        }
    }

    fn update_port(&self, endpoint: &Arc<Endpoint>, old: &Port, new: &Port) -> bool {
        if old.listen != new.listen || self.missing_certificate(new).is_some() {
            return false;
        }

        let mut open_ports = lock(&self.open_ports);
        let Some(open) = open_ports.get_mut(&port_key(endpoint, old)) else { return false };
        let (stage_tx, stage) = watch::channel(PortStage::Open);

        // Replace the port before draining the old one, because accept loops stop when their current port drains.
        open.current_tx.send_replace(OpenPort::new(Arc::new(new.clone()), stage));
        let old_stages = std::mem::replace(&mut open.stages, vec![stage_tx]);
        drop(open_ports);
        for stage_tx in old_stages {
            self.drain_port(endpoint, old, stage_tx);
        }

        true
    }

    fn close_port(&self, endpoint: &Arc<Endpoint>, port: &Port) {
        let Some(open) = lock(&self.open_ports).remove(&port_key(endpoint, port)) else { return };
        for stage_tx in open.stages {
            self.drain_port(endpoint, port, stage_tx);
        }
    }

    fn supersede(&self, endpoint: &Arc<Endpoint>, port: &Port) {
        let draining_ports = lock(&self.draining_ports);
        let ports = draining_ports.get(&endpoint_key(endpoint)).into_iter().flatten();
        for draining in ports.filter(|draining| is_incompatible_replacement(port, &draining.spec)) {
            draining.stage_tx.send_replace(PortStage::Closed);
        }
    }

    fn accept_guest(&self, endpoint: &Arc<Endpoint>) -> io::Result<Box<dyn Send>> {
        let _context = self.runtime.enter();
        let spawn_watcher = |store| {
            let policy = Arc::clone(&self.policy);
            let pair = self.pair.clone();
            ScopedTask::spawn(credential_failover::watch(Arc::clone(endpoint), store, policy, pair))
        };
        Ok(Box::new((self.start_acceptor(endpoint)?, self.remote_credentials.clone().map(spawn_watcher))))
    }

    fn check_health(&self, endpoint: &Arc<Endpoint>, port: &Port) -> BoxFuture<'static, Result<(), HealthError>> {
        let links = self.links.clone();
        let spec = endpoint.spec();
        let port = port.clone();
        let endpoint = Arc::clone(endpoint);
        async move { dial::check_health(&links, &spec, &port, &endpoint.check_times).await }.boxed()
    }

    fn is_connected(&self, endpoint: &Arc<Endpoint>) -> BoxFuture<'static, bool> {
        let links = self.links.clone();
        let spec = endpoint.spec();
        let has_connected = endpoint.first_contact.has_connected();
        async move { has_connected || links.is_relay_listening(&spec).await }.boxed()
    }

    fn is_gone(&self, endpoint: &Arc<Endpoint>) -> BoxFuture<'static, bool> {
        let links = self.links.clone();
        let spec = endpoint.spec();
        async move { links.is_gone(&spec).await }.boxed()
    }
}

/// A port that is listening, or that was handed over to the other instance.
struct ListeningPort {
    /// The port that the accept loops assign to new connections.
    current_tx: watch::Sender<OpenPort>,
    /// One sender for each time that the port started listening, kept while its connections remain open.
    stages: Vec<watch::Sender<PortStage>>,
}

/// A removed or changed port that still has open connections.
struct DrainingPort {
    spec: Port,
    stage_tx: Arc<watch::Sender<PortStage>>,
}

fn port_key(endpoint: &Arc<Endpoint>, port: &Port) -> PortKey {
    (endpoint_key(endpoint), port.port)
}

fn endpoint_key(endpoint: &Arc<Endpoint>) -> usize {
    Arc::as_ptr(endpoint) as usize
}
