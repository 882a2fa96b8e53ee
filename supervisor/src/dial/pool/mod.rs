//! Per-thread HTTP connection pools, holding idle HTTP/1.1 connections and shared HTTP/2 connections.
//!
//! A connection serves only requests with the same [`PoolKey`]. Within a pool, a request's [`Selection`] restricts it
//! to the connections of one address.
//!
//! An idle connection is kept for a minute if it can be probed and its close is announced. HTTP/2 has PING and GOAWAY,
//! and another supervisor has [equivalents](crate::protocol::preamble). Other HTTP/1.1 servers have neither.
//!
//! At a connection limit, a request waits both for capacity to dial and for a connection of its pool, and takes
//! whichever comes first. [`crate::limits::dial_queue`] decides when a pool gives up a connection for another pool.
//! Idle connections are bounded by their leases and by memory, not by a count.

mod idle;
mod session;
mod waiters;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use foldhash::fast::RandomState;
use futures_util::future::poll_immediate;
use nova_audit::{DetailCode, Reason};
use nova_framing::MessageLimits;
use nova_identity::not_after;
use nova_proto::ids::PodUid;
use tokio::sync::Semaphore;

use self::idle::IdleConnections;
use self::session::SESSION_IDLE_TIMEOUT;
pub(crate) use self::session::SessionPools;
use self::waiters::{Waiters, WaitingRequest};
use super::balance::{Peer, Selection, record_unusable};
use super::http::HttpUpstream;
use super::http1_fallback::Http1Fallback;
use super::key::PoolTarget;
use super::multiplexed::{Http2Connection, MaxConcurrentStreams};
use super::{PoolKey, UpstreamProtocol};
use crate::audit::Entry;
use crate::authz::Permit;
use crate::conn::body::ReturnToPool;
use crate::endpoint::quota::{Lease, UpstreamQuota};
use crate::limits::circuit_breaker::Destination;
use crate::limits::dial_queue::{Holder, Ticket};
use crate::limits::memory;
use crate::net::stream::Stream;

/// For HTTP/2 and between supervisors. Below the 75 s that a supervisor and nginx allow by default.
const LONG_IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// Below 5 s, the shortest keep-alive timeout that servers commonly use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Stricter idle limit for requests that cannot be retried, since the server may be closing an older connection.
const NON_RETRYABLE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Idle limit at a contended connection limit. It is no longer than the above, or a request could wait for capacity
/// that is held by connections it may not use.
const CONTENDED_IDLE_TIMEOUT: Duration = NON_RETRYABLE_IDLE_TIMEOUT;
/// Age at which even a busy connection accepts no new requests, since its host name may now resolve elsewhere.
const MAX_AGE: Duration = Duration::from_mins(5);
/// Pools whose permit one tick checks. Each check may evaluate the policy, and a guest can have thousands of pools.
const MAX_CHECKS_PER_TICK: usize = 64;

/// The pools that hold connections. A tick visits only these, so an idle client's private pool costs nothing.
type ActivePools = Rc<RefCell<Vec<Weak<Pool>>>>;

/// How long a pod's idle connections are kept.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Retention {
    /// The pod generation is no longer in use.
    None,
    /// Descriptors or memory are scarce, or the app may be waiting for its connections to close before it exits.
    Short,
    Full,
}

/// All connection pools of one thread.
#[derive(Default)]
pub struct Pools {
    by_key: RefCell<HashMap<PoolKey, Rc<Pool>, RandomState>>,
    active: ActivePools,
    /// The origins of the egress pools, in the order of their next check.
    origins: RefCell<Vec<Weak<PoolOrigin>>>,
}

impl Pools {
    /// Returns the pool for `key`, creating it if needed.
    pub fn get(&self, key: PoolKey) -> Rc<Pool> {
        let new = |key: &PoolKey| Rc::new(self.new_pool(&key.pod, key.generation, key.protocol, key.limits));
        Rc::clone(self.by_key.borrow_mut().entry(key).or_insert_with_key(new))
    }

