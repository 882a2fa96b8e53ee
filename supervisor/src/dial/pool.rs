//! Per-thread HTTP connection pools, holding idle HTTP/1.1 connections and shared HTTP/2 connections.
//!
//! A connection serves only requests with the same [`PoolKey`]. Within a pool, a request's [`Selection`] restricts it
//! to the connections of one address.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use foldhash::fast::RandomState;
use nova_engine::data::EgressTarget;
use nova_proto::ids::PodUid;
use tokio::sync::Semaphore;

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
use crate::identity::not_after;
use crate::limits::circuit_breaker::Destination;
use crate::net::stream::Stream;
use crate::protocol::framing::MessageLimits;
use crate::reason::Reason;

/// Maximum idle connections per address, sized to typical client concurrency. With a lower limit, one in seven requests
/// from 64 clients had to dial through the guest's relay.
const MAX_IDLE: usize = 64;
/// Below 5 s, the shortest keep-alive timeout that servers commonly use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Stricter idle limit for requests that cannot be retried, since the server may be closing an older connection.
const NON_RETRYABLE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Age at which even a busy connection accepts no new requests, since its host name may now resolve elsewhere.
const MAX_AGE: Duration = Duration::from_mins(5);

/// All connection pools of one thread.
#[derive(Default)]
pub struct Pools {
    by_key: RefCell<HashMap<PoolKey, Rc<Pool>, RandomState>>,
    /// Pools that belong to a single client connection and end with it, each with its target pod and generation.
    private: RefCell<Vec<(PodUid, u64, Weak<Pool>)>>,
}

impl Pools {
    /// Returns the pool for `key`, creating it if needed.
    pub fn get(&self, key: PoolKey) -> Rc<Pool> {
        let new = |key: &PoolKey| Rc::new(Pool::new(key.protocol, key.limits));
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

        let is_workload = matches!(permit.target(), Some(EgressTarget::Workload { .. }));
        let egress = Some(EgressPool { target: PoolTarget::new(permit), destination: destination(), is_workload });
        let pool = Rc::new(Pool { egress, ..Pool::new(key.protocol, key.limits) });
        by_key.insert(key, Rc::clone(&pool));
        pool
    }

    /// Creates a pool for one connection of an anonymous client. It is not shared, because the next connection from
    /// that address may be another client's.
    pub(crate) fn new_private(
        &self,
        (pod, generation): (&PodUid, u64),
        protocol: UpstreamProtocol,
        limits: MessageLimits,
    ) -> Rc<Pool> {
        let pool = Rc::new(Pool { is_private: true, ..Pool::new(protocol, limits) });
        self.private.borrow_mut().push((pod.clone(), generation, Rc::downgrade(&pool)));
        pool
    }

    /// Closes expired idle connections and all idle connections of pod generations that are no longer in use, then
    /// drops unused pools.
    pub fn tick(&self, in_use: impl Fn(&PodUid, u64) -> bool) {
        let idle_timeout =
            |pod: &PodUid, generation| if in_use(pod, generation) { IDLE_TIMEOUT } else { Duration::ZERO };
        self.private.borrow_mut().retain(|(pod, generation, pool)| {
            let pool = pool.upgrade();
            pool.inspect(|pool| pool.close_idle(idle_timeout(pod, *generation))).is_some()
        });

        self.by_key.borrow_mut().retain(|key, pool| {
            pool.close_idle(idle_timeout(&key.pod, key.generation));
            Rc::strong_count(pool) > 1 || !pool.is_empty()
        });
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
    /// The time at which a previous attempt failed. Older connections to the same address may be dead too.
    pub newer_than: Option<Instant>,
}

/// A set of interchangeable upstream connections.
pub struct Pool {
    protocol: UpstreamProtocol,
    limits: MessageLimits,
    max_age: Duration,
    /// `None` for connections to a guest.
    egress: Option<EgressPool>,
    /// Whether the pool belongs to a single client connection.
    is_private: bool,
    /// Records that the host's HTTP/2 is broken.
    http1_fallback: OnceCell<Http1Fallback>,
    /// Whether the last connection negotiated HTTP/2. Initially true.
    negotiated_http2: Cell<bool>,
    idle: RefCell<Vec<(HttpUpstream, Instant)>>,
    shared: RefCell<Vec<Http2Connection>>,
    max_streams: MaxConcurrentStreams,
    /// Allows one dial at a time when the shared connections are full. The waiters then use streams on the new
    /// connection.
    dial_lock: Semaphore,
    /// Time and reason of the last failed dial.
    last_failure: Cell<Option<(Instant, Reason)>>,
}

struct EgressPool {
    target: PoolTarget,
    destination: Arc<Destination>,
    is_workload: bool,
}

impl Pool {
    fn new(protocol: UpstreamProtocol, limits: MessageLimits) -> Self {
        Self {
            protocol,
            limits,
            max_age: MAX_AGE,
            egress: None,
            is_private: false,
            http1_fallback: OnceCell::new(),
            negotiated_http2: Cell::new(true),
            idle: RefCell::default(),
            shared: RefCell::default(),
            max_streams: MaxConcurrentStreams::default(),
            dial_lock: Semaphore::new(1),
            last_failure: Cell::default(),
        }
    }

