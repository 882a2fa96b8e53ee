//! The live state of an endpoint, which is one pod of a workload.

pub mod addresses;
mod admission;
pub(crate) mod bandwidth;
mod check_times;
mod handshake_stats;
mod map;
pub(crate) mod owner;
pub mod port;
pub(crate) mod port_mismatch;
mod probe_queue;
pub(crate) mod quota;
pub(crate) mod rejections;
mod report;
pub mod snapshot;
pub mod table;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use nova_audit::Reason;
use nova_daemon::token_bucket::TokenBucket;
use nova_identity::PodCaCell;
/// An endpoint's configuration, from the node agent or a file. [`Endpoint`] is its live state.
pub use nova_model::Endpoint as EndpointSpec;
use nova_proto::phase::{Phase, PhaseReason};
use tokio::sync::{Semaphore, watch};

pub use self::check_times::CheckTimes;
pub use self::handshake_stats::{HandshakeKind, HandshakeStats, InFlightHandshake};
use self::probe_queue::ProbeQueue;
use crate::limits::arrival::AcceptLimiter;
pub use crate::limits::arrival::AcceptPermit;
use crate::limits::budget::{BudgetPool, ConnectionBudget, EndpointShare, try_increment};
use crate::limits::circuit_breaker::CircuitBreakers;
use crate::limits::dns_cache::DnsCache;
use crate::limits::eviction::EvictionSet;
use crate::limits::fair_queue::FairQueue;
use crate::limits::first_contact::FirstContact;
use crate::limits::flow::Flow;
use crate::limits::handshakes::HandshakeLimiter;
use crate::limits::links::LinkLimiter;
use crate::limits::memory::EndpointMemory;
use crate::limits::outbound_handshakes::AcceptBacklog;
use crate::limits::ping_limiter::PingLimiter;
pub use crate::limits::ping_limiter::{MAX_OUTSTANDING_PINGS, PingPermit};
use crate::sync::lock;
use crate::tls::SvidCell;

/// Maximum request bodies buffered at once per endpoint. Their bytes are charged to the connection's memory account.
const MAX_BUFFERED_BODIES: usize = 16;
/// Maximum UDP flows per endpoint. Flows linger until they time out, and must not use up the relay's connections.
const MAX_UDP_FLOWS: usize = 256;

/// The traffic that an endpoint may serve. Only the control service changes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum EndpointStage {
    /// No SVID yet. Nothing is served.
    Waiting,
    /// Outbound traffic only.
    #[strum(to_string = "egress only")]
    EgressOnly,
    /// Inbound and outbound traffic.
    Serving,
    /// New connections are not accepted, and open ones may finish.
    Draining,
    /// All remaining connections are aborted.
    Closed,
}

/// An endpoint's spec and runtime state. Each generation has its own value.
pub struct Endpoint {
    weak: Weak<Endpoint>,
    spec: ArcSwap<EndpointSpec>,
    stage: watch::Sender<EndpointStage>,
    open: AtomicUsize,
    pub(super) share: EndpointShare,
    acceptors: AtomicUsize,
    /// Connections queued for admission.
    pub(super) admission_queue: Mutex<FairQueue<Admission>>,
    pub(super) evictable: Arc<EvictionSet>,
    /// Opaque streams that have long been silent. Closing one may lose state, so they are evicted last.
    pub(super) quiet_streams: Arc<EvictionSet>,
    pub(super) handshakes: Arc<HandshakeLimiter>,
    pub(super) interceptions: Arc<HandshakeLimiter>,
    pub(super) links: Arc<LinkLimiter>,
    pings: Arc<PingLimiter>,
    accept_limiter: AcceptLimiter,
    pub(crate) outbound_backlog: AcceptBacklog,
    to_guest: TokenBucket,
    from_guest: TokenBucket,
    /// Memory held by the endpoint's connections, by source.
    pub memory: Arc<EndpointMemory>,
    pub handshake_stats: HandshakeStats,
    pub(crate) check_times: CheckTimes,
    pub dns_cache: Arc<DnsCache>,
    /// Circuit breakers for the destinations that the endpoint dials.
    pub circuit_breakers: CircuitBreakers,
    /// Permits for request bodies that must be fully buffered for credential injection.
    pub buffered_bodies: Arc<Semaphore>,
    pub(crate) udp_flows: Semaphore,
    pub(crate) probe_queue: ProbeQueue,
    /// The SVID used in the endpoint's handshakes. Empty until one is issued.
    pub svid: Arc<SvidCell>,
    /// The CA that signs certificates for intercepted TLS. Empty until the guest requests it.
    pub pod_ca: PodCaCell,
    /// Whether a lost guest may resume once its relay proves that it belongs to the same boot.
    awaits_guest: AtomicBool,
    /// Whether the endpoint has never left the `Waiting` stage.
    is_new: AtomicBool,
    is_unhealthy: AtomicBool,
    /// Whether new inbound connections are left to the peer instance.
    pub defers_to_peer: watch::Sender<bool>,
    /// Whether the peer instance has credentials for this endpoint that this instance could not fetch.
    pub peer_has_credentials: watch::Sender<bool>,
    pub first_contact: FirstContact,
    /// The last acknowledged status, for the admin socket.
    pub status: ArcSwapOption<EndpointStatus>,
}

