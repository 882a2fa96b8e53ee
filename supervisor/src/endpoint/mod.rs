//! An endpoint: what novalet says of one pod of a workload, and its live state in this process.

mod admission;
pub mod bandwidth;
pub mod port;
pub mod quota;
pub mod refusals;
mod shards;
pub mod table;
mod troubles;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use nova_daemon::bucket::TokenBucket;
/// What its source (novalet or a file) says of an endpoint; [`Endpoint`] is its live state in this process.
pub use nova_model::Endpoint as EndpointSpec;
use tokio::sync::{Semaphore, watch};

use crate::identity::PodCaCell;
use crate::limits::arrival::AcceptLimiter;
pub use crate::limits::arrival::AcceptPermit;
use crate::limits::budget::{ConnectionBudget, BudgetPool, EndpointShare};
use crate::limits::circuit_breaker::CircuitBreakers;
use crate::limits::echoes::PingLimiter;
pub use crate::limits::echoes::{MAX_OUTSTANDING_PINGS, PingPermit};
use crate::limits::eviction::EvictionSet;
use crate::limits::fair_queue::FairQueue;
use crate::limits::flow::Flow;
use crate::limits::handshakes::HandshakeLimiter;
use crate::limits::links::LinkLimiter;
use crate::limits::memory::EndpointMemory;
use crate::limits::names::DnsCache;
use crate::limits::silence::FirstContact;
use crate::reason::Reason;
use crate::tls::SvidCell;

/// Request bodies of one endpoint that are buffered at a time. Their bytes are charged to the connection's memory account.
const MAX_BUFFERED_BODIES: usize = 16;

/// How far an endpoint may serve. Only the control service moves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndpointStage {
    /// Known, no SVID yet: nothing is served.
    Waiting,
    /// The app may call out; nobody may call in.
    EgressOnly,
    /// Both directions.
    Serving,
    /// No new connections; open ones finish.
    Draining,
    /// Everything that is still open is cut.
    Closed,
}

/// An endpoint in this process: its spec and its live parts. One value per generation.
pub struct Endpoint {
    weak: Weak<Endpoint>,
    spec: ArcSwap<EndpointSpec>,
    stage: watch::Sender<EndpointStage>,
    open: AtomicUsize,
    pub(super) share: EndpointShare,
    acceptors: AtomicUsize,
    /// Connections that wait for a place.
    pub(super) admission_queue: Mutex<FairQueue<Admission>>,
    pub(super) evictable: Arc<EvictionSet>,
    pub(super) handshakes: Arc<HandshakeLimiter>,
    pub(super) interceptions: Arc<HandshakeLimiter>,
    pub(super) links: Arc<LinkLimiter>,
    pings: Arc<PingLimiter>,
    accept_limiter: AcceptLimiter,
    to_guest: TokenBucket,
    from_guest: TokenBucket,
    /// What its connections hold in memory.
    pub memory: Arc<EndpointMemory>,
    /// The names that it has resolved.
    pub dns_cache: DnsCache,
    /// What it knows of the destinations that it dials.
    pub circuit_breakers: CircuitBreakers,
    /// Places for request bodies that are read whole before they are sent, because a credential goes into them.
    pub buffered_bodies: Arc<Semaphore>,
    /// The SVID that handshakes of this endpoint use; empty until one is issued.
    pub svid: Arc<SvidCell>,
    /// The CA that signs what the app sees where a rule intercepts its TLS; empty until the guest asks for it.
    pub pod_ca: PodCaCell,
    /// The guest is lost, and is taken back once its relay shows that it is of the same boot.
    awaits_guest: AtomicBool,
    /// It has never been in another stage than `Waiting`.
    is_new: AtomicBool,
    /// New callers are left to the other instance, which serves them.
    pub defers_to_peer: watch::Sender<bool>,
    /// The other instance has values of its credentials that this one could not get.
    pub peer_has_credentials: watch::Sender<bool>,
    /// Until its guest calls for the first time.
    pub first_contact: FirstContact,
    /// Last reason and message acknowledged, for the admin surface.
    pub status: ArcSwapOption<EndpointStatus>,
}