    /// Returns the limits for responses on this pool's connections.
    pub fn limits(&self) -> &MessageLimits {
        &self.limits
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
        self.egress.as_ref().filter(|egress| egress.is_workload && is_in_use).map(|egress| &egress.destination)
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
        let ConnectionRequirements { quota, selection, non_retryable, newer_than } = requirements;
        let now = Instant::now();
        let idle_timeout = if non_retryable { NON_RETRYABLE_IDLE_TIMEOUT } else { IDLE_TIMEOUT };

        let accepts = |peer: Option<&Peer>, opened_at: Option<Instant>| {
            let is_newer = newer_than.is_none() || opened_at > newer_than;
            let Some((peer, egress)) = peer.zip(self.egress.as_ref()) else { return is_newer };
            selection.accepts(peer, &egress.destination)
                && (is_newer || !selection.tried.contains(&peer.address.addr()))
        };

        let reserve = |shared: &Http2Connection| {
            let fits = accepts(shared.peer(), Some(shared.opened_at())) && shared.is_fresh(idle_timeout);
            let upstream = if fits { HttpUpstream::reserve_http2(shared) } else { None };
            upstream.filter(|upstream| now < upstream.expires_at())
        };

        if let Some(upstream) = self.shared.borrow().iter().find_map(reserve) {
            return Some(upstream);
        }

        let mut idle = self.idle.borrow_mut();
        let fits = |(upstream, since): &(HttpUpstream, Instant)| {
            accepts(upstream.peer.as_ref(), None)
                && upstream.can_serve(quota)
                && now.duration_since(*since) < idle_timeout
        };

        let is_pinned = |idle: &(HttpUpstream, Instant)| idle.0.is_pinned() && fits(idle);
        while let Some(index) = idle.iter().rposition(is_pinned).or_else(|| idle.iter().rposition(fits)) {
            let (upstream, _) = idle.remove(index);
            if now < upstream.expires_at() && upstream.is_usable() {
                return Some(upstream);
            }
        }

        None
    }

    /// Opens a connection with `dial`, or reserves a stream on one that another request opened meanwhile.
    ///
    /// # Errors
    /// Fails if the quota is exhausted, or the dial or handshake fails.
    pub async fn open(
        &self,
        requirements: ConnectionRequirements<'_>,
        dial: impl Future<Output = Result<Stream, Reason>>,
    ) -> Result<HttpUpstream, Reason> {
        // Acquire the lease first, so that no descriptor is opened beyond the budget.
        let connect = async {
            let lease = requirements.quota.acquire()?;
            self.handshake(dial.await?, lease).await
        };

        if !self.is_multiplexed() {
            return connect.await;
        }

        let wait_started = Instant::now();

        // The semaphore is never closed, so this cannot fail.
        let permit = self.dial_lock.acquire().await;
        if let Some(upstream) = self.checkout(requirements) {
            return Ok(upstream);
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
            return connect.await;
        }

        connect.await.inspect_err(|reason| self.last_failure.set(Some((Instant::now(), *reason))))
    }

    /// Returns whether new connections are expected to be HTTP/2.
    fn is_multiplexed(&self) -> bool {
        match self.protocol {
            UpstreamProtocol::Http1 => false,
            UpstreamProtocol::Http2 => true,
            UpstreamProtocol::Negotiated => self.negotiated_http2.get(),
        }
    }

