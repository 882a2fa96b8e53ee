//! Joins the control service to the data plane: sockets, threads, guest acceptors.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_daemon::guest::{Listener, Strangers, VsockListener};
use nova_model::{Backend, Port};
use socket2::Socket;
use tokio::sync::watch;

use super::calls::CallSockets;
use super::data::Shared;
use super::guests::{self, ByCid, Door, HybridGuest, VsockGuest};
use super::stale;
use super::task::Task;
use crate::audit::AuditSink;
use crate::config::{Config, CredentialConfig};
use crate::control::DataPlane;
use crate::credentials::Credentials;
use crate::dial;
use crate::endpoint::Endpoint;
use crate::endpoint::port::{PortStage, takes_place_of};
use crate::net::guest::{LinkPorts, Unwell};
use crate::net::listen;
use crate::net::pair::Pair;
use crate::policy::active::PolicyCell;
use crate::proxy::accept::Workers;
use crate::tls::Certificates;

/// A health check takes at most this long; the control service bounds it further.
const HEALTH_DEADLINE: Duration = Duration::from_secs(10);
type PortKey = (usize, String);

/// The data plane, as the control service drives it.
pub(super) struct Plane {
    workers: Workers,
    audit: Arc<AuditSink>,
    policy: Arc<PolicyCell>,
    /// The credentials, if they come from a store, which can be away.
    store: Option<Arc<Credentials>>,
    links: LinkPorts,
    certificates: Arc<Certificates>,
    host_port: u32,
    pair: Pair,
    guests: tokio::runtime::Handle,
    by_cid: Arc<ByCid>,
    /// One sender for each time that the port began to listen, while connections of that time are open.
    open_ports: Mutex<HashMap<PortKey, Vec<watch::Sender<PortStage>>>>,
    /// By endpoint.
    ended_ports: Arc<Mutex<HashMap<usize, Vec<EndedPort>>>>,
}

impl Plane {
    /// Must be called on the runtime that accepts guests.
    pub(super) fn new(workers: Workers, shared: &Shared, config: &Config, pair: Pair) -> Self {
        Self {
            workers,
            audit: Arc::clone(&shared.audit),
            policy: Arc::clone(&shared.policy),
            store: matches!(config.credentials, Some(CredentialConfig::Vault(_)))
                .then(|| Arc::clone(&shared.inputs.credentials)),
            links: shared.links.clone(),
            certificates: Arc::clone(&shared.inputs.certificates),
            host_port: config.guests.host_port,
            pair,
            guests: tokio::runtime::Handle::current(),
            by_cid: Arc::default(),
            open_ports: Mutex::default(),
            ended_ports: Arc::default(),
        }
    }

    /// Accepts the calls of the endpoint's app, within the current runtime, until the result is dropped.
    fn acceptor(&self, endpoint: &Arc<Endpoint>) -> io::Result<Box<dyn Send>> {
        let spec = endpoint.spec();
        let door = Door::new(&self.workers, endpoint, &self.audit, &self.policy);
        match &spec.guest.backend {
            Backend::Vsock { cid } => Ok(Box::new(VsockGuest::enter(&self.by_cid, *cid, door))),
            Backend::Hybrid { file, vmm_uid, .. } => {
                // Without novalet, the supervisor's own user most likely started the VMM.
                let vmm_uid = vmm_uid.unwrap_or_else(|| nix::unistd::getuid().as_raw());
                let path = self.links.root.join(spec.pod_uid.as_str()).join(file);
                let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
                let listener = Listener::bind(&path, self.host_port, vmm_uid).map_err(named)?;
                Ok(Box::new(HybridGuest::listen(listener, door)))
            }
            // Only the broker can give both instances the same socket. Without it, there is none on which such an app could call out.
            Backend::Uds { .. } => match self.links.sockets.broker() {
                Some(broker) => Ok(Box::new(CallSockets::open(broker.to_owned(), door, self.pair.clone()))),
                None => Ok(Box::new(())),
            },
        }
    }

    /// Guests that dial over AF_VSOCK and have no endpoint.
    pub(super) fn strangers(&self) -> Arc<Strangers> {
        Arc::clone(&self.by_cid.strangers)
    }

    /// Accepts from all vsock guests on one socket.
    pub(super) fn listen_vsock(&self) -> io::Result<()> {
        let _context = self.guests.enter();
        let listener = VsockListener::bind(self.host_port)?;
        let trouble = self.workers.pressure().accept_loop();
        self.guests.spawn(guests::accept_vsock(listener, Arc::clone(&self.by_cid), trouble));
        Ok(())
    }