    /// Returns the pool for `key` and the target of `permit`. A pool for another target is replaced, and its
    /// connections close as their requests finish.
    pub(super) fn get_egress(
        &self,
        key: PoolKey,
        permit: &Permit,
        destination: impl FnOnce() -> Arc<Destination>,
    ) -> Rc<Pool> {
        let mut by_key = self.by_key.borrow_mut();
        let is_current = |pool: &&Rc<Pool>| pool.egress.as_ref().is_some_and(|egress| egress.target.matches(permit));
        if let Some(pool) = by_key.get(&key).filter(is_current) {
            return Rc::clone(pool);
        }

        let is_balanced = permit.has_replicas();
        let origin = Rc::new(PoolOrigin { key: key.clone(), permit: RefCell::new(Some(permit.clone())) });
        memory::uncharged(|| self.origins.borrow_mut().push(Rc::downgrade(&origin)));

        let egress =
            Some(EgressPool { target: PoolTarget::new(permit), destination: destination(), origin, is_balanced });
        let pool = Rc::new(Pool { egress, ..self.new_pool(&key.pod, key.generation, key.protocol, key.limits) });
        by_key.insert(key, Rc::clone(&pool));
        pool
    }

    /// Creates a pool for one connection of an anonymous client. It is not shared, because the next connection from
    /// that address may be another client's.
    pub(crate) fn new_private(
        &self,
        pod: &PodUid,
        generation: u64,
        protocol: UpstreamProtocol,
        limits: MessageLimits,
    ) -> Rc<Pool> {
        Rc::new(Pool { sharing: Sharing::Private, ..self.new_pool(pod, generation, protocol, limits) })
    }

    /// Retires the egress pools for whose key and first permit `is_current` no longer holds. They take no new requests,
    /// and the next tick closes their idle connections. If there are many pools, calls take turns among them.
    pub(super) fn retire_outdated(&self, is_current: impl Fn(&PoolKey, &Permit) -> bool) {
        let mut origins = self.origins.borrow_mut();
        origins.retain(|origin| origin.strong_count() > 0);

        let count = origins.len().min(MAX_CHECKS_PER_TICK);
        for origin in origins[..count].iter().filter_map(Weak::upgrade) {
            origin.permit.borrow_mut().take_if(|permit| !is_current(&origin.key, permit));
        }
        origins.rotate_left(count);
    }

    /// Closes the idle connections that have outlasted the `retention` of their pod generation, then drops unused and
    /// retired pools.
    pub(super) fn tick(&self, retention: impl Fn(&PodUid, u64) -> Retention) {
        self.active.borrow_mut().retain(|pool| {
            let Some(pool) = pool.upgrade() else { return false };

            // A cancelled HTTP/2 stream frees its reservation without returning to the pool.
            pool.serve_waiters();
            pool.close_idle(if pool.is_retired() { Retention::None } else { retention(&pool.pod, pool.generation) });
            pool.is_active.set(!pool.is_empty());
            pool.is_active.get()
        });

        let is_used = |pool: &Rc<Pool>| Rc::strong_count(pool) > 1 || pool.is_active.get();
        self.by_key.borrow_mut().retain(|_, pool| is_used(pool) && !pool.is_retired());
    }

    fn new_pool(&self, pod: &PodUid, generation: u64, protocol: UpstreamProtocol, limits: MessageLimits) -> Pool {
        Pool::new(&self.active, pod, generation, protocol, limits)
    }
}

/// A request's requirements for its upstream connection.
#[derive(Clone, Copy)]
pub struct ConnectionRequirements<'a> {
    /// Limits the upstream connections that the client's connection may open.
    pub quota: &'a Rc<UpstreamQuota>,
    pub selection: &'a Selection,
    /// The request cannot be retried.
    pub non_retryable: bool,
    /// The request may take a connection that has been idle for long, and so needs a probe.
    pub may_probe: bool,
    /// The time at which a previous attempt failed. Older connections to the same address may be dead too.
    pub newer_than: Option<Instant>,
}

/// A set of interchangeable upstream connections.
pub struct Pool {
    pod: PodUid,
    generation: u64,
    protocol: UpstreamProtocol,
    limits: MessageLimits,
    max_age: Duration,
    /// `None` for connections to a guest.
    egress: Option<EgressPool>,
    sharing: Sharing,
    /// Records that the host's HTTP/2 is broken.
    http1_fallback: OnceCell<Http1Fallback>,
    /// Whether the last connection negotiated HTTP/2. Initially true.
    negotiated_http2: Cell<bool>,
    idle: RefCell<IdleConnections>,
    shared: RefCell<Vec<SharedConnection>>,
    waiters: RefCell<Waiters>,
    /// When a request last had to wait.
    waited_at: Cell<Option<Instant>>,
    holder: Holder,
    active_pools: ActivePools,
    /// Whether the pool is listed in `active_pools`.
    is_active: Cell<bool>,
    max_streams: MaxConcurrentStreams,
    /// Allows one dial at a time when the shared connections are full. The waiters then use streams on the new
    /// connection.
    dial_lock: Semaphore,
    /// Time and reason of the last failed dial.
    last_failure: Cell<Option<(Instant, Reason)>>,
}