    async fn handshake(&self, stream: Stream, lease: Lease) -> Result<HttpUpstream, Reason> {
        let is_http2 = self.protocol.is_http2(&stream);
        self.negotiated_http2.set(is_http2);

        let expires_at = Instant::now() + certificate_ttl(&stream).min(self.max_age);
        if !is_http2 {
            return HttpUpstream::new_http1(stream, self.limits, lease, expires_at).await;
        }

        let shared =
            Http2Connection::handshake(stream, self.max_streams.clone(), lease.into_shared()?, expires_at).await?;
        let upstream = HttpUpstream::reserve_http2(&shared).ok_or(Reason::UpstreamClosed)?;
        self.shared.borrow_mut().push(shared);
        Ok(upstream)
    }

    /// Returns a connection to the pool after a successful exchange.
    pub(crate) fn put(&self, upstream: HttpUpstream) {
        let mut idle = self.idle.borrow_mut();
        let to_same_addr = || idle.iter().filter(|(other, _)| other.addr() == upstream.addr()).count();
        if (idle.len() < MAX_IDLE || to_same_addr() < MAX_IDLE)
            && upstream.is_usable()
            && let Some(upstream) = upstream.into_idle(self.is_private)
        {
            idle.push((upstream, Instant::now()));
        }
    }

    /// Closes connections that have been idle for `idle_timeout`, have expired or been retired, or are pinned to a
    /// closed client connection.
    fn close_idle(&self, idle_timeout: Duration) {
        let now = Instant::now();
        let is_fresh = |since| now.duration_since(since) < idle_timeout;
        let is_live = |expires_at, peer: Option<&Peer>| now < expires_at && !peer.is_some_and(Peer::is_retired);
        self.idle.borrow_mut().retain(|(upstream, since)| {
            is_live(upstream.expires_at(), upstream.peer.as_ref()) && upstream.has_live_client() && is_fresh(*since)
        });
        self.shared.borrow_mut().retain(|shared| {
            is_live(shared.expires_at(), shared.peer()) && shared.is_open() && shared.is_fresh(idle_timeout)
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
    fn failure_reason(&self) -> (Reason, &'static str) {
        self.upstream.failure_reason()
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
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::endpoint::table::tests::endpoint;

    fn quota() -> Rc<UpstreamQuota> {
        UpstreamQuota::new(&endpoint("a", "10.0.0.1", 3))
    }

    fn requirements(quota: &Rc<UpstreamQuota>) -> ConnectionRequirements<'_> {
        ConnectionRequirements { quota, selection: Box::leak(Box::default()), non_retryable: false, newer_than: None }
    }

    async fn connect(pool: &Pool, listener: &TcpListener) -> HttpUpstream {
        let addr = listener.local_addr().unwrap();
        let dial = async { TcpStream::connect(addr).await.map(Stream::Tcp).map_err(|_| Reason::UpstreamRefused) };
        pool.open(requirements(&quota()), dial).await.unwrap()
    }

    #[tokio::test]
    async fn expires_busy_connection_at_max_age() {
        assert_eq!(Pool::new(UpstreamProtocol::Http1, MessageLimits::default()).max_age, Duration::from_secs(300));
        let test = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            for protocol in [UpstreamProtocol::Http1, UpstreamProtocol::Http2] {
                let max_age = Duration::from_millis(400);
                let pool = Pool { max_age, ..Pool::new(protocol, MessageLimits::default()) };
                let created = Instant::now();
                pool.put(connect(&pool, &listener).await);

                let quota = quota();
                while let Some(upstream) = pool.checkout(requirements(&quota)) {
                    assert!(created.elapsed() < Duration::from_secs(60), "{protocol:?} connection never expired");
                    pool.put(upstream);
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }

                assert!(created.elapsed() >= max_age, "{protocol:?} connection expired early");
            }
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }

    #[tokio::test]
    async fn tick_closes_fresh_idle_connections_of_unused_pod() {
        let test = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let pools = Pools::default();
            let pod = PodUid::new("pod-a").unwrap();
            let pool = pools.new_private((&pod, 1), UpstreamProtocol::Http2, MessageLimits::default());
            drop(connect(&pool, &listener).await);
            assert!(!pool.is_empty());

            pools.tick(|_, _| false);
            assert!(pool.is_empty());
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}
