//! The services that each data-plane thread runs.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::net::unix::UnixStream;
use nova_model::ssrf_guard::AddressGuard;
use nova_supervisor_config::{Config, ResolverConfig};
use tokio::net::TcpStream;

use super::AppError;
use super::inputs::Inputs;
use crate::audit::AuditSink;
use crate::authz::Decider;
use crate::conn::{ConnectionRegistry, log_slow_exchanges};
use crate::dial::{Dialer, EgressConfig};
use crate::endpoint::port::OpenPort;
use crate::endpoint::table::EndpointTable;
use crate::endpoint::{Admission, Endpoint};
use crate::limits::budget::ConnectionBudget;
use crate::limits::memory;
use crate::net::addressing::Addressing;
use crate::net::apps::AppSockets;
use crate::net::dns::Resolver;
use crate::net::guest::AppConnector;
use crate::policy::active::PolicyCell;
use crate::proxy::accept::{EgressSocket, Service};
use crate::proxy::egress::{Egress, PresenceSender, TokenClient};
use crate::proxy::ingress::{AuthnContext, Ingress};
use crate::proxy::serve::WorkerContext;
use crate::tls::{PeerVerifier, TlsVersions};

/// State shared by all data-plane threads. The request path only reads it, and takes no lock.
#[derive(Clone)]
pub(super) struct SharedState {
    pub(super) endpoints: Arc<EndpointTable>,
    pub(super) policy: Arc<PolicyCell>,
    pub(super) audit: Arc<AuditSink>,
    pub(super) registry: Arc<ConnectionRegistry>,
    pub(super) inputs: Inputs,
    pub(super) links: AppConnector,
    pub(super) addressing: Addressing,
    verifier: Arc<PeerVerifier>,
    guard: AddressGuard,
    resolver: ResolverConfig,
    versions: TlsVersions,
    presence_tx: PresenceSender,
}

impl SharedState {
    pub(super) fn open(
        config: &Config,
        inputs: Inputs,
        budget: Arc<ConnectionBudget>,
        presence_tx: PresenceSender,
    ) -> Result<Self, AppError> {
        let audit = AuditSink::open(&config.audit, &config.node)
            .map_err(|source| AppError::Audit { path: config.audit.file.clone(), source })?;
        let addressing = Addressing::from_config(&config.routes);

        let endpoints = Arc::new(EndpointTable::with_budget(budget));
        endpoints.addresses().set_host_services(&config.host_services);

        Ok(Self {
            endpoints,
            policy: Arc::default(),
            audit,
            registry: Arc::default(),
            verifier: PeerVerifier::with_grace(Arc::clone(inputs.trust.cell()), config.trust.peer_grace),
            inputs,
            links: AppConnector {
                root: config.guests.root.clone(),
                guest_port: config.guests.guest_port,
                sockets: Arc::new(AppSockets::new(config.sockets.clone())),
            },
            addressing,
            guard: AddressGuard::new(config.lab_destinations.clone(), config.resolver.nat64.clone())
                .with_nominal_subnet(addressing.nominal_subnet()),
            resolver: config.resolver.clone(),
            versions: if config.egress.tls12 { TlsVersions::Tls12And13 } else { TlsVersions::Tls13 },
            presence_tx,
        })
    }
}

/// The per-thread connection handlers.
pub(super) struct WorkerService {
    ingress: Rc<Ingress>,
    egress: Rc<Egress>,
    decider: Rc<Decider>,
    dialer: Rc<Dialer>,
    audit: Arc<AuditSink>,
    endpoints: Arc<EndpointTable>,
    registry: Arc<ConnectionRegistry>,
}

impl WorkerService {
    /// Creates the services for the current thread. Must be called on its runtime.
    pub(super) fn new(shared: SharedState) -> Self {
        let SharedState { endpoints, policy, registry, inputs, .. } = shared;

        // Every record updates the sink's reference count, so give each thread its own `Arc` to avoid contention.
        let audit = Arc::new(AuditSink::clone(&shared.audit));
        let decider = Decider::new(Arc::clone(&policy), Arc::clone(&audit), Arc::clone(&inputs.credentials));
        let decider = Rc::new(decider);

        let egress_config = EgressConfig {
            parents: inputs.parents,
            loopback_names: shared.resolver.loopback_names.clone(),
            fake_ip: shared.resolver.fake_ip,
            trust: Arc::clone(inputs.trust.cell()),
            versions: shared.versions,
            addressing: shared.addressing,
            guard: shared.guard,
            resolver: Resolver::new(&shared.resolver, &inputs.name_servers, inputs.hosts, inputs.dns_health),
        };

        let dialer = Rc::new(Dialer::new(Arc::clone(&endpoints), shared.links, egress_config));
        let context = WorkerContext {
            decider: Rc::clone(&decider),
            dialer: Rc::clone(&dialer),
            audit: Arc::clone(&audit),
            policy,
            registry: Arc::clone(&registry),
        };

        let authn =
            AuthnContext { verifier: shared.verifier, certificates: inputs.certificates, tokens: inputs.tokens };
        let ingress = Rc::new(Ingress::new(context.clone(), authn));

        let tokens = TokenClient {
            credentials: inputs.credentials,
            identity: inputs.identity,
            dialer: Rc::clone(&dialer),
            audit: Arc::clone(&audit),
        };
        let egress = Rc::new(Egress::new(context, shared.presence_tx, inputs.pod_cas, tokens));
        Self { ingress, egress, decider, dialer, audit, endpoints, registry }
    }
}

impl Service for WorkerService {
    fn serve_inbound(
        self: Rc<Self>,
        endpoint: Arc<Endpoint>,
        port: OpenPort,
        stream: TcpStream,
        peer_addr: SocketAddr,
    ) -> impl Future<Output = ()> + 'static {
        Rc::clone(&self.ingress).serve(endpoint, port, stream, peer_addr)
    }

    fn serve_outbound(
        self: Rc<Self>,
        admission: Admission,
        delay: Duration,
        stream: UnixStream,
        socket: Option<EgressSocket>,
    ) -> impl Future<Output = ()> + 'static {
        Rc::clone(&self.egress).serve(admission, delay, stream, socket)
    }

    fn tick(&self) {
        log_slow_exchanges(&self.registry);
        self.audit.tick();
        memory::tick();
        self.decider.tick();
        self.dialer.tick(&self.decider);
    }

    fn is_idle(&self) -> bool {
        self.endpoints.load().is_empty()
    }

    fn submit_records(&self) {
        self.audit.submit();
    }

    fn stopped(&self) {
        self.audit.flush();
    }
}