/// The clients of a pool.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sharing {
    Shared,
    /// A single client connection.
    Private,
    /// A single client connection, whose login ends with the upstream connection.
    Session,
}

#[derive(Clone)]
struct EgressPool {
    target: PoolTarget,
    destination: Arc<Destination>,
    origin: Rc<PoolOrigin>,
    /// Whether requests take turns among the addresses.
    is_balanced: bool,
}

/// The request that created an egress pool. The sessions that replace the pool share it.
struct PoolOrigin {
    key: PoolKey,
    /// Only checked for revocation. Each dial has the permit of its own request. `None` once the pool is retired, so that
    /// it does not keep a credential in memory.
    permit: RefCell<Option<Permit>>,
}

struct SharedConnection {
    connection: Http2Connection,
    ticket: Ticket,
}

/// The result of [`Pool::open`].
pub struct OpenedUpstream {
    pub upstream: HttpUpstream,
    /// Whether another request returned the connection, so that the upstream may already have closed it.
    pub was_idle: bool,
}

impl Pool {
    fn new(
        active: &ActivePools,
        pod: &PodUid,
        generation: u64,
        protocol: UpstreamProtocol,
        limits: MessageLimits,
    ) -> Self {
        Self {
            pod: pod.clone(),
            generation,
            protocol,
            limits,
            max_age: MAX_AGE,
            egress: None,
            sharing: Sharing::Shared,
            http1_fallback: OnceCell::new(),
            negotiated_http2: Cell::new(true),
            idle: RefCell::default(),
            shared: RefCell::default(),
            waiters: RefCell::default(),
            waited_at: Cell::default(),
            holder: Holder::default(),
            active_pools: Rc::clone(active),
            is_active: Cell::new(false),
            max_streams: MaxConcurrentStreams::default(),
            dial_lock: Semaphore::new(1),
            last_failure: Cell::default(),
        }
    }

    /// Returns the limits for responses on this pool's connections.
    pub fn limits(&self) -> &MessageLimits {
        &self.limits
    }

    pub(crate) fn protocol(&self) -> UpstreamProtocol {
        self.protocol
    }

    /// Sets the HTTP/1.1 fallback state for the pool's host, if it is not set yet.
    pub(super) fn set_http1_fallback(&self, http1_fallback: impl FnOnce() -> Http1Fallback) {
        self.http1_fallback.get_or_init(http1_fallback);
    }

    /// Records that the host negotiated HTTP/2 but does not speak it correctly. Returns whether HTTP/1.1 can be tried
    /// instead.
    pub(crate) fn fall_back_to_http1(&self) -> bool {
        let Some(http1_fallback) = self.http1_fallback.get() else { return false };
        http1_fallback.activate();
        self.negotiated_http2.set(false);
        self.shared.borrow_mut().clear();
        true
    }

    /// Returns the destination if it is a workload and the pool is in use. An unused pool leaves resolution to its dial.
    pub(super) fn balanced_destination(self: &Rc<Self>) -> Option<&Arc<Destination>> {
        // `Pools` and the current request hold one reference each.
        let is_in_use = Rc::strong_count(self) > 2 || !self.is_empty();
        self.egress.as_ref().filter(|egress| egress.is_balanced && is_in_use).map(|egress| &egress.destination)
    }

    /// Chooses the address for a request's next attempt, and lists in `record` those that are out of use.
    pub(crate) fn select(self: &Rc<Self>, selection: &mut Selection, record: &mut Entry) {
        let Some(destination) = self.balanced_destination() else { return };
        selection.pick(&destination.addresses);
        record_unusable(&destination.addresses, record);
    }

    /// Returns whether the destination has an address that the request has not tried.
    pub(crate) fn has_alternative(&self, selection: &Selection) -> bool {
        self.egress.as_ref().is_some_and(|egress| egress.destination.addresses.has_untried(&selection.tried))
    }