/// What was last told to novalet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointStatus {
    /// Name of the phase in `control.proto`.
    pub phase: &'static str,
    /// Closed set.
    pub reason: &'static str,
    /// For people.
    pub message: String,
    /// An operator should look at it.
    pub needs_attention: bool,
}

impl Endpoint {
    /// A new endpoint that serves nothing yet, and shares its process with no other.
    #[must_use]
    pub fn new(spec: EndpointSpec) -> Arc<Self> {
        Self::with_budget(&ConnectionBudget::unlimited(), spec)
    }

    /// A new endpoint that serves nothing yet, with a share of `budget`.
    #[must_use]
    pub fn with_budget(budget: &Arc<ConnectionBudget>, spec: EndpointSpec) -> Arc<Self> {
        Arc::new_cyclic(|weak| Self {
            weak: Weak::clone(weak),
            spec: ArcSwap::from_pointee(spec),
            stage: watch::Sender::new(EndpointStage::Waiting),
            open: AtomicUsize::new(0),
            acceptors: AtomicUsize::new(0),
            share: EndpointShare::new(budget),
            admission_queue: Mutex::default(),
            evictable: Arc::default(),
            handshakes: Arc::default(),
            interceptions: Arc::default(),
            links: LinkLimiter::new(budget),
            pings: Arc::default(),
            accept_limiter: AcceptLimiter::default(),
            to_guest: TokenBucket::default(),
            from_guest: TokenBucket::default(),
            memory: EndpointMemory::new(budget.memory()),
            dns_cache: DnsCache::default(),
            circuit_breakers: CircuitBreakers::default(),
            buffered_bodies: Arc::new(Semaphore::new(MAX_BUFFERED_BODIES)),
            svid: SvidCell::empty(),
            pod_ca: PodCaCell::default(),
            awaits_guest: AtomicBool::new(false),
            is_new: AtomicBool::new(true),
            defers_to_peer: watch::Sender::new(false),
            peer_has_credentials: watch::Sender::new(false),
            first_contact: FirstContact::default(),
            status: ArcSwapOption::empty(),
        })
    }

    /// The spec as of now.
    #[must_use]
    pub fn spec(&self) -> Arc<EndpointSpec> {
        self.spec.load_full()
    }

    /// Replaces the spec in place (same generation).
    pub fn update(&self, spec: EndpointSpec) {
        self.spec.store(Arc::new(spec));
    }

    /// The stage as of now.
    #[must_use]
    pub fn stage(&self) -> EndpointStage {
        *self.stage.borrow()
    }

    /// Whether it serves, and its app is in a guest: that one should call.
    #[must_use]
    pub fn serves_guest(&self) -> bool {
        self.stage() == EndpointStage::Serving && self.spec().guest.backend.has_guest()
    }

    /// Moves to `stage`; a stage never goes back, except to suspend a lost guest (`Waiting`).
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