    /// Lets the connections of a port finish, and cuts them after the drain timeout.
    fn end(&self, endpoint: &Arc<Endpoint>, port: &Port, ends: watch::Sender<PortStage>) {
        ends.send_replace(PortStage::Draining);
        let (ends, place) = (Arc::new(ends), place(endpoint));
        let ended = EndedPort { spec: port.clone(), ends: Arc::clone(&ends) };
        lock(&self.ended_ports).entry(place).or_default().push(ended);
        let (patience, all) = (endpoint.spec().drain_timeout, Arc::clone(&self.ended_ports));
        // While this is held, no other endpoint has its place in memory.
        let holds_place = Arc::downgrade(endpoint);
        self.guests.spawn(async move {
            // Until the port's last connection has ended. What is left after the drain timeout is cut.
            let _ = tokio::time::timeout(patience, ends.closed()).await;
            ends.send_replace(PortStage::Closed);
            let mut all = lock(&all);
            if let Some(ports) = all.get_mut(&place) {
                ports.retain(|port| !Arc::ptr_eq(&port.ends, &ends));
                if ports.is_empty() {
                    all.remove(&place);
                }
            }
            drop(holds_place);
        });
    }
}

impl DataPlane for Plane {
    fn bind(&self, endpoint: &Arc<Endpoint>, port: &Port) -> io::Result<Vec<OwnedFd>> {
        if let Some(name) = port.tls.certificate.as_deref().filter(|name| self.certificates.get(name).is_none()) {
            return Err(io::Error::other(format!("[[certificates]] of supervisor.toml has none named {name:?}")));
        }
        let spec = endpoint.spec();
        let threads = |ip| (0..self.workers.count()).map(move |_| Ok(listen::bind(ip, port.port)?.into()));
        spec.ips().flat_map(threads).collect()
    }

    fn listen(&self, endpoint: &Arc<Endpoint>, port: &Port, sockets: Vec<OwnedFd>) -> io::Result<()> {
        let sockets: Vec<_> =
            sockets.into_iter().map(|socket| listen::listen(Socket::from(socket))).collect::<io::Result<_>>()?;
        let (ends, stage) = watch::channel(PortStage::Open);
        let mut open = lock(&self.open_ports);
        let all = open.entry(key(endpoint, port)).or_default();
        all.retain(|ends| !ends.is_closed());
        all.push(ends);
        drop(open);
        self.workers.listen(endpoint, port, sockets, &stage);
        Ok(())
    }

    fn leave_port(&self, endpoint: &Arc<Endpoint>, port: &Port) {
        for ends in lock(&self.open_ports).get(&key(endpoint, port)).into_iter().flatten() {
            ends.send_replace(PortStage::Left);
        }
    }

    fn close_port(&self, endpoint: &Arc<Endpoint>, port: &Port) {
        let all = lock(&self.open_ports).remove(&key(endpoint, port)).unwrap_or_default();
        all.into_iter().for_each(|ends| self.end(endpoint, port, ends));
    }

    fn supersede(&self, endpoint: &Arc<Endpoint>, port: &Port) {
        let all = lock(&self.ended_ports);
        for ended in all.get(&place(endpoint)).into_iter().flatten().filter(|ended| takes_place_of(port, &ended.spec)) {
            ended.ends.send_replace(PortStage::Closed);
        }
    }

    fn accept_guest(&self, endpoint: &Arc<Endpoint>) -> io::Result<Box<dyn Send>> {
        let _context = self.guests.enter();
        let follow = |store| {
            Task::start(stale::follow(Arc::clone(endpoint), store, Arc::clone(&self.policy), self.pair.clone()))
        };
        Ok(Box::new((self.acceptor(endpoint)?, self.store.clone().map(follow))))
    }

    fn health(&self, endpoint: &Arc<Endpoint>, port: &Port) -> BoxFuture<'static, Result<(), Unwell>> {
        let (links, spec, port) = (self.links.clone(), endpoint.spec(), port.clone());
        async move { dial::health(&links, &spec, &port, HEALTH_DEADLINE).await }.boxed()
    }

    fn is_gone(&self, endpoint: &Arc<Endpoint>) -> BoxFuture<'static, bool> {
        let (links, spec) = (self.links.clone(), endpoint.spec());
        async move { links.is_gone(&spec).await }.boxed()
    }
}

/// A port that was taken away, until its last connection has ended.
struct EndedPort {
    spec: Port,
    ends: Arc<watch::Sender<PortStage>>,
}

fn key(endpoint: &Arc<Endpoint>, port: &Port) -> PortKey {
    (place(endpoint), port.name.to_string())
}

fn place(endpoint: &Arc<Endpoint>) -> usize {
    Arc::as_ptr(endpoint) as usize
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    // Every critical section is one call on the map: a panic elsewhere leaves it whole.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