/// The status most recently reported to the node agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointStatus {
    pub phase: Phase,
    pub reason: PhaseReason,
    pub message: String,
    pub needs_attention: bool,
    /// Whether the app passes its health checks and the policy contains the workload.
    pub is_healthy: bool,
}

impl Endpoint {
    /// Creates a standalone endpoint in the `Waiting` stage, with an unlimited budget.
    pub fn new(spec: EndpointSpec) -> Arc<Self> {
        Self::with_budget(&ConnectionBudget::unlimited(), spec)
    }

    /// Creates an endpoint in the `Waiting` stage, with a share of `budget`.
    pub(crate) fn with_budget(budget: &Arc<ConnectionBudget>, spec: EndpointSpec) -> Arc<Self> {
        let links = LinkLimiter::new(budget);
        links.configure(&spec);

        Arc::new_cyclic(|weak| Self {
            weak: Weak::clone(weak),
            spec: ArcSwap::from_pointee(spec),
            stage: watch::Sender::new(EndpointStage::Waiting),
            open: AtomicUsize::new(0),
            acceptors: AtomicUsize::new(0),
            share: EndpointShare::new(budget),
            admission_queue: Mutex::default(),
            evictable: Arc::default(),
            quiet_streams: Arc::default(),
            handshakes: Arc::default(),
            interceptions: Arc::default(),
            links,
            pings: Arc::default(),
            accept_limiter: AcceptLimiter::default(),
            outbound_backlog: AcceptBacklog::default(),
            to_guest: TokenBucket::default(),
            from_guest: TokenBucket::default(),
            memory: EndpointMemory::new(budget.memory()),
            handshake_stats: HandshakeStats::default(),
            check_times: CheckTimes::default(),
            dns_cache: Arc::default(),
            circuit_breakers: CircuitBreakers::default(),
            buffered_bodies: Arc::new(Semaphore::new(MAX_BUFFERED_BODIES)),
            udp_flows: Semaphore::new(MAX_UDP_FLOWS),
            probe_queue: ProbeQueue::new(),
            svid: SvidCell::empty(),
            pod_ca: PodCaCell::default(),
            awaits_guest: AtomicBool::new(false),
            is_new: AtomicBool::new(true),
            is_unhealthy: AtomicBool::new(false),
            defers_to_peer: watch::Sender::new(false),
            peer_has_credentials: watch::Sender::new(false),
            first_contact: FirstContact::default(),
            status: ArcSwapOption::empty(),
        })
    }

    pub fn spec(&self) -> Arc<EndpointSpec> {
        self.spec.load_full()
    }

    /// Replaces the spec within the same generation.
    pub fn update(&self, spec: EndpointSpec) {
        self.links.configure(&spec);
        let is_terminating = spec.is_terminating;
        let previous = self.spec.swap(Arc::new(spec));

        // The watchers of the stage also look at this flag.
        self.stage.send_if_modified(|_| previous.is_terminating != is_terminating);
    }

