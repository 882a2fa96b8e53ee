//! HTTP connections of one thread: idle ones of HTTP/1.1, and those of HTTP/2, which many exchanges share.
//!
//! A connection serves only calls with the same [`Key`].

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant, SystemTime};

use nova_proto::ids::PodUid;
use tokio::sync::Semaphore;

use super::http::HttpUpstream;
use super::only_http1::Http1Fallback;
use super::shared::{MaxConcurrentStreams, Http2Connection};
use super::{PoolKey, UpstreamProtocol};
use crate::endpoint::quota::{Lease, UpstreamQuota};
use crate::identity::not_after;
use crate::net::stream::Stream;
use crate::protocol::framing::MessageLimits;
use crate::reason::Reason;

/// Most idle connections per key. As many as callers keep busy at a time: with fewer, one in seven requests of 64 callers
/// pays for a dial through the guest's relay.
const MAX_IDLE: usize = 64;
/// An idle connection is closed after this long: servers close theirs after 5 s at the earliest.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// A request that cannot be sent twice goes out on no connection that was idle for longer: its server may be closing it.
const NON_RETRYABLE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection takes no new exchange at this age, however busy it is: its name may lead elsewhere by then.
const MAX_AGE: Duration = Duration::from_mins(5);

/// The pools, by key.
#[derive(Default)]
pub struct Pools {
    by_key: RefCell<HashMap<PoolKey, Rc<Pool>>>,
    /// Pools that serve one connection of a caller each and end with it, with the pod and generation that they lead to.
    private: RefCell<Vec<(PodUid, u64, Weak<Pool>)>>,
}

impl Pools {
    /// The pool of a key.
    #[must_use]
    pub fn get(&self, key: PoolKey) -> Rc<Pool> {
        let new = |key: &PoolKey| Rc::new(Pool::new(key.protocol, key.limits));
        Rc::clone(self.by_key.borrow_mut().entry(key).or_insert_with_key(new))
    }

    /// A pool for one connection of a caller without an identity: the next one from there may be somebody else's.
    #[must_use]
    pub fn new_private(&self, (pod, generation): (&PodUid, u64), protocol: UpstreamProtocol, limits: MessageLimits) -> Rc<Pool> {
        let pool = Rc::new(Pool { is_private: true, ..Pool::new(protocol, limits) });
        self.private.borrow_mut().push((pod.clone(), generation, Rc::downgrade(&pool)));
        pool
    }