    /// Returns an open connection to the selected address or, if no further one may be opened, to any address.
    pub(crate) fn checkout(&self, requirements: ConnectionRequirements<'_>) -> Option<HttpUpstream> {
        if let Some(connection) = self.checkout_selected(requirements) {
            return Some(connection);
        }

        let is_full = self.egress.as_ref().is_some_and(|egress| egress.destination.is_full());
        if is_full { self.checkout_other(requirements) } else { None }
    }

    /// Returns an open connection for a request that cannot have one to the address it prefers.
    pub(crate) fn checkout_other(&self, requirements: ConnectionRequirements<'_>) -> Option<HttpUpstream> {
        let selection = &requirements.selection.without_preference()?;
        self.checkout_selected(ConnectionRequirements { selection, ..requirements })
    }

    /// Reserves a stream on a shared connection, or else takes the most recently used suitable idle connection,
    /// preferring those pinned to this client.
    fn checkout_selected(&self, requirements: ConnectionRequirements<'_>) -> Option<HttpUpstream> {
        let ConnectionRequirements { quota, selection, non_retryable, may_probe, newer_than } = requirements;
        let now = Instant::now();

        let accepts = |peer: Option<&Peer>, opened_at: Option<Instant>| {
            let is_newer = newer_than.is_none() || opened_at > newer_than;
            let Some((peer, egress)) = peer.zip(self.egress.as_ref()) else { return is_newer };
            selection.accepts(peer, &egress.destination)
                && (is_newer || !selection.tried.contains(&peer.address.addr()))
        };

        let reserve = |shared: &Http2Connection| {
            let is_fresh = shared.is_fresh(self.idle_timeout(may_probe, true));
            let fits = is_fresh && now < shared.expires_at() && accepts(shared.peer(), Some(shared.opened_at()));
            if fits { HttpUpstream::reserve_http2(shared) } else { None }
        };

        if let Some(upstream) = self.shared.borrow().iter().find_map(|shared| reserve(&shared.connection)) {
            return Some(upstream);
        }

        let mut idle = self.idle.borrow_mut();
        let fits = |upstream: &HttpUpstream, since| {
            let idle_timeout = self.idle_timeout(may_probe && upstream.is_supervisor(), non_retryable);
            now.duration_since(since) < idle_timeout && accepts(upstream.peer.as_ref(), None)
        };

        while let Some(upstream) = idle.pop(quota, fits) {
            if now < upstream.expires_at() && upstream.is_open() {
                return Some(upstream);
            }
        }

        None
    }

    /// Opens a connection with `dial`, or takes one that another request opened or returned meanwhile.
    ///
    /// `dial` must reserve capacity with its ticket before it does anything else.
    ///
    /// # Errors
    /// Fails if the quota is exhausted, or the dial or handshake fails.
    pub async fn open<F: Future<Output = Result<Stream, Reason>>>(
        self: &Rc<Self>,
        requirements: ConnectionRequirements<'_>,
        dial: impl FnOnce(Ticket) -> F,
    ) -> Result<OpenedUpstream, Reason> {
        if !self.is_multiplexed() {
            return self.connect(requirements, dial).await;
        }

        let wait_started = Instant::now();

        // The semaphore is never closed, so this cannot fail.
        let permit = self.dial_lock.acquire().await;
        if let Some(upstream) = self.checkout(requirements) {
            return Ok(OpenedUpstream { upstream, was_idle: false });
        }

        // Share the failure of a dial that ended during the wait, or the queue would time out on a dead app one by one.
        // A closed connection or an exhausted budget is not shared: the next dial may succeed, and otherwise fails
        // fast.
        let is_shared_failure = |reason| !matches!(reason, Reason::UpstreamClosed | Reason::LimitProcess);
        if let Some((failed_at, reason)) = self.last_failure.get()
            && failed_at > wait_started
            && is_shared_failure(reason)
        {
            return Err(reason);
        }

        // The upstream has turned out to speak HTTP/1.1, so each request needs its own connection.
        if !self.is_multiplexed() {
            drop(permit);
            return self.connect(requirements, dial).await;
        }

        self.connect(requirements, dial)
            .await
            .inspect_err(|reason| self.last_failure.set(Some((Instant::now(), *reason))))
    }

