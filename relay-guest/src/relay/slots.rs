//! Liveness tracking and load balancing across the supervisor instances.
//!
//! The relay keeps a presence connection open to each instance. It shows the supervisor that this boot of the guest is
//! alive, and shows the relay which instances are up, so that new connections do not wait for a dead one to time out.
//!
//! A connection goes to the live instance with the fewest connections from this relay. If that instance does not accept
//! promptly, the next one is tried concurrently.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_proto::frame::Framing;
use nova_proto::framed::Channel;
use nova_proto::guest::HostLink;
use nova_proto::hello::{Hello, HelloKind};
use nova_proto::ids::BootToken;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::link;
use super::stream::Stream;

/// Total connect timeout, divided among the instances.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Connect timeout for each instance on a direct link. A dead instance fails at once there, so this is only the time
/// allowed for a full backlog to make room.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(8);
/// Delay before also trying the next instance. Accepting normally takes under a millisecond, so a slower instance is
/// hung or has a full backlog.
const HEAD_START: Duration = Duration::from_millis(50);
/// Timeout for writing a hello. It fits in any socket buffer, so only a dead peer takes longer.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// Time a presence connection must stay open for the instance to count as alive. A supervisor that cannot serve the
/// guest closes it immediately, as does an emulated muxer without a supervisor behind it.
const ALIVE_THRESHOLD: Duration = Duration::from_millis(200);
/// Time a presence connection must stay open to be logged as established. Older supervisors without an SVID for the
/// guest close it after two seconds every time.
const ESTABLISHED_THRESHOLD: Duration = Duration::from_secs(4);
/// Minimum interval between repeats of a warning.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_mins(10);
/// Initial and maximum delay between presence connection attempts.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// The supervisor instances of the node, one per slot.
#[derive(Debug)]
pub(crate) struct SupervisorSlots {
    link: HostLink,
    token: BootToken,
    framing: Framing,
    slots: Vec<Slot>,
    /// Round-robin counter that breaks ties.
    round_robin: AtomicUsize,
}

#[derive(Debug)]
struct Slot {
    port: u32,
    alive: AtomicBool,
    /// Number of this relay's connections to the instance, including those being dialed.
    open: Arc<AtomicUsize>,
}

impl Slot {
    fn is_alive(&self) -> bool {
        self.alive.load(Ordering::Relaxed)
    }
}

/// Counts a connection toward its instance's load until dropped.
#[derive(Debug)]
pub(crate) struct LoadGuard(Arc<AtomicUsize>);

impl LoadGuard {
    fn new(slot: &Slot) -> Self {
        slot.open.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(&slot.open))
    }
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Limits a recurring log message to one per [`LOG_REPEAT_INTERVAL`].
#[derive(Debug, Default)]
pub(crate) struct LogThrottle(Option<Instant>);

impl LogThrottle {
    pub(crate) fn is_due(&mut self, now: Instant) -> bool {
        let is_due = self.0.is_none_or(|last_logged| now.saturating_duration_since(last_logged) >= LOG_REPEAT_INTERVAL);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}

impl SupervisorSlots {
    /// Creates a slot for each of `ports`, without connecting.
    pub(crate) fn new(link: HostLink, token: BootToken, framing: Framing, ports: &[u32]) -> Self {
        let slot = |port: &u32| Slot { port: *port, alive: AtomicBool::new(false), open: Arc::default() };
        Self { link, token, framing, slots: ports.iter().map(slot).collect(), round_robin: AtomicUsize::new(0) }
    }

    pub(crate) fn count(&self) -> usize {
        self.slots.len()
    }

    /// Connects to an instance and sends the hello, preferring live instances with few connections. The connection
    /// counts toward the instance's load until the guard is dropped.
    pub(crate) async fn open(&self, kind: HelloKind, target: &str) -> io::Result<(Channel<Stream>, LoadGuard)> {
        let hello = self.hello(kind, target)?;
        let (stream, guard) = self.race(&self.by_preference(), &hello).await?;
        Ok((Channel::new(stream, self.framing), guard))
    }