    /// Closes connections that were idle for too long, and all of pods (and generations) that are not in use any more;
    /// forgets pools that nobody uses.
    pub fn tick(&self, in_use: impl Fn(&PodUid, u64) -> bool) {
        let idle_timeout = |pod: &PodUid, generation| if in_use(pod, generation) { IDLE_TIMEOUT } else { Duration::ZERO };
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

/// What an exchange needs of its connection.
#[derive(Clone, Copy)]
pub struct ConnectionRequirements<'a> {
    /// What the caller's connection may open.
    pub quota: &'a Rc<UpstreamQuota>,
    /// The request cannot be sent a second time.
    pub non_retryable: bool,
    /// When an older connection failed this exchange: others as old may be as dead.
    pub newer_than: Option<Instant>,
}

/// Connections that are equal in every respect.
pub struct Pool {
    protocol: UpstreamProtocol,
    limits: MessageLimits,
    max_age: Duration,
    /// The pool serves one connection of a caller.
    is_private: bool,
    /// Where to note that HTTP/2 does not work.
    http1_fallback: OnceCell<Http1Fallback>,
    /// Whether the last connection agreed on HTTP/2; true until there is a connection.
    negotiated_http2: Cell<bool>,
    idle: RefCell<Vec<(HttpUpstream, Instant)>>,
    shared: RefCell<Vec<Http2Connection>>,
    max_streams: MaxConcurrentStreams,
    /// Lets one exchange at a time dial when shared connections are full: the others find a place on the new one.
    dial_lock: Semaphore,
    /// When the last failed dial ended, and why.
    last_failure: Cell<Option<(Instant, Reason)>>,
}

impl Pool {
    fn new(protocol: UpstreamProtocol, limits: MessageLimits) -> Self {
        Self {
            protocol,
            limits,
            max_age: MAX_AGE,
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

    /// Limits that answers on its connections must keep to.
    #[must_use]
    pub fn limits(&self) -> &MessageLimits {
        &self.limits
    }

    /// Sets where the pool notes that HTTP/2 does not work with its host.
    pub(super) fn set_http1_fallback(&self, http1_fallback: impl FnOnce() -> Http1Fallback) {
        self.http1_fallback.get_or_init(http1_fallback);
    }

    /// Notes that HTTP/2 does not work with the host, which agreed on it. Returns whether HTTP/1.1 can be tried.
    #[must_use]
    pub fn fall_back_to_http1(&self) -> bool {
        let Some(http1_fallback) = self.http1_fallback.get() else { return false };
        http1_fallback.activate();
        self.negotiated_http2.set(false);
        self.shared.borrow_mut().clear();
        true
    }

    /// A place on a shared connection, or else the last used idle one that fits: first of those kept for this caller.
    #[must_use]
    pub fn checkout(&self, requirements: ConnectionRequirements<'_>) -> Option<HttpUpstream> {
        let now = Instant::now();
        let idle_timeout = if requirements.non_retryable { NON_RETRYABLE_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
        let reserve = |shared: &Http2Connection| {
            let fits = requirements.newer_than.is_none_or(|newer_than| shared.opened_at() > newer_than) && shared.should_keep(idle_timeout);
            let upstream = if fits { HttpUpstream::reserve_http2(shared) } else { None };
            upstream.filter(|upstream| now < upstream.expires_at())
        };
        if let Some(upstream) = self.shared.borrow().iter().find_map(reserve) {
            return Some(upstream);
        }
        if requirements.newer_than.is_some() {
            return None;
        }
        let mut idle = self.idle.borrow_mut();
        let fits = |(upstream, since): &(HttpUpstream, Instant)| {
            upstream.can_serve(requirements.quota) && now.duration_since(*since) < idle_timeout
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

    /// A connection that `open` makes, or a place on one that somebody else made meanwhile.
    ///
    /// # Errors
    /// The reason for the record.
    pub async fn open(
        &self,
        requirements: ConnectionRequirements<'_>,
        dial: impl Future<Output = Result<Stream, Reason>>,
    ) -> Result<HttpUpstream, Reason> {
        // The lease is taken before the dial: a descriptor that there is no room for is not opened.
        let connect = async {
            let lease = requirements.quota.acquire()?;
            self.handshake(dial.await?, lease).await
        };
        if !self.is_multiplexed() {
            return connect.await;
        }
        let wait_started = Instant::now();
        // The semaphore is never closed, so a turn always comes.
        let permit = self.dial_lock.acquire().await;
        if let Some(upstream) = self.checkout(requirements) {
            return Ok(upstream);
        }
        // A dial that failed while this one waited counts for this one too: else a queue would wait for a dead app one
        // by one. Not so a dial that was broken off or had no room: the next may do better, and knows at once.
        let is_shared_failure = |reason| !matches!(reason, Reason::UpstreamClosed | Reason::LimitProcess);
        if let Some((_, reason)) = self.last_failure.get().filter(|(failed_at, reason)| *failed_at > wait_started && is_shared_failure(*reason)) {
            return Err(reason);
        }
        // Meanwhile the other side has turned out to speak HTTP/1.1: each exchange needs a connection of its own.
        if !self.is_multiplexed() {
            drop(permit);
            return connect.await;
        }
        connect.await.inspect_err(|reason| self.last_failure.set(Some((Instant::now(), *reason))))
    }

    /// Whether its connections carry many exchanges, as far as is known.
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
        let shared = Http2Connection::handshake(stream, self.max_streams.clone(), lease.into_shared()?, expires_at).await?;
        let upstream = HttpUpstream::reserve_http2(&shared).ok_or(Reason::UpstreamClosed)?;
        self.shared.borrow_mut().push(shared);
        Ok(upstream)
    }

    /// Keeps a connection whose last exchange ended as it should.
    pub fn put(&self, upstream: HttpUpstream) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < MAX_IDLE
            && upstream.is_usable()
            && let Some(upstream) = upstream.into_idle(self.is_private)
        {
            idle.push((upstream, Instant::now()));
        }
    }

    /// Closes connections that were idle for `idle_time`, are too old, or were kept for a caller that has left.
    fn close_idle(&self, idle_timeout: Duration) {
        let now = Instant::now();
        let is_fresh = |since| now.duration_since(since) < idle_timeout;
        let is_live = |upstream: &HttpUpstream| now < upstream.expires_at() && upstream.has_live_client();
        self.idle.borrow_mut().retain(|(upstream, since)| is_live(upstream) && is_fresh(*since));
        self.shared.borrow_mut().retain(|shared| now < shared.expires_at() && shared.should_keep(idle_timeout));
    }

    fn is_empty(&self) -> bool {
        self.idle.borrow().is_empty() && self.shared.borrow().is_empty()
    }
}

/// How long the other side's certificate is still valid, including its last second, as in a handshake. The CAs above it
/// may be others than were sent, so the next handshake decides about them.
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

    /// A connection that the pool opens to `listener`.
    async fn connect(pool: &Pool, listener: &TcpListener) -> HttpUpstream {
        let addr = listener.local_addr().expect("bound");
        let dial = async { TcpStream::connect(addr).await.map(Stream::Tcp).map_err(|_| Reason::UpstreamRefused) };
        pool.open(ConnectionRequirements { quota: &quota(), non_retryable: false, newer_than: None }, dial).await.expect("open")
    }

    #[tokio::test]
    async fn expires_busy_connection_at_max_age() {
        assert_eq!(Pool::new(UpstreamProtocol::Http1, MessageLimits::default()).max_age, Duration::from_secs(300));
        let local = tokio::task::LocalSet::new();
        local
            .run_until(async {
                let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
                for protocol in [UpstreamProtocol::Http1, UpstreamProtocol::Http2] {
                    let max_age = Duration::from_millis(400);
                    let pool = Pool { max_age, ..Pool::new(protocol, MessageLimits::default()) };
                    let created = Instant::now();
                    let upstream = connect(&pool, &listener).await;
                    pool.put(upstream);
                    let quota = quota();
                    let requirements = ConnectionRequirements { quota: &quota, non_retryable: false, newer_than: None };
                    while let Some(upstream) = pool.checkout(requirements) {
                        assert!(created.elapsed() < Duration::from_secs(60), "{protocol:?} is used for ever");
                        pool.put(upstream);
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                    assert!(created.elapsed() >= max_age, "{protocol:?} was idle for no time at all");
                }
            })
            .await;
    }

    #[tokio::test]
    async fn tick_closes_fresh_idle_connections_of_unused_pod() {
        let test = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
            let pools = Pools::default();
            let pool = pools.new_private((&endpoint("a", "10.0.0.1", 3).spec().pod_uid, 1), UpstreamProtocol::Http2, MessageLimits::default());
            drop(connect(&pool, &listener).await);
            assert!(!pool.is_empty());
            pools.tick(|_, _| false);
            assert!(pool.is_empty());
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}