    /// Whether it has done nothing but wait so far.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.is_new.load(Ordering::Relaxed)
    }

    /// A view of the stage that can be awaited.
    #[must_use]
    pub fn watch_stage(&self) -> watch::Receiver<EndpointStage> {
        self.stage.subscribe()
    }

    /// Says whether a lost guest may come back.
    pub fn set_awaits_guest(&self, awaits: bool) {
        self.awaits_guest.store(awaits, Ordering::Relaxed);
    }

    /// Whether a lost guest may come back.
    #[must_use]
    pub fn awaits_guest(&self) -> bool {
        self.awaits_guest.load(Ordering::Relaxed)
    }

    /// A reference that does not keep the endpoint alive.
    #[must_use]
    pub fn weak(&self) -> Weak<Self> {
        Weak::clone(&self.weak)
    }

    /// Connections open now, both directions.
    #[must_use]
    pub fn open_connections(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// Marks that an acceptor may hold connections that are not counted yet, until the guard is dropped.
    #[must_use]
    pub fn register_acceptor(self: &Arc<Self>) -> AcceptorGuard {
        self.acceptors.fetch_add(1, Ordering::Relaxed);
        AcceptorGuard(Arc::clone(self))
    }

    /// Whether no connection is open, and no acceptor may hold connections that are not counted yet.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        // In this order: an acceptor is gone only after its connections are counted.
        self.acceptors.load(Ordering::Acquire) == 0 && self.open_connections() == 0
    }

    /// Takes a place for one more connection.
    ///
    /// # Errors
    /// At the endpoint's cap, and when its share of the process is used up.
    pub fn try_admit(self: &Arc<Self>) -> Result<Admission, AdmissionError> {
        let max = self.max_connections();
        let increment = |open: usize| (open < max).then_some(open + 1);
        self.open.fetch_update(Ordering::Relaxed, Ordering::Relaxed, increment).map_err(|_| AdmissionError::Endpoint)?;
        match self.share.try_acquire() {
            Some(pool) => Ok(Admission { endpoint: Arc::clone(self), pool: Some(pool) }),
            None => {
                self.open.fetch_sub(1, Ordering::Relaxed);
                Err(AdmissionError::Process)
            }
        }
    }

    pub(super) fn max_connections(&self) -> usize {
        self.instance_share(self.spec.load().limits.max_connections)
    }

    /// Counts a new connection against the rate, and says how long it must wait for its turn.
    #[must_use]
    pub fn charge_connection(&self) -> Duration {
        self.charge_connection_within(Duration::MAX).unwrap_or_default()
    }

    /// As [`Endpoint::arrive`]; `None` if the connection would have to wait longer than `longest`.
    #[must_use]
    pub fn charge_connection_within(&self, max_wait: Duration) -> Option<Duration> {
        self.accept_limiter.charge_rate(self.connections_per_second(), max_wait)
    }

    /// Takes back the count of a connection that turned out to be of a kind without a rate.
    pub fn refund_connection(&self) {
        self.accept_limiter.refund_rate(self.connections_per_second());
    }

    /// Waits until another connection may be handed to the task that serves it.
    pub async fn acquire_accept_permit(&self) -> AcceptPermit {
        self.accept_limiter.acquire().await
    }

    /// Counts one more question to DNS servers against the endpoint's rate, and says how long it must wait for its
    /// turn. `None`: too long.
    #[must_use]
    pub fn charge_lookup(&self) -> Option<Duration> {
        self.dns_cache.charge_lookup(self.lookups_per_second())
    }

    /// Takes back the count of a question that is not asked.
    pub fn refund_lookup(&self) {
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

    /// A place for a ping that `rule` allows `rate` times a second; none when there are too many or they come too fast.
    #[must_use]
    pub fn try_acquire_ping(&self, rule: &str, rate: u32) -> Option<PingPermit> {
        self.pings.try_acquire(rule, self.share.instance_share(rate.into()))
    }
}

/// An acceptor that may hold connections that are not counted yet.
pub struct AcceptorGuard(Arc<Endpoint>);

impl Drop for AcceptorGuard {
    fn drop(&mut self) {
        self.0.acceptors.fetch_sub(1, Ordering::Release);
    }
}

/// Why there is no room for another connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdmissionError {
    /// The endpoint is at its cap.
    Endpoint,
    /// The endpoint's share of the process is used up, and so is what all endpoints share.
    Process,
    /// The caller's other connections hold all the memory that it may have.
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

/// An admitted connection's place under the cap and in the budget. When it is dropped, the next waiter has it.
pub struct Admission {
    endpoint: Arc<Endpoint>,
    /// `None` once the place was passed on.
    pool: Option<BudgetPool>,
}

impl Admission {
    /// The endpoint that the connection belongs to.
    #[must_use]
    pub fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    /// Gives the place to the next waiter. Returns it when nobody wants it.
    fn hand_over(mut self) -> Option<BudgetPool> {
        // Above a cap that was lowered, the place is not passed on.
        if self.endpoint.open_connections() > self.endpoint.max_connections() {
            return self.pool.take();
        }
        let endpoint = Arc::clone(&self.endpoint);
        // Nothing in the critical section can panic half-way.
        let result = endpoint.admission_queue.lock().unwrap_or_else(PoisonError::into_inner).grant(self);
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
