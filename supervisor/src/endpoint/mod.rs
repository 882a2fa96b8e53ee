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
use nova_daemon::bucket::Bucket;
/// What its source (novalet or a file) says of an endpoint; [`Endpoint`] is its live state in this process.
pub use nova_model::Endpoint as EndpointSpec;
use tokio::sync::{Semaphore, watch};

use crate::identity::PodCaCell;
use crate::limits::arrival::Arrivals;
pub use crate::limits::arrival::OnTheWay;
use crate::limits::budget::{Budget, Place, Share};
use crate::limits::circuit_breaker::Destinations;
use crate::limits::echoes::Echoes;
pub use crate::limits::echoes::{ECHOES_MAX, EchoPlace};
use crate::limits::eviction::Evictable;
use crate::limits::fair_queue::Line;
use crate::limits::flow::Flow;
use crate::limits::handshakes::Handshakes;
use crate::limits::links::Links;
use crate::limits::memory::Callers;
use crate::limits::names::Names;
use crate::limits::silence::Silence;
use crate::reason::Reason;
use crate::tls::SvidCell;

/// Request bodies of one endpoint that are buffered at a time. Their bytes are charged to the connection's memory account.
const WHOLE_BODIES: usize = 16;

/// How far an endpoint may serve. Only the control service moves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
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
    stage: watch::Sender<Stage>,
    open: AtomicUsize,
    pub(super) share: Share,
    accepting: AtomicUsize,
    /// Connections that wait for a place.
    pub(super) waiting: Mutex<Line<Admission>>,
    pub(super) evictable: Arc<Evictable>,
    pub(super) handshakes: Arc<Handshakes>,
    pub(super) interceptions: Arc<Handshakes>,
    pub(super) links: Arc<Links>,
    echoes: Arc<Echoes>,
    arrivals: Arrivals,
    to_guest: Bucket,
    from_guest: Bucket,
    /// What its connections hold in memory.
    pub memory: Arc<Callers>,
    /// The names that it has resolved.
    pub names: Names,
    /// What it knows of the destinations that it dials.
    pub destinations: Destinations,
    /// Places for request bodies that are read whole before they are sent, because a credential goes into them.
    pub whole_bodies: Arc<Semaphore>,
    /// The SVID that handshakes of this endpoint use; empty until one is issued.
    pub svid: Arc<SvidCell>,
    /// The CA that signs what the app sees where a rule intercepts its TLS; empty until the guest asks for it.
    pub pod_ca: PodCaCell,
    /// The guest is lost, and is taken back once its relay shows that it is of the same boot.
    awaits_guest: AtomicBool,
    /// It has never been in another stage than `Waiting`.
    is_new: AtomicBool,
    /// New callers are left to the other instance, which serves them.
    pub is_left: watch::Sender<bool>,
    /// The other instance has values of its credentials that this one could not get.
    pub credentials_elsewhere: watch::Sender<bool>,
    /// Until its guest calls for the first time.
    pub silence: Silence,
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
    pub is_trouble: bool,
}

impl Endpoint {
    /// A new endpoint that serves nothing yet, and shares its process with no other.
    #[must_use]
    pub fn new(spec: EndpointSpec) -> Arc<Self> {
        Self::within(&Budget::unlimited(), spec)
    }