    fn by_preference(&self) -> Vec<&Slot> {
        let offset = self.round_robin.fetch_add(1, Ordering::Relaxed) % self.slots.len().max(1);
        let (later, first) = self.slots.split_at(offset);
        let mut order: Vec<&Slot> = first.iter().chain(later).collect();
        // Cache the keys, since the counts can change during the sort.
        order.sort_by_cached_key(|slot| (!slot.is_alive(), slot.open.load(Ordering::Relaxed)));
        order
    }

    /// Tries the instances in order and returns the first connection.
    ///
    /// A live instance is raced against its predecessor after [`HEAD_START`]. Any other is tried only once its
    /// predecessor has failed, because a muxer may accept a connection that leads nowhere.
    fn race<'a>(&'a self, order: &'a [&'a Slot], hello: &'a [u8]) -> BoxFuture<'a, io::Result<(Stream, LoadGuard)>> {
        async move {
            let Some((slot, others)) = order.split_first() else { return Err(io::ErrorKind::NotConnected.into()) };
            let mut current = pin!(self.open_slot(slot, hello));
            let Some(next) = others.first() else { return current.await };
            let head_start = if next.is_alive() { HEAD_START } else { DIAL_TIMEOUT + HELLO_TIMEOUT };

            match timeout(head_start, &mut current).await {
                Ok(Ok(opened)) => return Ok(opened),
                Ok(Err(_)) => return self.race(others, hello).await,
                Err(_) => {}
            }

            let mut fallback = self.race(others, hello);
            tokio::select! {
                opened = &mut current => if opened.is_ok() { opened } else { fallback.await },
                opened = &mut fallback => if opened.is_ok() { opened } else { current.await },
            }
        }
        .boxed()
    }

    async fn open_slot(&self, slot: &Slot, hello: &[u8]) -> io::Result<(Stream, LoadGuard)> {
        // Count before dialing, so that concurrent connections spread across instances.
        let guard = LoadGuard::new(slot);
        Ok((self.dial(slot, hello).await?, guard))
    }

    async fn dial(&self, slot: &Slot, hello: &[u8]) -> io::Result<Stream> {
        let slot_timeout = match self.link {
            HostLink::Direct { .. } => BACKLOG_TIMEOUT,
            HostLink::Vsock { .. } | HostLink::Unix { .. } => {
                DIAL_TIMEOUT / u32::try_from(self.slots.len()).unwrap_or(1)
            }
        };

        let mut stream = timeout(slot_timeout, link::dial(&self.link, slot.port)).await??;
        timeout(HELLO_TIMEOUT, stream.write_all(hello)).await??;
        Ok(stream)
    }

    fn hello(&self, kind: HelloKind, target: &str) -> io::Result<Vec<u8>> {
        let hello = Hello { kind, framing: self.framing, token: self.token.0, target: target.to_owned() };
        hello.encode().map_err(io::Error::other)
    }

