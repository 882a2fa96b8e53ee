//! What each data-plane thread runs.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::unix::UnixStream;
use tokio::net::TcpStream;

use super::AppError;
use super::inputs::Inputs;
use crate::audit::AuditSink;
use crate::authz::Decider;
use crate::config::{Config, ResolverConfig};
use crate::conn::Registry;
use crate::dial::{Dialer, Outside};
use crate::endpoint::port::OpenPort;
use crate::endpoint::table::EndpointTable;
use crate::endpoint::{Admission, Endpoint};
use crate::limits::budget::Budget;
use crate::limits::memory;
use crate::net::apps::AppSockets;
use crate::net::dns::Resolver;
use crate::net::guest::LinkPorts;
use crate::net::ssrf_guard::AddressGuard;
use crate::policy::active::PolicyCell;
use crate::proxy::accept::{CallSocket, Service};
use crate::proxy::egress::{Egress, Presence};
use crate::proxy::ingress::{Ingress, KnownBy};
use crate::proxy::serve::Thread;
use crate::tls::{PeerVerifier, Versions};

/// What all data-plane threads share. To handle a request they only read it, and take no lock.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) endpoints: Arc<EndpointTable>,
    pub(super) policy: Arc<PolicyCell>,
    pub(super) audit: Arc<AuditSink>,
    pub(super) registry: Arc<Registry>,
    pub(super) inputs: Inputs,
    pub(super) links: LinkPorts,
    verifier: Arc<PeerVerifier>,
    guard: AddressGuard,
    resolver: ResolverConfig,
    versions: Versions,
    presence_news: Presence,
}

impl Shared {
    pub(super) fn open(
        config: &Config,
        inputs: Inputs,
        budget: Arc<Budget>,
        presence_news: Presence,
    ) -> Result<Self, AppError> {
        let audit = AuditSink::open(&config.audit, &config.node)
            .map_err(|source| AppError::Audit { path: config.audit.file.clone(), source })?;
        Ok(Self {
            endpoints: Arc::new(EndpointTable::within(budget)),
            policy: Arc::default(),
            audit,
            registry: Arc::default(),
            verifier: PeerVerifier::with_grace(Arc::clone(inputs.trust.cell()), config.trust.peer_grace),
            inputs,
            links: LinkPorts {
                root: config.guests.root.clone(),
                guest_port: config.guests.guest_port,
                sockets: Arc::new(AppSockets::new(config.sockets.clone())),
            },
            guard: AddressGuard::new(config.lab_destinations.clone(), config.resolver.nat64.clone()),
            resolver: config.resolver.clone(),
            versions: if config.egress.tls12 { Versions::Tls12Too } else { Versions::Tls13 },
            presence_news,
        })
    }
}

/// One thread's services.
pub(super) struct DataService {
    ingress: Rc<Ingress>,
    egress: Rc<Egress>,
    dialer: Rc<Dialer>,
    audit: Arc<AuditSink>,
}

impl DataService {
    /// Makes the services of this thread, on its runtime.
    pub(super) fn new(shared: Shared) -> io::Result<Self> {
        let Shared { endpoints, policy, registry, inputs, .. } = shared;
        // Every record changes the reference count of the sink, so each thread has a count of its own.
        let audit = Arc::new(AuditSink::clone(&shared.audit));
        let decider = Decider::new(Arc::clone(&policy), Arc::clone(&audit), inputs.credentials);
        let decider = Rc::new(decider.able(inputs.parents.abilities()));
        let outside = Outside {
            parents: inputs.parents,
            trust: Arc::clone(inputs.trust.cell()),
            versions: shared.versions,
            guard: shared.guard,
            resolver: Resolver::new(&shared.resolver)?,
        };
        let dialer = Rc::new(Dialer::new(endpoints, shared.links, outside));
        let thread = Thread { decider, dialer: Rc::clone(&dialer), audit: Arc::clone(&audit), policy, registry };
        let known_by = KnownBy { verifier: shared.verifier, certificates: inputs.certificates, tokens: inputs.tokens };
        let ingress = Rc::new(Ingress::new(thread.clone(), known_by));
        let egress = Rc::new(Egress::new(thread, shared.presence_news, inputs.pod_cas));
        Ok(Self { ingress, egress, dialer, audit })
    }
}

impl Service for DataService {
    fn tcp(
        self: Rc<Self>,
        endpoint: Arc<Endpoint>,
        port: OpenPort,
        stream: TcpStream,
        from: SocketAddr,
    ) -> impl Future<Output = ()> + 'static {
        Rc::clone(&self.ingress).serve(endpoint, port, stream, from)
    }

    fn guest(
        self: Rc<Self>,
        admission: Admission,
        turn: Duration,
        stream: UnixStream,
        on: Option<CallSocket>,
    ) -> impl Future<Output = ()> + 'static {
        Rc::clone(&self.egress).serve(admission, turn, stream, on)
    }

    fn tick(&self) {
        self.audit.tick();
        memory::tick();
        self.dialer.tick();
    }

    fn stopped(&self) {
        self.audit.flush();
    }
}
