//! The supervisor's instances as the relay sees them. One presence connection to each is kept open for as long as the
//! guest lives; it tells the supervisor that this boot of the guest is alive, and the relay which instance answers, so
//! that a new connection goes to a live one first instead of waiting for a dead one's time-out.
//!
//! Of the live ones it goes to the one that has the fewest connections of this relay. If that one does not take it at once, the
//! other is tried as well: no call waits beside an idle instance.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_proto::hello::{Hello, HelloKind};
use nova_proto::ids::BootToken;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::stream::Stream;
use crate::config::HostLink;

/// To reach a host port, over all instances together.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// An instance takes a connection in less than a millisecond. One that has not done so by now has a full queue, or hangs.
const HEAD_START: Duration = Duration::from_millis(50);
/// To write a hello: it fits into any socket buffer, so only a dead peer takes longer.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// A presence connection that lives this long has somebody behind it who serves this guest: a supervisor that cannot ends it at once, and
/// an emulated muxer accepts first and closes when it finds nobody.
const ALIVE_THRESHOLD: Duration = Duration::from_millis(200);
/// One that lives this long is kept. Older supervisors that have no SVID for the guest end it after two seconds, again and again.
const ESTABLISHED_THRESHOLD: Duration = Duration::from_secs(4);
/// How often that is told.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_mins(10);
/// Between two tries for a presence connection, doubled each time.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// All instances.
#[derive(Debug)]
pub struct SupervisorSlots {
    link: HostLink,
    token: BootToken,
    framed: bool,
    slots: Vec<Slot>,
    /// Who is first among equals.
    round_robin: AtomicUsize,
}

#[derive(Debug)]
struct Slot {
    port: u32,
    alive: AtomicBool,
    /// Connections of this relay that it has, or is about to have.
    open: Arc<AtomicUsize>,
}

impl Slot {
    fn is_alive(&self) -> bool {
        self.alive.load(Ordering::Relaxed)
    }
}

/// Counts a connection at its instance, for as long as it is held.
#[derive(Debug)]
pub struct LoadGuard(Arc<AtomicUsize>);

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