    /// A new endpoint that serves nothing yet, with a share of `budget`.
    #[must_use]
    pub fn within(budget: &Arc<Budget>, spec: EndpointSpec) -> Arc<Self> {
        Arc::new_cyclic(|weak| Self {
            weak: Weak::clone(weak),
            spec: ArcSwap::from_pointee(spec),
            stage: watch::Sender::new(Stage::Waiting),
            open: AtomicUsize::new(0),
            accepting: AtomicUsize::new(0),
            share: Share::join(budget),
            waiting: Mutex::default(),
            evictable: Arc::default(),
            handshakes: Arc::default(),
            interceptions: Arc::default(),
            links: Links::within(budget),
            echoes: Arc::default(),
            arrivals: Arrivals::default(),
            to_guest: Bucket::default(),
            from_guest: Bucket::default(),
            memory: Callers::of_part(budget.memory()),
            names: Names::default(),
            destinations: Destinations::default(),
            whole_bodies: Arc::new(Semaphore::new(WHOLE_BODIES)),
            svid: SvidCell::empty(),
            pod_ca: PodCaCell::default(),
            awaits_guest: AtomicBool::new(false),
            is_new: AtomicBool::new(true),
            is_left: watch::Sender::new(false),
            credentials_elsewhere: watch::Sender::new(false),
            silence: Silence::default(),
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
    pub fn stage(&self) -> Stage {
        *self.stage.borrow()
    }

    /// Whether it serves, and its app is in a guest: that one should call.
    #[must_use]
    pub fn serves_guest(&self) -> bool {
        self.stage() == Stage::Serving && self.spec().guest.backend.has_guest()
    }

    /// Moves to `stage`; a stage never goes back, except to suspend a lost guest (`Waiting`).
    pub fn advance(&self, stage: Stage) {
        self.is_new.fetch_and(stage == Stage::Waiting, Ordering::Relaxed);
        self.stage.send_if_modified(|now| {
            let moves = stage > *now || (stage == Stage::Waiting && *now < Stage::Draining);
            if moves {
                *now = stage;
            }
            moves
        });
    }

    /// Whether it has done nothing but wait so far.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.is_new.load(Ordering::Relaxed)
    }

    /// A view of the stage that can be awaited.
    #[must_use]
    pub fn watch_stage(&self) -> watch::Receiver<Stage> {
        self.stage.subscribe()
    }

    /// Says whether a lost guest may come back.
    pub fn await_guest(&self, awaits: bool) {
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
    pub fn accepting(self: &Arc<Self>) -> Accepting {
        self.accepting.fetch_add(1, Ordering::Relaxed);
        Accepting(Arc::clone(self))
    }

    /// Whether no connection is open, and no acceptor may hold connections that are not counted yet.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        // In this order: an acceptor is gone only after its connections are counted.
        self.accepting.load(Ordering::Acquire) == 0 && self.open_connections() == 0
    }

    /// Takes a place for one more connection.
    ///
    /// # Errors
    /// At the endpoint's cap, and when its share of the process is used up.
    pub fn take_connection(self: &Arc<Self>) -> Result<Admission, NoRoom> {
        let most = self.most_connections();
        let one_more = |open: usize| (open < most).then_some(open + 1);
        self.open.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more).map_err(|_| NoRoom::Endpoint)?;
        match self.share.take() {
            Some(place) => Ok(Admission { endpoint: Arc::clone(self), place: Some(place) }),
            None => {
                self.open.fetch_sub(1, Ordering::Relaxed);
                Err(NoRoom::Process)
            }
        }
    }

    pub(super) fn most_connections(&self) -> usize {
        self.part_of(self.spec.load().limits.max_connections)
    }

    /// Counts a new connection against the rate, and says how long it must wait for its turn.
    #[must_use]
    pub fn arrive(&self) -> Duration {
        self.arrive_within(Duration::MAX).unwrap_or_default()
    }

    /// As [`Endpoint::arrive`]; `None` if the connection would have to wait longer than `longest`.
    #[must_use]
    pub fn arrive_within(&self, longest: Duration) -> Option<Duration> {
        self.arrivals.take(self.arrivals_per_second(), longest)
    }

    /// Takes back the count of a connection that turned out to be of a kind without a rate.
    pub fn uncount_arrival(&self) {
        self.arrivals.give_back(self.arrivals_per_second());
    }

    /// Waits until another connection may be handed to the task that serves it.
    pub async fn on_the_way(&self) -> OnTheWay {
        self.arrivals.on_the_way().await
    }

    /// Counts one more question to DNS servers against the endpoint's rate, and says how long it must wait for its
    /// turn. `None`: too long.
    #[must_use]
    pub fn ask_for_a_name(&self) -> Option<Duration> {
        self.names.ask(self.lookups_per_second())
    }

    /// Takes back the count of a question that is not asked.
    pub fn give_back_question(&self) {
        self.names.give_back(self.lookups_per_second());
    }

    fn lookups_per_second(&self) -> u64 {
        self.share.part_of(self.spec.load().limits.lookups_per_second.into())
    }

    fn arrivals_per_second(&self) -> u64 {
        self.share.part_of(self.spec.load().limits.connections_per_second.into())
    }

    pub(super) fn bytes_per_second(&self) -> u64 {
        self.share.part_of(self.spec.load().limits.bytes_per_second)
    }

    pub(super) fn charge(&self, flow: Flow, bytes: u64) -> Duration {
        let bucket = match flow {
            Flow::ToGuest => &self.to_guest,
            Flow::FromGuest => &self.from_guest,
        };
        match self.bytes_per_second() {
            0 => Duration::ZERO,
            rate => bucket.take(bytes, rate),
        }
    }

    pub(super) fn part_of(&self, cap: usize) -> usize {
        usize::try_from(self.share.part_of(cap as u64)).unwrap_or(usize::MAX)
    }

    /// A place for a ping that `rule` allows `rate` times a second; none when there are too many or they come too fast.
    #[must_use]
    pub fn take_echo(&self, rule: &str, rate: u32) -> Option<EchoPlace> {
        self.echoes.take(rule, self.share.part_of(rate.into()))
    }
}

/// An acceptor that may hold connections that are not counted yet.
pub struct Accepting(Arc<Endpoint>);

impl Drop for Accepting {
    fn drop(&mut self) {
        self.0.accepting.fetch_sub(1, Ordering::Release);
    }
}

/// Why there is no room for another connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoRoom {
    /// The endpoint is at its cap.
    Endpoint,
    /// The endpoint's share of the process is used up, and so is what all endpoints share.
    Process,
    /// The caller's other connections hold all the memory that it may have.
    Memory,
}

impl From<NoRoom> for Reason {
    fn from(none: NoRoom) -> Self {
        match none {
            NoRoom::Endpoint => Self::LimitConnections,
            NoRoom::Process => Self::LimitProcess,
            NoRoom::Memory => Self::LimitMemory,
        }
    }
}

/// An admitted connection's place under the cap and in the budget. When it is dropped, the next waiter has it.
pub struct Admission {
    endpoint: Arc<Endpoint>,
    /// `None` once the place was passed on.
    place: Option<Place>,
}

impl Admission {
    /// The endpoint that the connection belongs to.
    #[must_use]
    pub fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    /// Gives the place to the next waiter. Returns it when nobody wants it.
    fn pass_on(mut self) -> Option<Place> {
        // Above a cap that was lowered, the place is not passed on.
        if self.endpoint.open_connections() > self.endpoint.most_connections() {
            return self.place.take();
        }
        let endpoint = Arc::clone(&self.endpoint);
        // Nothing in the critical section can panic half-way.
        let given = endpoint.waiting.lock().unwrap_or_else(PoisonError::into_inner).give(self);
        given.err().and_then(|mut unwanted| unwanted.place.take())
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let Some(place) = self.place.take() else { return };
        let next = Self { endpoint: Arc::clone(&self.endpoint), place: Some(place) };
        if let Some(place) = next.pass_on() {
            self.endpoint.share.give_back(place);
            self.endpoint.open.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