    /// Returns whether the app is about to stop.
    pub(crate) fn is_terminating(&self) -> bool {
        self.spec.load().is_terminating
    }

    pub fn stage(&self) -> EndpointStage {
        *self.stage.borrow()
    }

    /// Returns whether the endpoint is serving and has a guest, which is then expected to connect.
    pub(crate) fn serves_guest(&self) -> bool {
        self.stage() == EndpointStage::Serving && self.spec().guest.backend.has_guest()
    }

    /// Advances to `stage`. The only backward transition is to `Waiting`, which suspends a lost guest.
    pub fn advance(&self, stage: EndpointStage) {
        self.is_new.fetch_and(stage == EndpointStage::Waiting, Ordering::Relaxed);
        self.stage.send_if_modified(|current| {
            let changes = stage > *current || (stage == EndpointStage::Waiting && *current < EndpointStage::Draining);
            if changes {
                *current = stage;
            }
            changes
        });
    }

    /// Returns whether the endpoint has never left the `Waiting` stage.
    pub fn is_new(&self) -> bool {
        self.is_new.load(Ordering::Relaxed)
    }

    /// Returns whether the endpoint's phase is `UNHEALTHY`, for a reason other than an expired SVID.
    pub(crate) fn is_unhealthy(&self) -> bool {
        self.is_unhealthy.load(Ordering::Relaxed)
    }

    /// Sets the flag. A change wakes the watchers of the stage, which saves each connection a second subscription.
    pub(crate) fn set_unhealthy(&self, is_unhealthy: bool) {
        self.stage.send_if_modified(|_| self.is_unhealthy.swap(is_unhealthy, Ordering::Relaxed) != is_unhealthy);
    }

    pub fn watch_stage(&self) -> watch::Receiver<EndpointStage> {
        self.stage.subscribe()
    }

    pub(crate) fn set_awaits_guest(&self, awaits: bool) {
        self.awaits_guest.store(awaits, Ordering::Relaxed);
    }

    pub(crate) fn awaits_guest(&self) -> bool {
        self.awaits_guest.load(Ordering::Relaxed)
    }

    pub(crate) fn weak(&self) -> Weak<Self> {
        Weak::clone(&self.weak)
    }