/// Something that happens again and again, and is told once and then seldom.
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
    /// Nothing is dialled yet.
    #[must_use]
    pub fn new(link: HostLink, token: BootToken, framed: bool, ports: &[u32]) -> Self {
        let slot = |port: &u32| Slot { port: *port, alive: AtomicBool::new(false), open: Arc::default() };
        Self { link, token, framed, slots: ports.iter().map(slot).collect(), round_robin: AtomicUsize::new(0) }
    }

    /// Whether connections use records.
    #[must_use]
    pub fn framed(&self) -> bool {
        self.framed
    }

    /// How many instances there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.slots.len()
    }

    /// Opens a connection to the instance that takes it first, live ones and those with few connections before the others, and
    /// says hello. The connection counts until the second value is dropped.
    ///
    /// # Errors
    /// When no instance answers in time.
    pub async fn open(&self, kind: HelloKind, target: &str) -> io::Result<(Stream, LoadGuard)> {
        let hello = self.hello(kind, target)?;
        self.race(&self.by_preference(), &hello).await
    }

    fn by_preference(&self) -> Vec<&Slot> {
        let offset = self.round_robin.fetch_add(1, Ordering::Relaxed) % self.slots.len().max(1);
        let (later, first) = self.slots.split_at(offset);
        let mut order: Vec<&Slot> = first.iter().chain(later).collect();
        // Each is looked at once: the counts change meanwhile.
        order.sort_by_cached_key(|slot| (!slot.is_alive(), slot.open.load(Ordering::Relaxed)));
        order
    }

    /// Tries one after the other. A live one does not wait until the one before it has failed, only for its head start; one that
    /// nobody vouches for does, since a muxer may take a connection that leads nowhere.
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
        // From now on, so that those that come together do not all go to the same one.
        let guard = LoadGuard::new(slot);
        Ok((self.dial(slot, hello).await?, guard))
    }

    async fn dial(&self, slot: &Slot, hello: &[u8]) -> io::Result<Stream> {
        let slot_timeout = DIAL_TIMEOUT / u32::try_from(self.slots.len()).unwrap_or(1);
        let mut stream = timeout(slot_timeout, self.link.dial(slot.port)).await??;
        timeout(HELLO_TIMEOUT, stream.write_all(hello)).await??;
        Ok(stream)
    }

    fn hello(&self, kind: HelloKind, target: &str) -> io::Result<Vec<u8>> {
        let hello = Hello { kind, framed: self.framed, token: self.token.0, target: target.to_owned() };
        hello.encode().map_err(io::Error::other)
    }

    /// Keeps the presence connection of one instance open, for ever.
    pub async fn maintain_presence(self: Arc<Self>, index: usize) {
        let Some(slot) = self.slots.get(index) else { return };
        let Ok(hello) = self.hello(HelloKind::Presence, "") else { return };
        let (mut backoff, mut closed_log, mut unreachable_log) = (BACKOFF.0, LogThrottle::default(), LogThrottle::default());
        loop {
            if let Ok(mut stream) = self.dial(slot, &hello).await
                && timeout(ALIVE_THRESHOLD, stream.read_u8()).await.is_err()
            {
                slot.alive.store(true, Ordering::Relaxed);
                backoff = BACKOFF.0;
                // The supervisor never writes here: whatever comes is the end.
                let mut closed = pin!(stream.read_u8());
                let is_established = timeout(ESTABLISHED_THRESHOLD, &mut closed).await.is_err();
                if is_established {
                    closed_log = LogThrottle::default();
                    tracing::info!(port = slot.port, "the supervisor is there");
                    let _ = closed.await;
                }
                slot.alive.store(false, Ordering::Relaxed);
                if is_established {
                    tracing::warn!(port = slot.port, "the supervisor is gone, dialling again");
                } else if closed_log.is_due(Instant::now()) {
                    tracing::warn!(
                        port = slot.port,
                        "the supervisor keeps no connection yet, dialling again; its `endpoints` say why"
                    );
                }
            } else if backoff == BACKOFF.1 && unreachable_log.is_due(Instant::now()) {
                tracing::warn!(
                    port = slot.port,
                    "no supervisor takes calls on this port: it is away, its `endpoints` say why it cannot serve this guest, or the \
                     muxer of the VMM has not opened the port"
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

    /// Two instances that answer, and a relay that knows it.
    fn two_instances() -> (SupervisorSlots, [UnixListener; 2], TempDir) {
        let dir = tempfile::tempdir().expect("a folder");
        let hosts =
            [15001, 15002].map(|port| UnixListener::bind(dir.path().join(format!("host_{port}"))).expect("bound"));
        let link = HostLink::Unix { dir: dir.path().to_owned() };
        let slots = SupervisorSlots::new(link, BootToken([7; 16]), false, &[15001, 15002]);
        slots.slots.iter().for_each(|slot| slot.alive.store(true, Ordering::Relaxed));
        (slots, hosts, dir)
    }

    fn open_counts(slots: &SupervisorSlots) -> [usize; 2] {
        [0, 1].map(|index| slots.slots[index].open.load(Ordering::Relaxed))
    }

    #[test]
    fn throttles_repeated_warnings() {
        let (mut closed_log, start) = (LogThrottle::default(), Instant::now());
        let logged = (0..600).filter(|tick| closed_log.is_due(start + Duration::from_secs(2) * *tick)).count();
        assert_eq!(logged, 2);
    }

    #[tokio::test]
    async fn picks_least_loaded_instance() {
        let (slots, _hosts, _dir) = two_instances();
        let mut open = Vec::new();
        for _ in 0..10 {
            open.push(slots.open(HelloKind::Proxy, "").await.expect("opened"));
        }
        assert_eq!(open_counts(&slots), [5, 5]);
        // Those of one instance end, and the next ones fill the gap.
        open.retain(|(_, guard)| Arc::ptr_eq(&guard.0, &slots.slots[1].open));
        assert_eq!(open_counts(&slots), [0, 5]);
        for _ in 0..5 {
            open.push(slots.open(HelloKind::Proxy, "").await.expect("opened"));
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
        listen(&hosts[0], Backlog::new(1).expect("a length")).expect("a short queue");
        let mut open = Vec::new();
        // Nobody accepts: the first instance takes two or three, then its queue is full, while the relay would go on halving.
        for _ in 0..20 {
            open.push(slots.open(HelloKind::Proxy, "").await.expect("the other one has room"));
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
            slots.open(HelloKind::Proxy, "").await.expect("the other one answers");
        }
    }
}
