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
use nova_proto::hello::{Hello, Kind};
use nova_proto::ids::BootToken;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::stream::Stream;
use crate::config::Link;

/// To reach a host port, over all instances together.
const DIAL_DEADLINE: Duration = Duration::from_secs(5);
/// An instance takes a connection in less than a millisecond. One that has not done so by now has a full queue, or hangs.
const HEAD_START: Duration = Duration::from_millis(50);
/// To write a hello: it fits into any socket buffer, so only a dead peer takes longer.
const HELLO_DEADLINE: Duration = Duration::from_secs(2);
/// A presence connection that lives this long has somebody behind it who serves this guest: a supervisor that cannot ends it at once, and
/// an emulated muxer accepts first and closes when it finds nobody.
const SETTLE: Duration = Duration::from_millis(200);
/// One that lives this long is kept. Older supervisors that have no SVID for the guest end it after two seconds, again and again.
const LASTING: Duration = Duration::from_secs(4);
/// How often that is told.
const SELDOM: Duration = Duration::from_mins(10);
/// Between two tries for a presence connection, doubled each time.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// All instances.
#[derive(Debug)]
pub struct Slots {
    link: Link,
    token: BootToken,
    framed: bool,
    slots: Vec<Slot>,
    /// Who is first among equals.
    turn: AtomicUsize,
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
pub struct Counted(Arc<AtomicUsize>);

impl Counted {
    fn at(slot: &Slot) -> Self {
        slot.open.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(&slot.open))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Something that happens again and again, and is told once and then seldom.
#[derive(Debug, Default)]
pub(crate) struct Repeated(Option<Instant>);

impl Repeated {
    pub(crate) fn is_due(&mut self, now: Instant) -> bool {
        let is_due = self.0.is_none_or(|told| now.saturating_duration_since(told) >= SELDOM);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}

impl Slots {
    /// Nothing is dialled yet.
    #[must_use]
    pub fn new(link: Link, token: BootToken, framed: bool, ports: &[u32]) -> Self {
        let slot = |port: &u32| Slot { port: *port, alive: AtomicBool::new(false), open: Arc::default() };
        Self { link, token, framed, slots: ports.iter().map(slot).collect(), turn: AtomicUsize::new(0) }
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
    pub async fn open(&self, kind: Kind, target: &str) -> io::Result<(Stream, Counted)> {
        let hello = self.hello(kind, target)?;
        self.first_of(&self.in_order(), &hello).await
    }

    fn in_order(&self) -> Vec<&Slot> {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % self.slots.len().max(1);
        let (later, first) = self.slots.split_at(turn);
        let mut order: Vec<&Slot> = first.iter().chain(later).collect();
        // Each is looked at once: the counts change meanwhile.
        order.sort_by_cached_key(|slot| (!slot.is_alive(), slot.open.load(Ordering::Relaxed)));
        order
    }

    /// Tries one after the other. A live one does not wait until the one before it has failed, only for its head start; one that
    /// nobody vouches for does, since a muxer may take a connection that leads nowhere.
    fn first_of<'a>(&'a self, order: &'a [&'a Slot], hello: &'a [u8]) -> BoxFuture<'a, io::Result<(Stream, Counted)>> {
        async move {
            let Some((slot, others)) = order.split_first() else { return Err(io::ErrorKind::NotConnected.into()) };
            let mut this = pin!(self.open_slot(slot, hello));
            let Some(next) = others.first() else { return this.await };
            let head_start = if next.is_alive() { HEAD_START } else { DIAL_DEADLINE + HELLO_DEADLINE };
            match timeout(head_start, &mut this).await {
                Ok(Ok(opened)) => return Ok(opened),
                Ok(Err(_)) => return self.first_of(others, hello).await,
                Err(_) => {}
            }
            let mut other = self.first_of(others, hello);
            tokio::select! {
                opened = &mut this => if opened.is_ok() { opened } else { other.await },
                opened = &mut other => if opened.is_ok() { opened } else { this.await },
            }
        }
        .boxed()
    }

    async fn open_slot(&self, slot: &Slot, hello: &[u8]) -> io::Result<(Stream, Counted)> {
        // From now on, so that those that come together do not all go to the same one.
        let counted = Counted::at(slot);
        Ok((self.dial(slot, hello).await?, counted))
    }

    async fn dial(&self, slot: &Slot, hello: &[u8]) -> io::Result<Stream> {
        let share = DIAL_DEADLINE / u32::try_from(self.slots.len()).unwrap_or(1);
        let mut stream = timeout(share, self.link.dial(slot.port)).await??;
        timeout(HELLO_DEADLINE, stream.write_all(hello)).await??;
        Ok(stream)
    }

