use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::endpoint::table::tests::endpoint;
use crate::limits::circuit_breaker::CircuitBreakers;

fn new_pool(protocol: UpstreamProtocol) -> Pool {
    Pools::default().new_pool(&PodUid::new("pod-a").unwrap(), 1, protocol, MessageLimits::default())
}

fn quota() -> Rc<UpstreamQuota> {
    UpstreamQuota::new(&endpoint("a", "10.0.0.1", 3))
}

fn requirements(quota: &Rc<UpstreamQuota>) -> ConnectionRequirements<'_> {
    let selection = Box::leak(Box::default());
    ConnectionRequirements { quota, selection, non_retryable: false, may_probe: true, newer_than: None }
}

async fn connect(pool: &Rc<Pool>, listener: &TcpListener) -> HttpUpstream {
    let addr = listener.local_addr().unwrap();
    let dial = async { TcpStream::connect(addr).await.map(Stream::Tcp).map_err(|_| Reason::UpstreamRefused) };
    pool.open(requirements(&quota()), |_| dial).await.unwrap().upstream
}

#[tokio::test]
async fn expires_busy_connection_at_max_age() {
    assert_eq!(new_pool(UpstreamProtocol::Http1).max_age, Duration::from_secs(300));
    let test = async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for protocol in [UpstreamProtocol::Http1, UpstreamProtocol::Http2] {
            let max_age = Duration::from_millis(400);
            let pool = Rc::new(Pool { max_age, ..new_pool(protocol) });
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
        let pool = pools.new_private(&pod, 1, UpstreamProtocol::Http2, MessageLimits::default());
        drop(connect(&pool, &listener).await);
        assert!(!pool.is_empty());

        pools.tick(|_, _| Retention::None);
        assert!(pool.is_empty());
        assert!(pools.active.borrow().is_empty(), "later ticks should skip the pool");
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

type Opening = LocalBoxFuture<'static, OpenedUpstream>;

/// An upstream that admits `limit` connections.
struct LimitedUpstream {
    listener: TcpListener,
    destination: Arc<Destination>,
    limit: usize,
}

impl LimitedUpstream {
    async fn start(limit: usize) -> Rc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let destination = CircuitBreakers::default().get("rule host:80");
        destination.addresses.set_replicas(&[listener.local_addr().unwrap()], Vec::new());
        Rc::new(Self { listener, destination, limit })
    }

    /// Returns a new client's request for a connection.
    fn open(self: &Rc<Self>, pool: &Rc<Pool>, newer_than: Option<Instant>) -> Opening {
        let this = Rc::clone(self);
        let pool = Rc::clone(pool);
        Box::pin(async move {
            let quota = quota();
            let requirements = ConnectionRequirements { newer_than, ..requirements(&quota) };
            let open = pool.open(requirements, |ticket| this.dial(ticket));
            tokio::time::timeout(Duration::from_secs(60), open).await.expect("the request starved").unwrap()
        })
    }

    fn queue(self: &Rc<Self>, pool: &Rc<Pool>, newer_than: Option<Instant>) -> Opening {
        let mut opening = self.open(pool, newer_than);
        assert!(is_waiting(&mut opening));
        opening
    }

    async fn dial(&self, ticket: Ticket) -> Result<Stream, Reason> {
        let permit = self.destination.acquire_permit(self.limit, ticket).await;
        let tcp = TcpStream::connect(self.listener.local_addr().unwrap()).await.unwrap();
        Ok(Stream::Dialled(tcp, Arc::new(permit), self.destination.addresses.addresses().remove(0)))
    }
}

fn is_waiting(opening: &mut Opening) -> bool {
    opening.now_or_never().is_none()
}

#[tokio::test]
async fn hands_over_in_order() {
    let test = async {
        let upstream = LimitedUpstream::start(1).await;
        let pool = Rc::new(new_pool(UpstreamProtocol::Http1));
        let mut held = upstream.open(&pool, None).await;
        let [cancelled, first, second] = [(); 3].map(|()| upstream.queue(&pool, None));
        drop(cancelled);

        for next in [first, second] {
            pool.put(held.upstream);
            assert!(pool.checkout(requirements(&quota())).is_none(), "a new request should not overtake");
            held = next.await;
            assert!(held.was_idle);
        }
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

#[tokio::test]
async fn survives_cancellation_after_handover() {
    let test = async {
        let upstream = LimitedUpstream::start(1).await;
        let pool = Rc::new(new_pool(UpstreamProtocol::Http1));
        let held = upstream.open(&pool, None).await;
        let [cancelled, next] = [(); 2].map(|()| upstream.queue(&pool, None));

        pool.put(held.upstream);
        drop(cancelled);
        next.await;
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

#[tokio::test]
async fn uses_capacity_granted_after_handover() {
    let test = async {
        let upstream = LimitedUpstream::start(2).await;
        let pool = Rc::new(new_pool(UpstreamProtocol::Http1));
        let held = upstream.open(&pool, None).await;
        let capacity = upstream.dial(Ticket::default()).await;
        let [first, second] = [(); 2].map(|()| upstream.queue(&pool, None));

        pool.put(held.upstream);
        drop(capacity);

        let first = first.await;
        assert!(!first.was_idle);
        assert!(second.await.was_idle);
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

#[tokio::test]
async fn never_hands_over_pinned_connection() {
    let test = async {
        let upstream = LimitedUpstream::start(1).await;
        let pool = Rc::new(new_pool(UpstreamProtocol::Http1));
        let mut held = upstream.open(&pool, None).await;
        let waiter = upstream.queue(&pool, None);

        let owner = quota();
        held.upstream.pin_to(&owner);
        pool.put(held.upstream);
        assert!(!waiter.await.was_idle);
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

#[tokio::test]
async fn session_keeps_connections_at_limit() {
    let test = async {
        let upstream = LimitedUpstream::start(2).await;
        let session = Rc::new(Pool { sharing: Sharing::Session, ..new_pool(UpstreamProtocol::Http1) });
        let _busy = upstream.open(&session, None).await;
        let held = upstream.open(&session, None).await;
        let _waiter = upstream.queue(&Rc::new(new_pool(UpstreamProtocol::Http1)), None);

        session.put(held.upstream);
        assert!(session.checkout(requirements(&quota())).is_some());
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

#[tokio::test]
async fn yields_only_capacity_to_other_pools_and_retries() {
    let test = async {
        let upstream = LimitedUpstream::start(2).await;
        let pool = Rc::new(new_pool(UpstreamProtocol::Http1));
        let other = Rc::new(new_pool(UpstreamProtocol::Http1));
        let _busy = upstream.open(&pool, None).await;

        for (waiting_pool, newer_than) in [(&other, None), (&pool, Some(Instant::now()))] {
            let held = upstream.open(&pool, None).await;
            let mut own = upstream.queue(&pool, None);
            let waiter = upstream.queue(waiting_pool, newer_than);

            pool.put(held.upstream);
            let opened = waiter.await;
            assert!(!opened.was_idle && is_waiting(&mut own));
        }
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

#[tokio::test]
async fn hands_over_http2_stream() {
    let test = async {
        let upstream = LimitedUpstream::start(1).await;
        let pool = Rc::new(new_pool(UpstreamProtocol::Http2));
        let held = upstream.open(&pool, None).await;
        let quota = quota();
        let _streams: Vec<_> = std::iter::from_fn(|| pool.checkout(requirements(&quota))).collect();
        let waiter = upstream.queue(&pool, None);

        pool.put(held.upstream);
        assert!(waiter.await.was_idle);
    };
    tokio::task::LocalSet::new().run_until(test).await;
}