    async fn connect<F: Future<Output = Result<Stream, Reason>>>(
        self: &Rc<Self>,
        requirements: ConnectionRequirements<'_>,
        dial: impl FnOnce(Ticket) -> F,
    ) -> Result<OpenedUpstream, Reason> {
        // Acquire the lease first, so that no descriptor is opened beyond the budget.
        let lease = requirements.quota.acquire()?;

        // A retry needs a new connection, so it competes with its pool for capacity.
        let is_retry = requirements.newer_than.is_some();
        let ticket = if is_retry { Ticket::default() } else { self.holder.ticket() };

        let mut dial = pin!(dial(ticket.clone()));
        let stream = match poll_immediate(&mut dial).await {
            Some(result) => result?,
            None if is_retry || ticket.is_granted() => dial.await?,
            None => tokio::select! {
                biased;
                Some(upstream) = self.wait_for_connection(requirements, &ticket) => {
                    return Ok(OpenedUpstream { upstream, was_idle: true });
                }
                result = dial => result?,
            },
        };

        let upstream = self.handshake(stream, lease, self.holder.adopt(ticket)).await?;
        Ok(OpenedUpstream { upstream, was_idle: false })
    }

    /// Waits for another request to return a connection. Once `ticket` is granted, none arrives.
    async fn wait_for_connection(
        self: &Rc<Self>,
        requirements: ConnectionRequirements<'_>,
        ticket: &Ticket,
    ) -> Option<HttpUpstream> {
        let ConnectionRequirements { quota, non_retryable, .. } = requirements;
        let request = Rc::new(WaitingRequest { quota: Rc::clone(quota), non_retryable, ticket: ticket.clone() });
        self.waited_at.set(Some(Instant::now()));

        let mut was_first = false;
        loop {
            let returned = self.waiters.borrow_mut().push(&request, was_first);
            self.serve_waiters();

            let mut upstream = returned.await.ok()?;
            let is_ready = !ticket.is_granted() && upstream.ready().await;

            // Another pool may have closed a connection for this dial. If the capacity went back unused, that pool
            // would reopen the connection only to close it again.
            if ticket.is_granted() {
                self.put(upstream);
                return None;
            }
            if is_ready {
                return Some(upstream);
            }

            // The request keeps its place in both queues if the upstream closes after its last response.
            was_first = true;
        }
    }

    fn serve_waiters(&self) {
        self.waiters.borrow_mut().serve(|request| {
            self.checkout_selected(ConnectionRequirements {
                quota: &request.quota,
                selection: &Selection::default(),
                non_retryable: request.non_retryable,
                may_probe: false,
                newer_than: None,
            })
        });
    }

    fn is_retired(&self) -> bool {
        self.egress.as_ref().is_some_and(|egress| egress.origin.permit.borrow().is_none())
    }

    fn idle_timeout(&self, is_long_lived: bool, non_retryable: bool) -> Duration {
        match self.sharing {
            Sharing::Session => SESSION_IDLE_TIMEOUT,
            _ if is_long_lived => LONG_IDLE_TIMEOUT,
            _ if non_retryable => NON_RETRYABLE_IDLE_TIMEOUT,
            _ => IDLE_TIMEOUT,
        }
    }

    /// Returns whether new connections are expected to be HTTP/2.
    fn is_multiplexed(&self) -> bool {
        match self.protocol {
            UpstreamProtocol::Http1 => false,
            UpstreamProtocol::Http2 | UpstreamProtocol::ProbedHttp2 => true,
            UpstreamProtocol::Negotiated => self.negotiated_http2.get(),
        }
    }

    async fn handshake(self: &Rc<Self>, stream: Stream, lease: Lease, ticket: Ticket) -> Result<HttpUpstream, Reason> {
        let is_http2 = self.protocol.is_http2(&stream);
        self.negotiated_http2.set(is_http2);

        let expires_at = Instant::now() + certificate_ttl(&stream).min(self.max_age);
        if !is_http2 {
            return Ok(HttpUpstream::new_http1(stream, self.limits, lease, ticket, expires_at));
        }

        let max_streams = self.max_streams.clone();
        let shared =
            Http2Connection::handshake(stream, self.protocol, max_streams, lease.into_shared()?, expires_at).await?;
        let upstream = HttpUpstream::reserve_http2(&shared).ok_or(Reason::UpstreamClosed)?;
        self.shared.borrow_mut().push(SharedConnection { connection: shared, ticket });
        self.activate();
        Ok(upstream)
    }

    /// Returns a connection to the pool after a successful exchange, and hands it to the oldest waiting request.
    pub(crate) fn put(self: &Rc<Self>, upstream: HttpUpstream) {
        if let Some(upstream) = self.keep(upstream) {
            memory::uncharged(|| self.idle.borrow_mut().push(upstream));
            self.activate();
        }
        self.serve_waiters();
    }