    /// Returns the number of open connections in both directions.
    pub fn open_connections(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// Registers an acceptor that may hold connections that have not been counted yet.
    #[must_use]
    pub fn register_acceptor(self: &Arc<Self>) -> AcceptorGuard {
        self.acceptors.fetch_add(1, Ordering::Relaxed);
        AcceptorGuard(Arc::clone(self))
    }

    /// Returns whether there are no open connections and no active acceptors.
    pub fn is_idle(&self) -> bool {
        // Order matters: an acceptor deregisters only after its connections have been counted.
        self.acceptors.load(Ordering::Acquire) == 0 && self.open_connections() == 0
    }

    /// Admits one connection without waiting.
    pub fn try_admit(self: &Arc<Self>) -> Result<Admission, AdmissionError> {
        if !try_increment(&self.open, self.max_connections()) {
            return Err(AdmissionError::Endpoint);
        }

        let Some(pool) = self.share.try_acquire() else {
            self.open.fetch_sub(1, Ordering::Relaxed);
            return Err(AdmissionError::Process);
        };

        Ok(Admission { endpoint: Arc::clone(self), pool: Some(pool) })
    }

    pub(super) fn max_connections(&self) -> usize {
        self.instance_share(self.spec.load().limits.max_connections)
    }

    /// Charges a new connection against the rate limit and returns how long it must wait.
    pub fn charge_connection(&self) -> Duration {
        self.charge_connection_within(Duration::MAX).unwrap_or_default()
    }

    /// Like [`Endpoint::charge_connection`], but returns `None` if the wait would exceed `max_wait`.
    pub(crate) fn charge_connection_within(&self, max_wait: Duration) -> Option<Duration> {
        self.accept_limiter.charge_rate(self.connections_per_second(), max_wait)
    }

    /// Refunds the charge for a connection that turned out to be exempt from the rate limit.
    pub(crate) fn refund_connection(&self) {
        self.accept_limiter.refund_rate(self.connections_per_second());
    }

    /// Waits until another connection may be accepted and handed to its task.
    pub(crate) async fn acquire_accept_permit(&self) -> AcceptPermit {
        self.accept_limiter.acquire().await
    }

    /// Charges a DNS lookup against the rate limit and returns how long it must wait, or `None` if that is too long.
    pub(crate) fn charge_lookup(&self) -> Option<Duration> {
        self.dns_cache.charge_lookup(self.lookups_per_second())
    }

    /// Refunds the charge for a DNS lookup that was not sent.
    pub(crate) fn refund_lookup(&self) {
        self.dns_cache.refund_lookup(self.lookups_per_second());
    }

    fn lookups_per_second(&self) -> u64 {
        self.share.instance_share(self.spec.load().limits.lookups_per_second.into())
    }

    fn connections_per_second(&self) -> u64 {
        self.share.instance_share(self.spec.load().limits.connections_per_second.into())
    }

    pub(super) fn bytes_per_second(&self) -> u64 {
        self.share.instance_share(self.spec.load().limits.bytes_per_second)
    }

    pub(super) fn charge_bytes(&self, flow: Flow, bytes: u64) -> Duration {
        let bucket = match flow {
            Flow::ToGuest => &self.to_guest,
            Flow::FromGuest => &self.from_guest,
        };
        match self.bytes_per_second() {
            0 => Duration::ZERO,
            rate => bucket.acquire(bytes, rate),
        }
    }

    pub(super) fn instance_share(&self, limit: usize) -> usize {
        usize::try_from(self.share.instance_share(limit as u64)).unwrap_or(usize::MAX)
    }

    /// Acquires a permit for a ping under `rule`, which allows `rate` per second. Returns `None` if a limit is
    /// exceeded.
    #[must_use]
    pub(crate) fn try_acquire_ping(&self, rule: &str, rate: u32) -> Option<PingPermit> {
        self.pings.try_acquire(rule, self.share.instance_share(rate.into()))
    }
}

/// Guard for an acceptor that may hold uncounted connections.
pub struct AcceptorGuard(Arc<Endpoint>);

impl Drop for AcceptorGuard {
    fn drop(&mut self) {
        self.0.acceptors.fetch_sub(1, Ordering::Release);
    }
}

/// The limit that prevented a connection from being admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdmissionError {
    Endpoint,
    /// Both the endpoint's share of the process budget and the shared pool are exhausted.
    Process,
    /// The caller's other connections have exhausted its memory limit.
    Memory,
}

impl From<AdmissionError> for Reason {
    fn from(error: AdmissionError) -> Self {
        match error {
            AdmissionError::Endpoint => Self::LimitConnections,
            AdmissionError::Process => Self::LimitProcess,
            AdmissionError::Memory => Self::LimitMemory,
        }
    }
}

/// A connection's reservation against the endpoint limit and the process budget.
///
/// Dropping it hands the reservation to the next waiter.
pub struct Admission {
    endpoint: Arc<Endpoint>,
    /// `None` once the reservation has been handed over.
    pool: Option<BudgetPool>,
}

impl Admission {
    pub fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    /// Hands the reservation to the next waiter, or returns it if there is none.
    fn hand_over(mut self) -> Option<BudgetPool> {
        // If the limit has been lowered, release the reservation instead.
        if self.endpoint.open_connections() > self.endpoint.max_connections() {
            return self.pool.take();
        }
        let endpoint = Arc::clone(&self.endpoint);
        let result = lock(&endpoint.admission_queue).grant(self);
        result.err().and_then(|mut unclaimed| unclaimed.pool.take())
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let Some(pool) = self.pool.take() else { return };
        let next = Self { endpoint: Arc::clone(&self.endpoint), pool: Some(pool) };
        if let Some(pool) = next.hand_over() {
            self.endpoint.share.release(pool);
            self.endpoint.open.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