    /// Maintains the presence connection to one instance forever.
    pub(crate) async fn maintain_presence(self: Arc<Self>, index: usize) {
        let Some(slot) = self.slots.get(index) else { return };
        let Ok(hello) = self.hello(HelloKind::Presence, "") else { return };
        let mut backoff = BACKOFF.0;

        let mut closed_log = LogThrottle::default();
        let mut unreachable_log = LogThrottle::default();
        loop {
            if let Ok(mut stream) = self.dial(slot, &hello).await
                && timeout(ALIVE_THRESHOLD, stream.read_u8()).await.is_err()
            {
                slot.alive.store(true, Ordering::Relaxed);
                backoff = BACKOFF.0;

                // The supervisor never writes on this connection, so any read result means that it has closed.
                let mut closed = pin!(stream.read_u8());
                let is_established = timeout(ESTABLISHED_THRESHOLD, &mut closed).await.is_err();
                if is_established {
                    closed_log = LogThrottle::default();
                    tracing::info!(port = slot.port, "connected to supervisor");
                    let _ = closed.await;
                }

                slot.alive.store(false, Ordering::Relaxed);
                if is_established {
                    tracing::warn!(port = slot.port, "lost connection to supervisor, reconnecting");
                } else if closed_log.is_due(Instant::now()) {
                    tracing::warn!(
                        port = slot.port,
                        "supervisor closed the presence connection, reconnecting; see `nova-supervisor \
                         endpoints` for the reason"
                    );
                }
            } else if backoff == BACKOFF.1 && unreachable_log.is_due(Instant::now()) {
                tracing::warn!(
                    port = slot.port,
                    "no supervisor is reachable on this port: it is down, cannot serve this guest (see \
                     `nova-supervisor endpoints`), or the VMM's muxer has not opened the port"
                );
            }

            sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF.1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use nix::sys::socket::{Backlog, listen};
    use tempfile::TempDir;

    use super::*;

    /// Returns two listening instances, both marked alive.
    fn two_instances() -> (SupervisorSlots, [UnixListener; 2], TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let hosts = [15001, 15002].map(|port| UnixListener::bind(dir.path().join(format!("host_{port}"))).unwrap());
        let link = HostLink::Unix { dir: dir.path().to_owned() };
        let slots = SupervisorSlots::new(link, BootToken([7; 16]), Framing::Raw, &[15001, 15002]);
        slots.slots.iter().for_each(|slot| slot.alive.store(true, Ordering::Relaxed));
        (slots, hosts, dir)
    }

    fn open_counts(slots: &SupervisorSlots) -> [usize; 2] {
        [0, 1].map(|index| slots.slots[index].open.load(Ordering::Relaxed))
    }

    #[test]
    fn throttles_repeated_warnings() {
        let mut closed_log = LogThrottle::default();
        let start = Instant::now();
        let logged = (0..600).filter(|tick| closed_log.is_due(start + Duration::from_secs(2) * *tick)).count();
        assert_eq!(logged, 2);
    }

    #[tokio::test]
    async fn picks_least_loaded_instance() {
        let (slots, _hosts, _dir) = two_instances();
        let mut open = Vec::new();
        for _ in 0..10 {
            open.push(slots.open(HelloKind::Proxy, "").await.unwrap());
        }

        assert_eq!(open_counts(&slots), [5, 5]);

        // Close one instance's connections. New ones should all go there.
        open.retain(|(_, guard)| Arc::ptr_eq(&guard.0, &slots.slots[1].open));
        assert_eq!(open_counts(&slots), [0, 5]);

        for _ in 0..5 {
            open.push(slots.open(HelloKind::Proxy, "").await.unwrap());
        }

        assert_eq!(open_counts(&slots), [5, 5]);
        drop(open);
        assert_eq!(open_counts(&slots), [0, 0]);
    }

    #[tokio::test]
    async fn balances_concurrent_connections() {
        let (slots, _hosts, _dir) = two_instances();
        let open = futures_util::future::join_all((0..10).map(|_| slots.open(HelloKind::Proxy, ""))).await;
        assert!(open.iter().all(Result::is_ok));
        assert_eq!(open_counts(&slots), [5, 5]);
    }

    #[tokio::test]
    async fn fails_over_on_full_backlog() {
        let (slots, hosts, _dir) = two_instances();
        listen(&hosts[0], Backlog::new(1).unwrap()).unwrap();
        let mut open = Vec::new();

        // Neither instance accepts, so the first one's backlog fills after two or three connections, although balancing
        // alone would send it half.
        for _ in 0..20 {
            open.push(slots.open(HelloKind::Proxy, "").await.unwrap());
        }

        let [full, idle] = open_counts(&slots);
        assert!(full < 5 && full + idle == 20, "{full} and {idle}");
    }

    #[tokio::test]
    async fn fails_over_from_killed_instance() {
        let (slots, hosts, _dir) = two_instances();
        let [first, _second] = hosts;
        drop(first);
        for _ in 0..4 {
            slots.open(HelloKind::Proxy, "").await.unwrap();
        }
    }
}