    /// Prepares a returned connection for reuse, or drops it.
    fn keep(&self, upstream: HttpUpstream) -> Option<HttpUpstream> {
        if !upstream.is_usable() || (memory::is_scarce() && !self.idle.borrow().is_empty()) {
            return None;
        }

        // A waiter cannot use another client's pinned connection, but it can use its capacity.
        if let Some(client) = upstream.pinned_to()
            && self.waiters.borrow_mut().first().is_some_and(|request| Rc::as_ptr(&request.quota) != client)
        {
            return None;
        }

        // A session may be between two legs of its handshake, so it yields only connections that stay idle.
        if !self.is_session() && upstream.ticket().is_some_and(Ticket::offer) {
            return None;
        }
        upstream.into_idle(self.sharing != Sharing::Shared)
    }

    fn activate(self: &Rc<Self>) {
        if !self.is_active.replace(true) {
            memory::uncharged(|| self.active_pools.borrow_mut().push(Rc::downgrade(self)));
        }
    }

    /// Closes connections that have been idle for too long, have expired or been retired, are pinned to a closed client
    /// connection, or hold capacity that another pool needs.
    fn close_idle(&self, retention: Retention) {
        let now = Instant::now();
        let idle_timeout = |is_long_lived: bool| match retention {
            Retention::None => Duration::ZERO,
            Retention::Short => self.idle_timeout(false, false),
            Retention::Full => self.idle_timeout(is_long_lived, false),
        };

        let is_live = |expires_at, peer: Option<&Peer>| now < expires_at && !peer.is_some_and(Peer::is_retired);

        // A pool that was recently short would claim its connections back, unless its waiters cannot use them.
        let was_short = self.waited_at.get().is_some_and(|at| now.duration_since(at) < IDLE_TIMEOUT);
        let may_shrink = !was_short || self.waiters.borrow_mut().first().is_some();
        let must_yield = |ticket: &Ticket, is_surplus: bool| {
            let may_offer = is_surplus || !self.is_session();
            (is_surplus && may_shrink && ticket.is_contended()) || (may_offer && ticket.offer())
        };

        self.idle.borrow_mut().close(now, |upstream, idle_time| {
            let is_reusable = is_live(upstream.expires_at(), upstream.peer.as_ref())
                && upstream.is_open()
                && upstream.has_live_client()
                && idle_time < idle_timeout(upstream.is_supervisor());
            let is_surplus = idle_time >= CONTENDED_IDLE_TIMEOUT;
            !is_reusable || upstream.ticket().is_some_and(|ticket| must_yield(ticket, is_surplus))
        });

        self.shared.borrow_mut().retain(|SharedConnection { connection, ticket }| {
            let is_reusable = is_live(connection.expires_at(), connection.peer())
                && connection.is_open()
                && connection.is_fresh(idle_timeout(true));
            let is_surplus = !connection.is_fresh(CONTENDED_IDLE_TIMEOUT);
            is_reusable && (connection.is_busy() || !must_yield(ticket, is_surplus))
        });
    }

    fn is_empty(&self) -> bool {
        self.idle.borrow().is_empty() && self.shared.borrow().is_empty()
    }
}

/// A connection that is checked out of its pool for one exchange.
pub struct PooledUpstream {
    upstream: HttpUpstream,
    pool: Rc<Pool>,
}

impl PooledUpstream {
    pub fn new(upstream: HttpUpstream, pool: Rc<Pool>) -> Box<Self> {
        Box::new(Self { upstream, pool })
    }
}

impl ReturnToPool for PooledUpstream {
    fn failure_reason(&self) -> (Reason, Option<DetailCode>) {
        self.upstream.failure_reason()
    }

    fn limits(&self) -> &MessageLimits {
        &self.pool.limits
    }

    fn return_to_pool(self: Box<Self>) {
        self.pool.put(self.upstream);
    }
}

/// Returns the remaining validity of the server certificate, including its final second, as a handshake would. CA
/// expiry is left to the next handshake, since the verified chain may differ from the one that was sent.
fn certificate_ttl(stream: &Stream) -> Duration {
    let Some(expiry) = stream.server_certificate().and_then(not_after) else { return Duration::MAX };
    (expiry + Duration::from_secs(1)).duration_since(SystemTime::now()).unwrap_or_default()
}

#[cfg(test)]
mod tests;
