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
use super::only_http1::Finding;
use super::shared::{Most, Shared};
use super::{Key, Speaks};
use crate::endpoint::quota::{Lease, Quota};
use crate::identity::not_after;
use crate::net::stream::Stream;
use crate::protocol::framing::Limits;
use crate::reason::Reason;

/// Most idle connections per key. As many as callers keep busy at a time: with fewer, one in seven requests of 64 callers
/// pays for a dial through the guest's relay.
const MAX_IDLE: usize = 64;
/// An idle connection is closed after this long: servers close theirs after 5 s at the earliest.
const IDLE_TIME: Duration = Duration::from_secs(4);
/// A request that cannot be sent twice goes out on no connection that was idle for longer: its server may be closing it.
const FRESH_TIME: Duration = Duration::from_secs(1);
/// A connection takes no new exchange at this age, however busy it is: its name may lead elsewhere by then.
const MAX_AGE: Duration = Duration::from_mins(5);

/// The pools, by key.
#[derive(Default)]
pub struct Pools {
    by_key: RefCell<HashMap<Key, Rc<Pool>>>,
    /// Pools that serve one connection of a caller each and end with it, with the pod and generation that they lead to.
    own: RefCell<Vec<(PodUid, u64, Weak<Pool>)>>,
}

impl Pools {
    /// The pool of a key.
    #[must_use]
    pub fn get(&self, key: Key) -> Rc<Pool> {
        let new = |key: &Key| Rc::new(Pool::new(key.speaks, key.limits));
        Rc::clone(self.by_key.borrow_mut().entry(key).or_insert_with_key(new))
    }

    /// A pool for one connection of a caller without an identity: the next one from there may be somebody else's.
    #[must_use]
    pub fn own(&self, (pod, generation): (&PodUid, u64), speaks: Speaks, limits: Limits) -> Rc<Pool> {
        let pool = Rc::new(Pool { is_own: true, ..Pool::new(speaks, limits) });
        self.own.borrow_mut().push((pod.clone(), generation, Rc::downgrade(&pool)));
        pool
    }

    /// Closes connections that were idle for too long, and all of pods (and generations) that are not in use any more;
    /// forgets pools that nobody uses.
    pub fn tick(&self, in_use: impl Fn(&PodUid, u64) -> bool) {
        let idle_time = |pod: &PodUid, generation| if in_use(pod, generation) { IDLE_TIME } else { Duration::ZERO };
        self.own.borrow_mut().retain(|(pod, generation, pool)| {
            let pool = pool.upgrade();
            pool.inspect(|pool| pool.close_idle(idle_time(pod, *generation))).is_some()
        });
        self.by_key.borrow_mut().retain(|key, pool| {
            pool.close_idle(idle_time(&key.pod, key.generation));
            Rc::strong_count(pool) > 1 || !pool.is_empty()
        });
    }
}

/// What an exchange needs of its connection.
#[derive(Clone, Copy)]
pub struct Needs<'a> {
    /// What the caller's connection may open.
    pub quota: &'a Rc<Quota>,
    /// The request cannot be sent a second time.
    pub once: bool,
    /// When an older connection failed this exchange: others as old may be as dead.
    pub after: Option<Instant>,
}

/// Connections that are equal in every respect.
pub struct Pool {
    speaks: Speaks,
    limits: Limits,
    max_age: Duration,
    /// The pool serves one connection of a caller.
    is_own: bool,
    /// Where to note that HTTP/2 does not work.
    finding: OnceCell<Finding>,
    /// Whether the last connection agreed on HTTP/2; true until there is a connection.
    agreed_http2: Cell<bool>,
    idle: RefCell<Vec<(HttpUpstream, Instant)>>,
    shared: RefCell<Vec<Shared>>,
    most: Most,
    /// Lets one exchange at a time dial when shared connections are full: the others find a place on the new one.
    dialling: Semaphore,
    /// When the last failed dial ended, and why.
    failed: Cell<Option<(Instant, Reason)>>,
}