    fn hello(&self, kind: Kind, target: &str) -> io::Result<Vec<u8>> {
        let hello = Hello { kind, framed: self.framed, token: self.token.0, target: target.to_owned() };
        hello.encode().map_err(io::Error::other)
    }

    /// Keeps the presence connection of one instance open, for ever.
    pub async fn keep_presence(self: Arc<Self>, index: usize) {
        let Some(slot) = self.slots.get(index) else { return };
        let Ok(hello) = self.hello(Kind::Presence, "") else { return };
        let (mut backoff, mut refusals, mut silence) = (BACKOFF.0, Repeated::default(), Repeated::default());
        loop {
            if let Ok(mut stream) = self.dial(slot, &hello).await
                && timeout(SETTLE, stream.read_u8()).await.is_err()
            {
                slot.alive.store(true, Ordering::Relaxed);
                backoff = BACKOFF.0;
                // The supervisor never writes here: whatever comes is the end.
                let mut end = pin!(stream.read_u8());
                let is_kept = timeout(LASTING, &mut end).await.is_err();
                if is_kept {
                    refusals = Repeated::default();
                    tracing::info!(port = slot.port, "the supervisor is there");
                    let _ = end.await;
                }
                slot.alive.store(false, Ordering::Relaxed);
                if is_kept {
                    tracing::warn!(port = slot.port, "the supervisor is gone, dialling again");
                } else if refusals.is_due(Instant::now()) {
                    tracing::warn!(
                        port = slot.port,
                        "the supervisor keeps no connection yet, dialling again; its `endpoints` say why"
                    );
                }
            } else if backoff == BACKOFF.1 && silence.is_due(Instant::now()) {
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
    fn two() -> (Slots, [UnixListener; 2], TempDir) {
        let dir = tempfile::tempdir().expect("a folder");
        let hosts =
            [15001, 15002].map(|port| UnixListener::bind(dir.path().join(format!("host_{port}"))).expect("bound"));
        let link = Link::Unix { dir: dir.path().to_owned() };
        let slots = Slots::new(link, BootToken([7; 16]), false, &[15001, 15002]);
        slots.slots.iter().for_each(|slot| slot.alive.store(true, Ordering::Relaxed));
        (slots, hosts, dir)
    }

    fn open_at(slots: &Slots) -> [usize; 2] {
        [0, 1].map(|index| slots.slots[index].open.load(Ordering::Relaxed))
    }

    #[test]
    fn what_happens_every_two_seconds_is_told_every_ten_minutes() {
        let (mut refusals, start) = (Repeated::default(), Instant::now());
        let told = (0..600).filter(|turn| refusals.is_due(start + Duration::from_secs(2) * *turn)).count();
        assert_eq!(told, 2);
    }

    #[tokio::test]
    async fn connections_are_spread_and_the_next_goes_where_fewest_are_open() {
        let (slots, _hosts, _dir) = two();
        let mut open = Vec::new();
        for _ in 0..10 {
            open.push(slots.open(Kind::Proxy, "").await.expect("opened"));
        }
        assert_eq!(open_at(&slots), [5, 5]);
        // Those of one instance end, and the next ones fill the gap.
        open.retain(|(_, counted)| Arc::ptr_eq(&counted.0, &slots.slots[1].open));
        assert_eq!(open_at(&slots), [0, 5]);
        for _ in 0..5 {
            open.push(slots.open(Kind::Proxy, "").await.expect("opened"));
        }
        assert_eq!(open_at(&slots), [5, 5]);
        drop(open);
        assert_eq!(open_at(&slots), [0, 0]);
    }

    #[tokio::test]
    async fn those_that_come_together_are_spread_too() {
        let (slots, _hosts, _dir) = two();
        let open = futures_util::future::join_all((0..10).map(|_| slots.open(Kind::Proxy, ""))).await;
        assert!(open.iter().all(Result::is_ok));
        assert_eq!(open_at(&slots), [5, 5]);
    }

    #[tokio::test]
    async fn the_other_instance_is_tried_when_the_queue_of_one_is_full() {
        let (slots, hosts, _dir) = two();
        listen(&hosts[0], Backlog::new(1).expect("a length")).expect("a short queue");
        let mut open = Vec::new();
        // Nobody accepts: the first instance takes two or three, then its queue is full, while the relay would go on halving.
        for _ in 0..20 {
            open.push(slots.open(Kind::Proxy, "").await.expect("the other one has room"));
        }
        let [full, idle] = open_at(&slots);
        assert!(full < 5 && full + idle == 20, "{full} and {idle}");
    }

    #[tokio::test]
    async fn an_instance_that_was_killed_a_moment_ago_costs_nothing() {
        let (slots, hosts, _dir) = two();
        let [first, _second] = hosts;
        drop(first);
        for _ in 0..4 {
            slots.open(Kind::Proxy, "").await.expect("the other one answers");
        }
    }
}