impl Pool {
    fn new(speaks: Speaks, limits: Limits) -> Self {
        Self {
            speaks,
            limits,
            max_age: MAX_AGE,
            is_own: false,
            finding: OnceCell::new(),
            agreed_http2: Cell::new(true),
            idle: RefCell::default(),
            shared: RefCell::default(),
            most: Most::default(),
            dialling: Semaphore::new(1),
            failed: Cell::default(),
        }
    }

    /// Limits that answers on its connections must keep to.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Sets where the pool notes that HTTP/2 does not work with its host.
    pub(super) fn notes_to(&self, finding: impl FnOnce() -> Finding) {
        self.finding.get_or_init(finding);
    }

    /// Notes that HTTP/2 does not work with the host, which agreed on it. Returns whether HTTP/1.1 can be tried.
    #[must_use]
    pub fn gives_up_http2(&self) -> bool {
        let Some(finding) = self.finding.get() else { return false };
        finding.note();
        self.agreed_http2.set(false);
        self.shared.borrow_mut().clear();
        true
    }

    /// A place on a shared connection, or else the last used idle one that fits: first of those kept for this caller.
    #[must_use]
    pub fn take(&self, needs: Needs<'_>) -> Option<HttpUpstream> {
        let now = Instant::now();
        let idle_time = if needs.once { FRESH_TIME } else { IDLE_TIME };
        let place = |shared: &Shared| {
            let fits = needs.after.is_none_or(|after| shared.since() > after) && shared.is_worth_keeping(idle_time);
            let place = if fits { HttpUpstream::http2(shared) } else { None };
            place.filter(|place| now < place.until())
        };
        if let Some(upstream) = self.shared.borrow().iter().find_map(place) {
            return Some(upstream);
        }
        if needs.after.is_some() {
            return None;
        }
        let mut idle = self.idle.borrow_mut();
        let fits = |(upstream, since): &(HttpUpstream, Instant)| {
            upstream.serves(needs.quota) && now.duration_since(*since) < idle_time
        };
        let is_kept = |idle: &(HttpUpstream, Instant)| idle.0.is_kept() && fits(idle);
        while let Some(at) = idle.iter().rposition(is_kept).or_else(|| idle.iter().rposition(fits)) {
            let (upstream, _) = idle.remove(at);
            if now < upstream.until() && upstream.is_usable() {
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
        needs: Needs<'_>,
        open: impl Future<Output = Result<Stream, Reason>>,
    ) -> Result<HttpUpstream, Reason> {
        // The lease is taken before the dial: a descriptor that there is no room for is not opened.
        let open = async {
            let lease = needs.quota.take()?;
            self.start(open.await?, lease).await
        };
        if !self.may_share() {
            return open.await;
        }
        let since = Instant::now();
        // The semaphore is never closed, so a turn always comes.
        let turn = self.dialling.acquire().await;
        if let Some(upstream) = self.take(needs) {
            return Ok(upstream);
        }
        // A dial that failed while this one waited counts for this one too: else a queue would wait for a dead app one
        // by one. Not so a dial that was broken off or had no room: the next may do better, and knows at once.
        let is_of_all = |reason| !matches!(reason, Reason::UpstreamClosed | Reason::LimitProcess);
        if let Some((_, reason)) = self.failed.get().filter(|(at, reason)| *at > since && is_of_all(*reason)) {
            return Err(reason);
        }
        // Meanwhile the other side has turned out to speak HTTP/1.1: each exchange needs a connection of its own.
        if !self.may_share() {
            drop(turn);
            return open.await;
        }
        open.await.inspect_err(|reason| self.failed.set(Some((Instant::now(), *reason))))
    }

    /// Whether its connections carry many exchanges, as far as is known.
    fn may_share(&self) -> bool {
        match self.speaks {
            Speaks::Http1 => false,
            Speaks::Http2 => true,
            Speaks::Agreed => self.agreed_http2.get(),
        }
    }

    async fn start(&self, stream: Stream, lease: Lease) -> Result<HttpUpstream, Reason> {
        let is_http2 = self.speaks.is_http2(&stream);
        self.agreed_http2.set(is_http2);
        let until = Instant::now() + time_left(&stream).min(self.max_age);
        if !is_http2 {
            return HttpUpstream::http1(stream, self.limits, lease, until).await;
        }
        let shared = Shared::start(stream, self.most.clone(), lease.into_shared()?, until).await?;
        let upstream = HttpUpstream::http2(&shared).ok_or(Reason::UpstreamClosed)?;
        self.shared.borrow_mut().push(shared);
        Ok(upstream)
    }

    /// Keeps a connection whose last exchange ended as it should.
    pub fn put(&self, upstream: HttpUpstream) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < MAX_IDLE
            && upstream.is_usable()
            && let Some(upstream) = upstream.idle(self.is_own)
        {
            idle.push((upstream, Instant::now()));
        }
    }

    /// Closes connections that were idle for `idle_time`, are too old, or were kept for a caller that has left.
    fn close_idle(&self, idle_time: Duration) {
        let now = Instant::now();
        let is_fresh = |since| now.duration_since(since) < idle_time;
        let is_wanted = |upstream: &HttpUpstream| now < upstream.until() && upstream.is_wanted();
        self.idle.borrow_mut().retain(|(upstream, since)| is_wanted(upstream) && is_fresh(*since));
        self.shared.borrow_mut().retain(|shared| now < shared.until() && shared.is_worth_keeping(idle_time));
    }

    fn is_empty(&self) -> bool {
        self.idle.borrow().is_empty() && self.shared.borrow().is_empty()
    }
}

/// How long the other side's certificate is still valid, including its last second, as in a handshake. The CAs above it
/// may be others than were sent, so the next handshake decides about them.
fn time_left(stream: &Stream) -> Duration {
    let Some(last) = stream.server_certificate().and_then(not_after) else { return Duration::MAX };
    (last + Duration::from_secs(1)).duration_since(SystemTime::now()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::endpoint::table::tests::endpoint;

    fn quota() -> Rc<Quota> {
        Quota::new(&endpoint("a", "10.0.0.1", 3))
    }

    /// A connection that the pool opens to `listener`.
    async fn opened(pool: &Pool, listener: &TcpListener) -> HttpUpstream {
        let addr = listener.local_addr().expect("bound");
        let open = async { TcpStream::connect(addr).await.map(Stream::Tcp).map_err(|_| Reason::UpstreamRefused) };
        pool.open(Needs { quota: &quota(), once: false, after: None }, open).await.expect("open")
    }

    #[tokio::test]
    async fn a_connection_that_is_never_idle_is_still_given_up_at_its_age() {
        assert_eq!(Pool::new(Speaks::Http1, Limits::default()).max_age, Duration::from_secs(300));
        let local = tokio::task::LocalSet::new();
        local
            .run_until(async {
                let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
                for speaks in [Speaks::Http1, Speaks::Http2] {
                    let max_age = Duration::from_millis(400);
                    let pool = Pool { max_age, ..Pool::new(speaks, Limits::default()) };
                    let born = Instant::now();
                    let upstream = opened(&pool, &listener).await;
                    pool.put(upstream);
                    let quota = quota();
                    let needs = Needs { quota: &quota, once: false, after: None };
                    while let Some(upstream) = pool.take(needs) {
                        assert!(born.elapsed() < Duration::from_secs(60), "{speaks:?} is used for ever");
                        pool.put(upstream);
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                    assert!(born.elapsed() >= max_age, "{speaks:?} was idle for no time at all");
                }
            })
            .await;
    }

    #[tokio::test]
    async fn tick_closes_fresh_idle_connections_of_unused_pod() {
        let test = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
            let pools = Pools::default();
            let pool = pools.own((&endpoint("a", "10.0.0.1", 3).spec().pod_uid, 1), Speaks::Http2, Limits::default());
            drop(opened(&pool, &listener).await);
            assert!(!pool.is_empty());
            pools.tick(|_, _| false);
            assert!(pool.is_empty());
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}
